"""The ``tauraft queue`` commands, which add items, inspect queues and handle dead letters."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import click

from tauraft.cli import (
    Line,
    Listing,
    Output,
    Reader,
    Seconds,
    Target,
    bytes_to_json,
    fetch_rows,
    paginated_reader,
    pass_client,
    pass_target,
    read_time,
    require_leader_option,
    since_option,
    state_line,
    watch_table,
)

if TYPE_CHECKING:
    from tauraft import Client
    from tauraft.handle import Frame, State
    from tauraft_primitives.queues.messages import Item, ItemRow, ItemStatus

PRESENT = ("ready", "delayed", "claimed", "dead")
if_revision_option = click.option(
    "--if-revision", type=int, default=None, help="Change the item only if it was put at this revision."
)


@click.group()
def queue() -> None:
    """Put items, inspect queues, and handle dead letters."""


@queue.command()
@click.argument("name")
@click.argument("body")
@click.option("--id", default=None, help="The item's id. If it already exists, nothing is added.")
@click.option("--priority", default=0, help="Items with a higher priority are claimed first.")
@click.option("--delay", default=0.0, type=Seconds(), help="Seconds before the item can be claimed.")
@click.option("--at", type=read_time, metavar="TIME", help="The ISO 8601 time from which the item can be claimed.")
@click.option("--group", default=None, help="Items of a group are claimed one at a time, in order.")
@click.option("--ttl", default=None, type=Seconds(), help="Seconds after which an unclaimed item expires.")
@pass_client
def put(client: Client, /, name: str, body: str, **options: Any) -> Output:
    """Put BODY into the queue NAME. If BODY is -, read it from standard input."""
    done = client.queue(name).put(sys.stdin.buffer.read() if body == "-" else body, **options)
    return asdict(done), f"{done.id} {'is already in the queue' if done.duplicate else f'at revision {done.revision}'}"


@queue.command("list")
@paginated_reader
def list_(reader: Reader) -> Listing[Mapping[str, Any]]:
    """List the queues that have items, with their counts."""

    def shown(row: Mapping[str, Any]) -> dict[str, Any]:
        return {"name": row["key"], "paused": row["is_paused"]} | {state: row[state] for state in PRESENT}

    def in_words(row: Mapping[str, Any]) -> str:
        counts = ", ".join(f"{row[state]} {state}" for state in PRESENT)
        return f"{row['key']}: {counts}{'; paused' if row['is_paused'] else ''}"

    return Listing("queues", fetch_rows(reader, "tauraft_queues_queues"), shown, in_words, "no queue has items")


@queue.command()
@click.argument("name")
@pass_client
def stats(client: Client, name: str) -> Output:
    """Count the ready, delayed, claimed and dead-lettered items of the queue NAME."""
    found = client.queue(name).stats()
    age = "" if found.oldest_age is None else f", the oldest for {found.oldest_age:.1f} s"
    text = f"{found.ready} ready, {found.delayed} delayed, {found.claimed} claimed{age}; {found.dead} dead"
    return asdict(found), text


@queue.command()
@click.argument("name")
@pass_client
def peek(client: Client, name: str) -> Output:
    """Print the item that would be claimed next. Exits with 1 if there is none."""
    item = client.queue(name).peek()
    return _shown(item), item.body


@queue.command()
@click.argument("name")
@click.argument("id_", metavar="ID")
@pass_client
def get(client: Client, name: str, id_: str) -> Output:
    """Show the state of the item ID in the queue NAME, and with --json its body. Exits with 1 if it is unknown."""
    item = client.queue(name).get(id_)
    if item is None:
        raise _not_changed(name, id_, None, None)
    facts = [item.state if item.reason is None else f"{item.state} ({item.reason})", f"{item.attempts} attempts"]
    if item.due_in is not None:
        facts.append(f"{'ready' if item.state == 'delayed' else 'the claim expires'} in {item.due_in:.1f} s")
    if item.expires_in is not None:
        facts.append(f"{item.expires_in:.1f} s of its ttl left")
    facts.append(f"put {item.age:.1f} s ago at revision {item.revision}")
    shown = {field: value for field, value in asdict(item).items() if field != "body"}
    body = {} if item.body is None else bytes_to_json(item.body)
    return shown | body, "\n  ".join([f"{id_}: {', '.join(facts)}", *item.history])


@queue.command()
@click.argument("name")
@click.argument("id_", metavar="ID")
@click.option("--interrupt", is_flag=True, help="If the item is claimed, tell its worker to stop, and do not retry it.")
@if_revision_option
@pass_client
def cancel(client: Client, name: str, id_: str, interrupt: bool, if_revision: int | None) -> Output:
    """Remove the item ID from the queue NAME. Exits with 1 if it is claimed, finished or unknown."""
    done = client.queue(name).cancel(id_, interrupt=interrupt, if_revision=if_revision)
    if not done:
        raise _not_changed(name, id_, done.previous_state, if_revision, "pass --interrupt to cancel it anyway")
    result = (
        "will not be retried; its worker may still finish it" if done.previous_state == "claimed" else "is cancelled"
    )
    return {"id": id_, "previous_state": done.previous_state}, f"{id_} {result}"


@queue.command()
@click.argument("name")
@click.argument("id_", metavar="ID")
@click.option("--delay", default=0.0, type=Seconds(), help="Seconds before the item can be claimed; 0 by default.")
@if_revision_option
@pass_client
def reschedule(client: Client, name: str, id_: str, delay: float, if_revision: int | None) -> Output:
    """Make the item ID in the queue NAME available now, or after --delay.

    A dead-lettered item is requeued. Exits with 1 if the item is claimed, finished or unknown.
    """
    done = client.queue(name).reschedule(id_, delay, if_revision=if_revision)
    if not done:
        raise _not_changed(name, id_, done.previous_state, if_revision, "try again when its claim has ended")
    return {"id": id_, "previous_state": done.previous_state}, f"{id_} is due {f'in {delay:g} s' if delay else 'now'}"


def _not_changed(name: str, id_: str, state: ItemStatus | None, revision: int | None, advice: str = "") -> Exception:
    """Return the error for an item that is unknown, finished or claimed. ``advice`` is added if the item is claimed."""
    from tauraft.errors import Refused

    if state is None:
        condition = "" if revision is None else f" that was put at revision {revision}"
        return Refused("no-such-item", f"the queue {name!r} has no item {id_!r}{condition}")
    if state == "claimed":
        return Refused("item-claimed", f"a worker has claimed the item {id_!r}, so nothing changed; {advice}")
    return Refused("item-finished", f"the item {id_!r} is already {state}, so nothing changed")


@queue.command()
@click.argument("name")
@click.option("--limit", type=int, help="List at most this many.")
@pass_client
def dead(client: Client, name: str, limit: int | None) -> Output:
    """List the dead-lettered items of the queue NAME, with the reasons."""
    items = client.queue(name).dead(limit)
    lines = [
        f"{item.id}: {item.reason} after {item.attempts} attempts{f'; {item.history[-1]}' if item.history else ''}"
        for item in items
    ]
    return {"items": [_shown(item) for item in items]}, "\n".join(lines)


@queue.command()
@click.argument("name")
@click.argument("n", type=int, required=False)
@pass_client
def redrive(client: Client, name: str, n: int | None) -> Output:
    """Requeue N dead-lettered items of the queue NAME, or all of them.

    To requeue one item by its id, use `tauraft queue reschedule`.
    """
    count = client.queue(name).redrive(n)
    return {"redriven": count}, str(count)


@queue.command()
@click.argument("name")
@click.option("--dead", is_flag=True, help="Delete the dead-lettered items instead.")
@pass_client
def purge(client: Client, name: str, dead: bool) -> Output:
    """Delete all ready and delayed items of the queue NAME."""
    count = client.queue(name).purge(dead=dead)
    return {"purged": count}, str(count)


@queue.command()
@click.argument("name")
@pass_client
def delete(client: Client, name: str) -> Output:
    """Delete the queue NAME with its settings and all its items, including claimed and dead-lettered ones."""
    count = client.queue(name).delete()
    return {"queue": name, "deleted": count}, f"{name} is deleted, with {count} items"


@queue.command()
@click.argument("name")
@pass_client
def pause(client: Client, name: str) -> Output:
    """Pause the queue NAME, so that no item is claimed until it is resumed."""
    client.queue(name).pause()
    return {"queue": name, "paused": True}, f"{name} is paused"


@queue.command()
@click.argument("name")
@pass_client
def resume(client: Client, name: str) -> Output:
    """Resume the queue NAME."""
    client.queue(name).resume()
    return {"queue": name, "paused": False}, f"{name} is resumed"


@queue.command()
@click.argument("name")
@since_option
@require_leader_option
@pass_target
def watch(target: Target, name: str, since: int | None, require_leader: bool) -> None:
    """Print the counts of the queue NAME and each change to an item, until interrupted.

    Item bodies and extensions of claims are not printed. With --json, each line is one object. The first line has
    "event": "state" and all current "items". Later lines have one "item" and the event put, due, claimed, returned,
    acked, dead, redriven, rescheduled, interrupted, cancelled, expired or purged. If the requested changes are no
    longer kept, a resync line has all items again. The watch survives reconnects. To resume it in another run, pass the
    last revision printed to --since.
    """
    from tauraft.handle import check_name
    from tauraft_primitives.queues.messages import ITEMS, items_of

    low, high = items_of(check_name(name))
    watch_table(target, ITEMS, ItemLines(name), since=since, require_leader=require_leader, low=low, high=high)


class ItemLines:
    """Formats the changes to a queue's items as the output lines of `tauraft queue watch`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(
        self, frame: Frame[tuple[str, str], ItemRow] | State[tuple[str, str], ItemRow], is_resync: bool
    ) -> Iterator[Line]:
        from tauraft.handle import State

        if isinstance(frame, State):
            items = [_row_shown(id_, row) for (_, id_), row in frame.rows if row.state in PRESENT]
            counts = Counter(item["state"] for item in items)
            words = ", ".join(f"{counts[state]} {state}" for state in PRESENT)
            yield state_line(self._name, frame.revision, is_resync, {"items": items}, words)
            return
        for change in frame.changes:
            id_, row = change.key[1], change.new
            if row is None and change.old is not None and change.old.state in PRESENT:
                row = replace(change.old, state="purged", token=None)  # deleting a queue leaves no record of its items
            for event in what_became(change.old, row):
                assert row is not None
                line = {"event": event, "name": self._name, "revision": frame.revision}
                words = f"{frame.revision} {self._name}: {id_} {event}{_why(event, change.old, row)}"
                yield line | {"item": _row_shown(id_, row)}, words


