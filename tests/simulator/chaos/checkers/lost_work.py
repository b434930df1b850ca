"""Checks that lost work goes only to sessions that were heard from since, and that it does reach them (SAFETY 108).

The positions of the requests, losses and keepalives come from the log, and not from what the plugins store about them.
Within one entry, the order of a keepalive and a loss is not known, and the more lenient one is assumed.
"""

from __future__ import annotations

from typing import Any, Final

from tauraft.fsm.tables import ABSENT
from tauraft.server.state_machine import Machine
from tauraft_primitives.cron.messages import CRON
from tauraft_primitives.queues.messages import QUEUES

LEVEL: Final = 7


class LostWork:
    """Follows one log. Call ``after_entry`` once for each entry of commands. All positions are log indexes."""

    def __init__(self) -> None:
        self._term = self._term_began = 0
        self._asked: dict[tuple[int, int], int] = {}  # by the session and sequence number of a waiting request
        self._renewed: dict[int, int] = {}  # the last keepalive or command of each session
        self._lost: dict[tuple[str, str], int] = {}  # by plugin, and by queue or function

    def after_entry(self, machine: Machine) -> None:
        index = machine.applied_index
        if machine.applied_term != self._term:
            self._term, self._term_began = machine.applied_term, index
        renewed = [event.session for event in machine.session_runner.events if event.kind == "renewed"]
        if renewed:  # it may be the keepalive of a detached session's gateway
            detached = [session.id for session in machine.sessions if session.shared_waits is not None]
            self._renewed.update(dict.fromkeys(renewed + detached, index))
        for frame in machine.runner.changes:
            if frame.session is not None:
                self._renewed[frame.session] = index
            for table, key, old, new in frame.changes:
                if table in (f"{QUEUES}/waiters", f"{CRON}/failure_listeners") and old is ABSENT:
                    ticket: Any = getattr(new, "ticket", new)
                    self._asked[ticket.session, ticket.sequence] = index
                elif table == f"{QUEUES}/items" and machine.state.level >= LEVEL:
                    self._check_change(machine, (QUEUES, key[0]), old, new, frame.session, self._term_began)
                elif table == f"{CRON}/notices" and machine.state.level >= LEVEL:
                    function = (new if old is ABSENT else old).function
                    self._check_change(machine, (CRON, function), old, new, frame.session, 0)
        if machine.state.level >= LEVEL and machine.runner.why_suspended(QUEUES) is None:
            _check_waiters(machine)

    def _check_change(
        self, machine: Machine, line: tuple[str, str], old: Any, new: Any, sender: int | None, doubted_at: int
    ) -> None:
        before, after = (
            (row.session, row.sequence) if row is not ABSENT and row.session else None for row in (old, new)
        )
        if before == after:
            return
        # A plugin's timer may also acknowledge an item, which is no loss.
        if before and sender is None and getattr(new, "state", "") != "acked":
            self._lost[line] = machine.applied_index
        if after in self._asked:
            heard = max(self._asked[after], self._renewed.get(after[0], 0))
            doubted_at = max(doubted_at, self._lost.get(line, 0))
            assert heard >= doubted_at, (
                f"entry {machine.applied_index} gives work of {line} to session {after[0]}, which was last heard from "
                f"in entry {heard}, before the loss or the election in entry {doubted_at}"
            )


def _check_waiters(machine: Machine) -> None:
    """Check that a request that could have an item is awaited, or that a timer is about to offer the item again."""
    fsm: Any = machine.state.fsms.get(QUEUES)
    for (queue, revision), waiter in getattr(fsm, "waiters", {}).items():
        if (waiter.ticket.session, queue, revision) in fsm.doubted:
            continue
        for (_, _, order), id_ in fsm.ready.under(queue):
            is_wanted = waiter.groups is None or fsm.items[queue, id_].group in waiter.groups
            if is_wanted and not fsm.queues[queue].is_paused:
                assert (QUEUES, f"at/{order}") in machine.system.timer_places, f"{waiter} could have the item {id_!r}"
