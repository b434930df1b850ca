"""`tauraft key`: creates, rotates and inspects member, operator and client keys (docs/internals/connections.md)."""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

import click

from tauraft.cli import Output, Target, make_stdout_private, pass_client, pass_target, to_json
from tauraft.keys import KEY_BYTES, Invitation, Key, Rank, read_key_file, shown_key_path
from tauraft.storage.file_system import open_private
from tauraft.util import system

if TYPE_CHECKING:
    from tauraft import Client


@click.group()
def key() -> None:
    """Create, rotate and inspect keys, join tokens and HTTP tokens."""


@key.command()
@click.argument("file")
def new(file: str) -> None:
    """Write a new member key to FILE, or to stdout (`-`).

    Give it to all nodes of the cluster, and to nobody else.
    """
    _write(file, Key(Rank.MEMBER, os.urandom(KEY_BYTES)).encode())


@key.command()
@click.argument("source", metavar="FROM")
@click.argument("file")
@click.option(
    "--rank",
    type=click.Choice([rank.word for rank in Rank if rank is not Rank.GUEST]),
    default=Rank.CLIENT.word,
    help="The rank of the new key; client by default.",
)
def derive(source: str, file: str, rank: str) -> None:
    """Derive a key of a lower rank from the key in the file FROM, and write it to FILE, or to stdout (`-`).

    A client key lets programs use the cluster. An operator key can also change members, break locks and read backups.
    Neither can be turned into a higher key. Deriving from the same key always gives the same result. --rank member
    converts a key of 32 raw bytes to a line of text.
    """
    try:
        made = [one.derive(Rank[rank.upper()]) for one in read_keys(source)]
    except ValueError as error:
        raise click.UsageError(f"cannot derive a {rank} key from {source}: {error}") from None
    _write(file, b"\n".join(one.encode() for one in made))


@key.command()
@click.argument("file")
def show(file: str) -> None:
    """Show the name and rank of each key in FILE.

    Names are not secret. A derived key has the same name as the key that it came from.
    """
    for one in read_keys(file):
        click.echo(f"{one.name}  {one.rank.word}")


@key.command()
@pass_client
def members(client: Client) -> Output:
    """Show which keys each member accepts.

    Exits with 0 if all members accept the same keys, and with 1 otherwise. Remove an old key only when all members
    accept the new one.
    """
    found = client.member_keys()
    common = set[str].intersection(*(set(one.keys) for one in found)) if found else set[str]()
    lines = [f"{one.peer_id}  {one.host}  {' '.join(one.keys) or one.problem or 'no key'}" for one in found]
    lines.append(f"all accept {' '.join(sorted(common)) or 'no key in common'}")
    is_settled = all(set(one.keys) == common for one in found)
    value = {"members": to_json(found), "common": sorted(common), "same_everywhere": is_settled}
    return value, "\n".join(lines), 0 if is_settled else 1


@key.command()
@click.argument("file")
@pass_target
def rotate(target: Target, file: str) -> None:
    """Rotate the member key in FILE without stopping the cluster.

    A rotation takes two runs of this command. The first run adds a new key to FILE, and the second run removes the old
    key. Copy FILE to all hosts after each run. The second run is refused until every member has loaded both the old key
    and the new key.
    """
    system.require_posix("`tauraft key rotate`", "run it on a member's host, where the file keeps its permissions")
    keys = read_keys(file)
    if keys[0].rank is not Rank.MEMBER:
        raise click.UsageError(
            f"{file} has keys of rank {keys[0].rank.word}, but only a member key can be rotated; rotate the member "
            "key, then derive new keys from it"
        )
    if len(keys) == 1:
        added = Key(Rank.MEMBER, os.urandom(KEY_BYTES))
        _replace(file, (*keys, added))
        then = "copy it to all hosts, derive new operator and client keys from it, and run this command again"
        target.show({"added": added.name}, f"{file} has the new key {added.name} beside {keys[0].name}: {then}")
        return
    with replace(target, key_file=target.key_file or file).client() as client:
        lacking = [one for one in client.member_keys() if not {key.name for key in keys} <= set(one.keys)]
    if lacking:
        who = "; ".join(
            f"{one.host or one.peer_id} accepts {' '.join(one.keys) or f'? ({one.problem})'}" for one in lacking
        )
        raise click.ClickException(
            "the old key was not removed, because some members do not accept both the old and the new key yet "
            f"({who}). Copy {file} to those members, and run this command again"
        )
    _replace(file, keys[1:])
    target.show(
        {"removed": keys[0].name},
        f"the key {keys[0].name} was removed from {file}: copy the file to all hosts; anyone who has only that key "
        "will lose access",
    )