def what_became(old: ItemRow | None, new: ItemRow | None) -> list[str]:
    """Return the events that turned an item's ``old`` row into its ``new`` one.

    One command can cause several events, for example when an item is claimed as soon as it is put.
    """
    if new is None:
        return []  # the record of a long-finished item was deleted
    events = []
    was = None if old is None else old.state
    if old is None or old.order != new.order:  # another item with the same id
        events.append("redriven" if was == "dead" else "put")
        was = None
    elif was == "claimed" == new.state and old.token != new.token:
        events.append("returned")
    elif was == "claimed" == new.state and new.is_cancelled and not old.is_cancelled:
        return ["interrupted"]
    elif was in ("ready", "delayed") and new.state == "delayed":
        return ["rescheduled"]
    if new.state in ("ready", "delayed"):
        if was == "claimed":
            events.append("returned")
        elif was == "delayed" and new.state == "ready":
            events.append("due")
    elif was != new.state or events:
        events.append(new.status)
    return events


def _why(event: str, old: ItemRow | None, row: ItemRow) -> str:
    match event:
        case "claimed":
            return f", token {row.token}, attempt {row.attempts}"
        case "dead":
            return f": {row.reason} after {row.attempts} attempts"
        case "put" | "returned":
            why = f" ({row.history[-1]})" if old is not None and old.history != row.history and row.history else ""
            return why + (f", {row.state}" if row.state in ("ready", "delayed") else "")
    return ""


def _row_shown(id_: str, row: ItemRow) -> dict[str, Any]:
    return {
        "id": id_,
        "state": row.status,
        "group": row.group,
        "priority": row.priority,
        "attempts": row.attempts,
        "token": row.token,
        "reason": row.reason,
        "history": list(row.history),
    }


def _shown(item: Item) -> dict[str, Any]:
    return {
        "id": item.id,
        **bytes_to_json(item.body),
        "headers": dict(item.headers),
        "group": item.group,
        "attempts": item.attempts,
        "reason": item.reason,
        "history": list(item.history),
    }
