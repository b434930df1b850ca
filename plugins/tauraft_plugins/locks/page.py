"""The console page for locks, which shows their holders, waiters and previous holders."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from tauraft.console import (
    Badge,
    Block,
    Cell,
    Change,
    ConsolePage,
    Facts,
    Field,
    Form,
    Grid,
    Heading,
    Later,
    Link,
    Note,
    Plot,
    Search,
    Since,
    Span,
    Timeline,
    View,
    instant,
    person,
)
from tauraft.errors import Refused
from tauraft_primitives.locks.messages import NO_HOLDER, Break

MOST_WAITING: Final = 20


async def show(view: View) -> Sequence[Block]:
    if view.name:
        return await (_history(view) if view.part == "history" else _one(view))
    await view.preload(*(f"tauraft_locks_{table}" for table in ("requests", "queues", "cooling", "holds")))
    blocks: list[Block] = [Search("Name begins with")]
    if view.search:
        waits = await _queued(view, prefix=view.search)
    else:
        requests = await view.rows("tauraft_locks_requests", limit=MOST_WAITING)
        waits = _waits(requests, requests.more)
    if waits.rows:
        blocks += [Heading("Waiting" if view.search else "Waiting longest"), waits]
    delayed = await view.rows("tauraft_locks_cooling", prefix=view.search, limit=MOST_WAITING)
    if delayed:
        lost = await view.look_up("tauraft_locks_lost_holds", [(one["key"],) for one in delayed])
        rows = [(_link(one["key"]), *_delay(hold)) for one, hold in zip(delayed, lost, strict=True)]
        columns = ("lock", "lost by", "unavailable until")
        blocks += [Heading("In their lock_delay"), Grid(columns, rows, more=delayed.more)]
    holds = await view.rows("tauraft_locks_holds", prefix=view.search)
    blocks += [
        Heading("Held"),
        Grid(
            ("lock", "holder", "held for", "token", "reason", ""),
            [
                (
                    _link(hold["key"]),
                    person(hold["request"]["owner"]),
                    Since(instant(hold["since_ns"])),
                    hold["token"],
                    hold["request"]["reason"] or "",
                    Badge("broken", "warning") if hold["is_broken"] else "",
                )
                for hold in holds
            ],
            more=holds.more,
            empty="No lock is held.",
        ),
        Plot("Locks held", view.numbers.of("tauraft_locks_held", "namespace")),
    ]
    return blocks


def _delay(lost: Mapping[str, Any] | None) -> tuple[Cell, Cell]:
    """Return who lost a delayed lock, and when its delay ends. Neither is recorded below cluster level 4."""
    return ("unknown", "unknown") if lost is None else (person(lost["owner"]), instant(lost["until_ns"]))


async def _queued(view: View, **selection: Any) -> Grid:
    """List the waiters of the selected locks, in the order in which each lock will be granted."""
    queue = await view.rows("tauraft_locks_queues", **selection)
    requests = await view.look_up("tauraft_locks_requests", [(place["key_2"],) for place in queue])
    # A request for several locks is listed under the one that was selected.
    named = [
        one | {"names": list(dict.fromkeys([place["key_0"], *one["names"]]))}
        for place, one in zip(queue, requests, strict=True)
        if one is not None
    ]
    return _waits(named, queue.more)


def _waits(requests: Sequence[Mapping[str, Any]], more: str | None) -> Grid:
    return Grid(
        ("lock", "waiter", "waiting for", "reason"),
        [
            (
                _first(request["names"]),
                person(request["owner"]),
                Since(instant(request["asked_ns"])),
                request["reason"] or "",
            )
            for request in requests
        ],
        more=more,
        empty="Nobody is waiting.",
    )


def _first(names: Sequence[str]) -> Cell:
    return _link(names[0], f" and {len(names) - 1} more" if len(names) > 1 else "")


def _link(name: str, more: str = "") -> Link:
    return Link(name + more, "locks", {"name": name})


async def _one(view: View) -> Sequence[Block]:
    await view.preload(*(f"tauraft_locks_{table}" for table in ("requests", "queues", "cooling", "holds", "breaks")))
    hold = await view.row("tauraft_locks_holds", view.name)
    blocks: list[Block] = []
    if hold is None and await view.row("tauraft_locks_cooling", view.name) is not None:
        seen = {"name": view.name, "token": str(NO_HOLDER)}
        lost = await view.row("tauraft_locks_lost_holds", view.name)
        blocks += [
            Note("This lock is in its lock_delay. End the delay only if the last holder has stopped.", "warning"),
            Facts(list(zip(("lost by", "unavailable until"), _delay(lost), strict=True))),
            Form("break", "End the delay", [Field("reason", "Reason")], seen, is_grave=True),
        ]
    elif hold is None:
        blocks.append(Note("Nobody holds this lock."))
    else:
        request = hold["request"]
        facts: list[tuple[str, Cell]] = [
            ("holder", person(request["owner"])),
            ("since", instant(hold["since_ns"])),
            ("held for", Since(instant(hold["since_ns"]))),
            ("token", hold["token"]),
            ("reason", request["reason"]),
            ("ends", "with its session" if hold["expires_ns"] is None else "unless it is renewed"),
        ]
        blocks.append(Facts(facts))
        if hold["is_broken"]:
            blocks.append(
                Note(
                    "An operator broke this hold: its token is refused. Its holder has not released the lock yet.",
                    "warning",
                )
            )
        else:
            # Send the token, because the lock may change hands while the operator types a reason.
            seen = {"name": view.name, "token": str(hold["token"])}
            form = Form("break", "Break this lock", [Field("reason", "Reason")], seen, is_grave=True)
            blocks.append(form)
    if (last := await view.row("tauraft_locks_breaks", view.name)) is not None:
        facts = [("broken by", person(last["by"])), ("at", last["at"]), ("reason", last["reason"])]
        blocks += [Heading("Last break"), Facts([*facts, ("taken from", person(last["holder"]))])]
    blocks += [
        Heading("Waiting, in this order"),
        await _queued(view, under=(view.name,)),
        Later("Previous holders", "history"),
    ]
    return blocks


async def _history(view: View) -> Sequence[Block]:
    """Show a lock's holders, and the changes of its row. Each hold lasts until its row is deleted or replaced."""
    changes, note = await view.history("tauraft_locks_holds", "value", view.name)
    rows = [(at, None if value is None else json.loads(value)) for _, at, _, _, value in changes]
    # A hold that is older than the history has no change in it.
    rows = rows or [(None, await view.row("tauraft_locks_holds", view.name))]
    spans: dict[int, Span] = {}  # by token
    until: datetime | None = None
    for at, hold in rows:
        if hold is not None:
            request = hold["request"]
            span = Span(person(request["owner"]), instant(hold["since_ns"]), until, request["reason"] or "")
            spans.setdefault(hold["token"], span)  # a renewal or a break writes the row of the same hold again
        until = at
    holders = [(span.label, token, span.start, span.end or "still held", span.text) for token, span in spans.items()]
    causes = [(*change[:-1], hold and hold["token"]) for change, (_, hold) in zip(changes, rows, strict=False)]
    return [
        note,
        Timeline(list(reversed(spans.values()))),
        Grid(("holder", "token", "from", "until", "reason"), holders, empty="The history records no holder."),
        *([Grid(("revision", "at", "command", "sender", "token afterwards"), causes)] if causes else []),
    ]


async def break_lock(change: Change) -> str:
    name = change.form["name"]
    seen = change.form.get("token", "")
    token = await change.submit(
        Break(name, change.form.get("reason", ""), change.who, int(seen) if seen.isdecimal() else None)
    )
    if token is None:
        why = "the delay is already over" if seen == str(NO_HOLDER) else f"nobody holds {name!r}"
        raise Refused("not-held", f"{why}; nothing was done")
    if seen == str(NO_HOLDER):
        return "The delay is over."
    return f"The hold with token {token} is broken, and its holder is being notified."


PAGE: Final = ConsolePage("locks", "Locks", show, {"break": break_lock})