@key.command()
@click.argument("file")
@click.option("--uses", type=click.IntRange(1, 1_000), default=1, help="How many nodes may join with it; 1 by default.")
@click.option(
    "--hours",
    type=click.FloatRange(0, min_open=True),
    default=24.0,
    help="For how many hours it is valid; 24 by default.",
)
@click.option(
    "--peer", "peers", multiple=True, help="The peer id of a node that may use it; may be repeated. Any by default."
)
@click.option("--learner", is_flag=True, help="The node joins as a learner: it replicates the data but does not vote.")
@pass_target
def invite(target: Target, file: str, uses: int, hours: float, peers: tuple[str, ...], learner: bool) -> None:
    """Create a join token from the member key in FILE.

    A node that is started with `join_token=` receives the member key when it joins. Until the token is used, keep it as
    secret as the key.
    """
    (members, *_) = read_keys(file)
    if members.rank is not Rank.MEMBER:
        raise click.UsageError(f"{file} has a key of rank {members.rank.word}, but a join token needs a member key")
    with replace(target, key_file=target.key_file or file).client() as client:
        cluster_id = bytes.fromhex(client.status().cluster_id)
    invitation = Invitation(os.urandom(8).hex(), cluster_id, uses, int(time.time() + hours * 3600), peers, not learner)
    token = members.invite(invitation.encode()).encode().decode()
    make_stdout_private()
    target.show({"join_token": token, "expires_s": invitation.expires_s}, token)


@key.command("token")
@click.argument("file", required=False)
@click.option(
    "--rank",
    type=click.Choice([Rank.CLIENT.word, Rank.OPERATOR.word]),
    default=Rank.CLIENT.word,
    help="The rank of the token; client by default.",
)
@click.option("--name", default="client", help="Who will use it. Others see this name on its locks and sessions.")
@click.option(
    "--hours", type=click.FloatRange(0, 1e6, min_open=True), help="How long it is valid; as long as the key by default."
)
@click.option("--read-only", is_flag=True, help="It can read, list and watch, but cannot change anything.")
@click.option("--only-namespace", metavar="NAMESPACE", help="The one namespace in which it works; all by default.")
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    help="It works only for keys, locks, queues and other names that begin with this; may be repeated.",
)
@pass_target
def http_token(
    target: Target,
    file: str | None,
    rank: Literal["client", "operator"],
    name: str,
    hours: float | None,
    read_only: bool,
    only_namespace: str | None,
    prefixes: tuple[str, ...],
) -> None:
    """Print a bearer token for the JSON API, made from the key in FILE.

    Without FILE, the configured key is used, or else this user's default key. The token does not reveal the key. It is
    valid until it is revoked or the key is rotated out. If FILE has several keys, the last one is used. During a
    rotation, that is the new key.
    """
    from tauraft.config import client_options
    from tauraft.facade.api_tokens.terms import split_token
    from tauraft.http import create_token
    from tauraft.storage.user_key import user_key

    keys = read_keys(file) if file else client_options("/raft/any", target.keys()).encryption_key
    try:
        token = create_token(
            keys[-1].encode() if keys else user_key(),
            name,
            rank=rank,
            ttl=None if hours is None else hours * 3600,
            read_only=read_only,
            namespace=only_namespace,
            prefixes=prefixes or None,
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    parts = split_token(token)
    assert parts is not None
    expires_s = None if hours is None else parts[0].expires_s
    make_stdout_private()
    target.show({"token": token, "rank": rank, "name": name, "expires_s": expires_s}, token)


@key.command()
@click.argument("token")
@pass_client
def revoke(client: Client, token: str) -> Output:
    """Revoke the API token or join token TOKEN in this namespace, for good.

    All members refuse a revoked API token, and end its waits and streams. Nodes that have already joined with a join
    token remain members and keep the member key.
    """
    from tauraft.facade.api_tokens.terms import api_token_in

    client.revoke_token(token)
    text = "the API token was revoked in this namespace" if api_token_in(token) else "the join token was revoked"
    return {"revoked": True}, text


def _replace(file: str, keys: tuple[Key, ...]) -> None:
    """Replace a key file atomically, since it may be the only copy. The file keeps its owner and mode."""
    path = os.path.realpath(file)
    partial, before = f"{path}.partial", os.stat(path)
    try:
        with open(partial, "xb", opener=open_private) as out:
            out.write(b"".join(key.encode() + b"\n" for key in keys))
            os.fchown(out.fileno(), before.st_uid, before.st_gid)
            os.fchmod(out.fileno(), stat.S_IMODE(before.st_mode))
            os.fsync(out.fileno())
        os.replace(partial, path)
    except OSError as error:
        with suppress(OSError):
            os.unlink(partial)
        raise click.ClickException(f"{file} cannot be replaced, and was left unchanged: {error.strerror}") from error


def read_keys(file: str) -> tuple[Key, ...]:
    """Read the keys in a key file. Raises ``click.UsageError`` if the file is unreadable or invalid."""
    try:
        return read_key_file(file)
    except OSError as error:
        raise click.UsageError(f"cannot read the key file {shown_key_path(file)}: {error.strerror}") from error
    except ValueError as error:
        raise click.UsageError(f"{file} is not a valid key file: {error}") from None


def _write(file: str, text: bytes) -> None:
    """Write a key to a new file, or to stdout for ``-``. Never overwrite a file, which may be a key's only copy."""
    if file == "-":
        make_stdout_private()
        click.echo(text)
        return
    try:
        with open(file, "xb", opener=open_private) as out:
            out.write(text + b"\n")
    except OSError as error:
        raise click.ClickException(f"{file} cannot be written: {error.strerror}") from error
