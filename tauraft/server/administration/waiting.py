"""Lets an administrative request wait for its effect on a replica."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import trio

from tauraft.errors import NotLeader, TauraftError, Unavailable
from tauraft.server.replica import Intake, LeaderInfo, Roster, Timing
from tauraft.server.state_machine import Machine, why_behind


def must_lead(roster: Roster) -> None:
    """Raise ``NotLeader`` unless ``replica`` is the leader."""
    if not roster.is_leader:
        leader = roster.leader
        error = NotLeader(
            "this replica is not the leader, and nothing was done: send the request to "
            + ("the leader, once there is one" if leader is None else leader.peer_id)
        )
        error.leader = leader
        raise error


async def ask_while_leading(roster: Roster, leader: LeaderInfo, ask: Callable[[], Awaitable[Any]]) -> Any:
    """Return the result of ``ask``, a request to ``leader``. Raise ``Unavailable`` as soon as another member leads.

    A request to a leader that is paused or cut off would otherwise wait for its whole timeout.
    """

    async def cancel_at_next_leader() -> None:
        while roster.raft.leader is None or roster.raft.leader.peer_id == leader.peer_id:
            await roster.leader_known.wait()
        tasks.cancel_scope.cancel()

    failure: TauraftError = Unavailable(f"the leader changed before {leader.peer_id} answered", outcome="unknown")
    async with trio.open_nursery() as tasks:
        tasks.start_soon(cancel_at_next_leader)
        try:
            return await ask()
        except TauraftError as error:  # the nursery would wrap it in an exception group
            failure = error
        finally:
            tasks.cancel_scope.cancel()
    raise failure


async def wait_or_raise(intake: Intake, is_done: Callable[[], bool], timeout_s: float, what: str) -> None:
    """Wait until ``is_done()`` is true, or raise ``Unavailable`` with the text ``what`` after the timeout."""
    if not await wait_until(intake, is_done, timeout_s):
        raise Unavailable(f"timed out after {timeout_s:g} s: {what}. The change may still take effect")


async def wait_until(intake: Intake, is_done: Callable[[], bool], timeout_s: float) -> bool:
    """Wait until ``is_done()`` is true, checking after each applied entry. Return False after the timeout."""
    with trio.move_on_after(timeout_s):
        while not is_done():
            applied = trio.Event()
            intake.after_next_entry(applied.set)
            await applied.wait()
    return is_done()


async def wait_for_timers(machine: Machine, intake: Intake, plugins: Iterable[str], timeout_s: float) -> None:
    """Wait until the overdue timers of ``plugins`` have fired, so that their rows show nothing overdue (SAFETY 123)."""
    data_ns = machine.state.data_ns
    behind = [name for name in plugins if machine.state.timers.has_overdue_data(name, data_ns)]

    def is_done() -> bool:
        behind[:] = [name for name in behind if machine.state.timers.has_overdue_data(name, data_ns)]
        return not behind

    if behind and not await wait_until(intake, is_done, max(0.0, timeout_s)):
        raise why_behind(behind[0])


async def poll_until(timing: Timing, is_done: Callable[[], bool], timeout_s: float) -> bool:
    """Wait like ``wait_until``, but poll, because the condition can become true without a new log entry."""
    with trio.move_on_after(timeout_s):
        while not is_done():
            await trio.sleep(timing.heartbeat_s / 4)
    return is_done()
