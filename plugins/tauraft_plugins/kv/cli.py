"""`tauraft kv put|get|delete|keys|watch`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from tauraft.cli import Output, Seconds, Target, bytes_to_json, pass_client, pass_target, since_option

if TYPE_CHECKING:
    from tauraft import Client


@click.group()
def kv() -> None:
    """Put, get, delete, list and watch keys."""


@kv.command()
@click.argument("key")
@click.argument("value")
@click.option("--ttl", type=Seconds(), default=None, help="Seconds after which it goes.")
@click.option("--if-revision", type=int, default=None, help="Only over this revision; 0: only if it is not there.")
@click.option("--if-absent", is_flag=True, help="Only if it is not there.")
@pass_client
def put(client: Client, key: str, value: str, ttl: float | None, if_revision: int | None, if_absent: bool) -> Output:
    """Set KEY to VALUE."""
    revision = client.kv.put(key, value, ttl=ttl, if_revision=if_revision, if_absent=if_absent)
    return {"key": key, "revision": revision}, f"{key} at revision {revision}"


@kv.command()
@click.argument("key")
@click.option(
    "--consistency", type=click.Choice(["linearizable", "lease", "stale"]), default="linearizable", help="Of the read."
)
@click.option("--at-revision", type=int, default=None, help="As it was at that revision.")
@pass_target
def get(target: Target, key: str, consistency: Any, at_revision: int | None) -> None:
    """Print the value of KEY; exit code 1 when it is not there."""
    from tauraft.errors import Refused

    with target.client(stale=consistency == "stale") as client:
        entry = client.kv.get(key, consistency=consistency, at_revision=at_revision)
    if entry is None:
        raise Refused("no-such-key", f"there is no key {key!r}")
    value = {"key": key, **bytes_to_json(entry.value), "revision": entry.revision, "version": entry.version}
    target.show(value, entry.value)


@kv.command()
@click.argument("key", required=False)
@click.option("--prefix", default=None, help="Delete all keys that start with it instead.")
@click.option("--range", "bounds", nargs=2, default=None, help="LOW HIGH: delete LOW <= key < HIGH instead.")
@click.option("--all", "everything", is_flag=True, help="Delete every key instead.")
@click.option("--in-parts", is_flag=True, help="A thousand keys at a time: others have their turn in between.")
@pass_target
def delete(
    target: Target,
    key: str | None,
    prefix: str | None,
    bounds: tuple[str, str] | None,
    everything: bool,
    in_parts: bool,
) -> None:
    """Delete KEY, or a prefix, or a range; prints how many keys went."""
    if prefix == "":  # usually a shell variable that is not set
        raise click.UsageError("--prefix is empty, which is every key; nothing was deleted: --all does that")
    if everything:
        if prefix is not None:
            raise click.UsageError("give --prefix or --all; nothing was deleted")
        prefix = ""
    with target.client() as client:
        deleted = client.kv.delete(key, prefix=prefix, range=bounds, in_parts=in_parts)
    target.show({"deleted": deleted}, str(deleted))


@kv.command()
@click.argument("prefix", default="")
@click.option("--limit", type=int, default=None, help="At most so many; the cursor of the rest is in the JSON.")
@click.option("--cursor", default=None, help="Of the page before.")
@pass_client
def keys(client: Client, prefix: str, limit: int | None, cursor: str | None) -> Output:
    """List the keys that start with PREFIX, sorted, all at one revision."""
    page = client.kv.keys(prefix, limit=limit, cursor=cursor)
    shown: dict[str, Any] = {"keys": list(page), "revision": page.revision}
    if page.cursor is not None:
        shown["cursor"] = page.cursor
    return shown, "\n".join(page)


@kv.command()
@click.argument("prefix", default="")
@click.option("--key", default=None, help="That one key instead of a prefix.")
@since_option
@pass_target
def watch(target: Target, prefix: str, key: str | None, since: int | None) -> None:
    """Print what changes under PREFIX, one JSON object a line, until interrupted.

    Goes on through reconnects; to go on in another run, give --since the last revision printed. A line with
    {"event": "watching"} comes first, and {"event": "resync"} where changes are gone already.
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
            for event in watched:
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
            pass  # the way to end it
