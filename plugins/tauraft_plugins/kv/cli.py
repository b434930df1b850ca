"""The ``tauraft kv`` commands, which read, write, list and watch keys."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, cast

import click

from tauraft.cli import (
    Output,
    Seconds,
    Target,
    bytes_to_json,
    follow_watch,
    pass_client,
    pass_target,
    require_leader_option,
    since_option,
)

if TYPE_CHECKING:
    from tauraft import Client


@click.group()
def kv() -> None:
    """Put, get, delete, list and watch keys."""


@kv.command()
@click.argument("key")
@click.argument("value")
@click.option("--ttl", type=Seconds(), default=None, help="Delete the key after this many seconds.")
@click.option("--if-revision", type=int, default=None, help="Write only if the key has this revision; 0 means absent.")
@click.option("--if-absent", is_flag=True, help="Write only if the key does not exist.")
@pass_client
def put(client: Client, key: str, value: str, ttl: float | None, if_revision: int | None, if_absent: bool) -> Output:
    """Set KEY to VALUE. If VALUE is -, read it from standard input."""
    data = sys.stdin.buffer.read() if value == "-" else value
    revision = client.kv.put(key, data, ttl=ttl, if_revision=if_revision, if_absent=if_absent)
    return {"key": key, "revision": revision}, f"{key} at revision {revision}"


@kv.command()
@click.argument("key")
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "stale"]),
    default="linearizable",
    help="The consistency of the read.",
)
@click.option("--at-revision", type=int, default=None, help="Read the value as of this revision.")
@pass_target
def get(target: Target, key: str, consistency: Any, at_revision: int | None) -> None:
    """Print the value of KEY. Exits with 1 if the key does not exist."""
    from tauraft.errors import Refused
    from tauraft.fsm.checks import check_count
    from tauraft_primitives.kv.messages import MAX_NUMBER, Get

    with target.reader(stale=consistency == "stale") as reader:
        if at_revision is not None:
            check_count(at_revision, "at_revision", MAX_NUMBER, least=0)
        entry = reader.query(Get(key, at_revision), consistency=consistency)
    if entry is None:
        raise Refused("no-such-key", f"there is no key {key!r}")
    value = {"key": key, **bytes_to_json(entry.value), "revision": entry.revision, "version": entry.version}
    target.show(value, entry.value)


@kv.command()
@click.argument("key", required=False)
@click.option("--prefix", default=None, help="Delete all keys that start with this prefix.")
@click.option("--range", "bounds", nargs=2, default=None, help="LOW HIGH: delete LOW <= key < HIGH instead.")
@click.option("--all", "everything", is_flag=True, help="Delete every key instead.")
@click.option("--in-parts", is_flag=True, help="Delete up to 1,000 keys at a time, so that other commands can run.")
@pass_target
def delete(
    target: Target,
    key: str | None,
    prefix: str | None,
    bounds: tuple[str, str] | None,
    everything: bool,
    in_parts: bool,
) -> None:
    """Delete KEY, a prefix or a range, and print how many keys were deleted."""
    if prefix == "":  # usually a shell variable that is not set
        raise click.UsageError("--prefix is empty, so nothing was deleted; to delete every key, use --all")
    if everything:
        if prefix is not None:
            raise click.UsageError("pass either --prefix or --all, not both; nothing was deleted")
        prefix = ""
    with target.client() as client:
        deleted = client.kv.delete(key, prefix=prefix, range=bounds, in_parts=in_parts)
    target.show({"deleted": deleted}, str(deleted))


@kv.command()
@click.argument("prefix", default="")
@click.option(
    "--limit",
    type=int,
    default=None,
    help="List at most this many keys. With --json, the output has the cursor for the next page.",
)
@click.option("--cursor", default=None, help="The cursor from the previous page.")
@pass_target
def keys(target: Target, prefix: str, limit: int | None, cursor: str | None) -> None:
    """List the keys that start with PREFIX, in order, as of a single revision."""
    from tauraft_primitives.kv._blocking import KV

    with target.reader() as reader:
        # Listing keys needs only the method ``query`` of a cluster object.
        page = KV(cast("Client", reader)).keys(prefix, limit=limit, cursor=cursor)
    shown: dict[str, Any] = {"keys": list(page), "revision": page.revision}
    if page.cursor is not None:
        shown["cursor"] = page.cursor
    target.show(shown, "\n".join(page))


@kv.command()
@click.argument("prefix", default="")
@click.option("--key", default=None, help="Watch this one key instead of a prefix.")
@since_option
@require_leader_option
@pass_target
def watch(target: Target, prefix: str, key: str | None, since: int | None, require_leader: bool) -> None:
    """Print the changes under PREFIX as one JSON object per line, until interrupted.

    The first line has "event": "watching". If the requested changes are no longer kept, a line with "event": "resync"
    has the current entries. The watch survives reconnects. To resume it in another run, pass the last revision printed
    to --since.
    """
    import json

    from tauraft import events

    def say(**line: Any) -> None:
        click.echo(json.dumps(line))
        sys.stdout.flush()

    with (
        target.client() as client,
        client.kv.watch(key, prefix=None if key is not None else prefix, since_revision=since) as watched,
    ):
        say(event="watching", prefix=None if key is not None else prefix, key=key)
        try:
            for event in follow_watch(watched, require_leader=require_leader):
                if isinstance(event, events.Resync):
                    entries = [{"key": e.key, **bytes_to_json(e.value), "revision": e.revision} for e in event.entries]
                    say(event="resync", revision=event.revision, entries=entries)
                    continue
                line: dict[str, Any] = {
                    "event": type(event).__name__.lower(),
                    "key": event.key,
                    "revision": event.revision,
                }
                if isinstance(event, events.Put):
                    line |= bytes_to_json(event.entry.value) | {"version": event.entry.version}
                if event.previous is not None:
                    line["previous_revision"] = event.previous.revision
                say(**line)
        except KeyboardInterrupt:
            pass  # Ctrl-C is the normal way to stop watching
