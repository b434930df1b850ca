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
from tauraft_primitives.locks.messages import NO_HOLDER, Break

MOST_WAITING: Final = 20
MOST_HISTORY: Final = 200


async def show(view: View) -> Sequence[Block]:
    if view.name:
        return await (_history(view) if view.part == "history" else _one(view))
    blocks: list[Block] = []
    waiting = await view.rows("tauraft_locks_requests", limit=MOST_WAITING, from_start=True)
    if waiting:
        blocks += [Heading("Waiting longest"), _waits(waiting)]
    delayed = await view.rows("tauraft_locks_cooling", prefix=view.search, limit=MOST_WAITING, from_start=True)
    if delayed:
        rows = [(_link(one["key"]), *await _delay(view, one["key"])) for one in delayed]
        blocks += [Heading("In their lock_delay"), Grid(("lock", "lost by", "unavailable until"), rows)]
    holds = await view.rows("tauraft_locks_holds", prefix=view.search)
    blocks += [
        Heading("Held"),
        Search("Name begins with"),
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


async def _delay(view: View, name: str) -> tuple[Cell, Cell]:
    """Return who lost a delayed lock, and when its delay ends. Neither is recorded below cluster level 4."""
    lost = await view.row("tauraft_locks_lost_holds", name)
    return ("unknown", "unknown") if lost is None else (person(lost["owner"]), instant(lost["until_ns"]))


def _waits(requests: Sequence[Mapping[str, Any]]) -> Grid:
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
        empty="Nobody is waiting.",
    )


def _first(names: Sequence[str]) -> Cell:
    return _link(names[0], f" and {len(names) - 1} more" if len(names) > 1 else "")


def _link(name: str, more: str = "") -> Link:
    return Link(name + more, "locks", {"name": name})


async def _one(view: View) -> Sequence[Block]:
    hold = await view.row("tauraft_locks_holds", view.name)
    queue = await view.rows("tauraft_locks_queues", under=(view.name,))
    requests = [await view.row("tauraft_locks_requests", place["key_2"]) for place in queue]
    blocks: list[Block] = []
    if hold is None and await view.row("tauraft_locks_cooling", view.name) is not None:
        seen = {"name": view.name, "token": str(NO_HOLDER)}
        blocks += [
            Note("This lock is in its lock_delay. End the delay only if the last holder has stopped.", "warning"),
            Facts(list(zip(("lost by", "unavailable until"), await _delay(view, view.name), strict=True))),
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
    blocks += [
        Heading("Waiting, in this order"),
        _waits([one for one in requests if one is not None]),
        Later("Previous holders", "history"),
    ]
    return blocks


async def _history(view: View) -> Sequence[Block]:
    """Show a lock's previous holders.

    Each hold lasts from when its row was written until it was deleted or replaced.
    """
    changes = await view.sql(
        "SELECT at, value ->> '$.token', value ->> '$.request.owner', value ->> '$.request.reason' FROM history "
        f"WHERE view = 'tauraft_locks_holds' AND key = ? ORDER BY revision DESC LIMIT {MOST_HISTORY}",
        [view.name],
    )
    spans: list[tuple[str, Span]] = []
    until: datetime | None = None
    for at, token, owner, reason in changes:
        if token is not None:
            span = Span(person(json.loads(owner)), at, until, reason or "")
            if spans and spans[-1][0] == token:
                spans[-1] = token, Span(span.label, at, spans[-1][1].end, span.text)  # the same hold, renewed
            else:
                spans.append((token, span))
        until = at
    return [
        Timeline([span for _, span in reversed(spans)]),
        Grid(
            ("holder", "token", "from", "until", "reason"),
            [(span.label, int(token), span.start, span.end or "now", span.text) for token, span in spans],
            empty="This node's history records no holder of this lock.",
        ),
    ]


async def break_lock(change: Change) -> str:
    name = change.form["name"]
    seen = change.form.get("token", "")
    token = await change.submit(
        Break(name, change.form.get("reason", ""), change.who, int(seen) if seen.isdecimal() else None)
    )
    if seen == str(NO_HOLDER):
        return "No delay was ended, because it is already over." if token is None else "The delay is over."
    return (
        f"Nobody holds {name!r}."
        if token is None
        else f"The hold with token {token} is broken, and its holder is being notified."
    )


PAGE: Final = ConsolePage("locks", "Locks", show, {"break": break_lock})
