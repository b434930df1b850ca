"""Tests that a detached session keeps its place in line from one poll to the next (SAFETY 69 and 70)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies, withdraws
from tauraft.protocol.delegation import WAIT_TIMED_OUT
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.sessions.places import MAX_PLACES
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.queues.fsm import Queues
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_plugins.semaphores.fsm import Semaphores
from tauraft_primitives.elections.messages import Campaign
from tauraft_primitives.locks.messages import Acquire, AcquireAll, Info
from tauraft_primitives.queues.messages import Enqueue, TakeItems
from tauraft_primitives.rwlocks.messages import AcquireRw
from tauraft_primitives.semaphores.messages import AcquirePermits
from tests.primitives.harness import SECOND_NS, Harness, Reply, SessionOf
from tests.server.state_machine.sessions.delegated_callers import Caller, code_of

LOCK = Acquire("lock")


@dataclass(frozen=True, slots=True)
class Stand(Command[None], fsm="test.lines"):
    line: str | None


@dataclass(frozen=True, slots=True)
class StopWaiting(Command[None], fsm="test.lines"):
    pass


class Lines(FSM, name="test.lines", version=1):
    """Lets callers wait for ever. After ``StopWaiting``, it answers the next caller without using its ticket."""

    waiting: Table[int, Ticket[None]]
    flags: Table[str, bool]

    @applies(StopWaiting)
    def stop_waiting(self, command: StopWaiting, context: Context) -> None:
        self.flags["answers"] = True

    @applies(Stand)
    def stand(self, command: Stand, context: Context) -> Ticket[None] | None:
        ticket = context.wait(Stand, line=command.line)
        if self.flags.pop("answers", False):
            return None
        self.waiting[ticket.revision] = ticket
        return ticket

    @withdraws(Stand)
    def leave(self, command: Stand, ticket: Ticket[None], context: Context) -> None:
        assert self.waiting.pop(ticket.revision) == ticket


class Scene:
    """A holder has taken ``command``'s resource. An HTTP caller has begun a poll of 10 s, and a rival waits behind it."""

    def __init__(self, command: Command[Any] = LOCK, level: int = levels.NEWEST) -> None:
        self.replica = Harness(Locks, Elections, Queues, Semaphores, RwLocks, Lines, level=level)
        self.gateway, self.other_gateway, self.holder, self.rival = (self.replica.open() for _ in range(4))
        self.caller, self.command = Caller.open(self.gateway), command
        self.held = self.holder.run(command)
        self.first = self.poll(self.gateway)
        self.rivals_wait = self.rival.run(command)

    def poll(self, gateway: SessionOf | None = None, wait_s: int = 10) -> Reply[Any]:
        return self.caller.run(gateway or self.other_gateway, self.command, wait_s=wait_s)

    def line(self) -> list[str]:
        names = {self.caller.session: "caller", self.rival.id: "rival"}
        return [names.get(owner.session, "other") for owner in self.replica.query(Info("lock")).waiters]

    def revisions(self) -> list[int]:
        """Return the revisions of the caller's open tickets."""
        session = self.replica.machine.sessions.get(self.caller.session)
        assert session is not None
        return [ticket.revision for ticket in session.tickets.values()]


@pytest.mark.parametrize(
    "command",
    [LOCK, AcquireAll(("x", "y")), Campaign("e", b""), AcquirePermits("s", 1), AcquireRw("rw", "write")],
    ids=lambda command: command.tag,
)
def test_a_caller_that_polls_is_served_before_a_later_waiter(command: Command[Any]) -> None:
    scene = Scene(command)
    poll = scene.first
    for _ in range(5):
        scene.replica.restore()
        scene.replica.advance(11)
        assert code_of(poll) == WAIT_TIMED_OUT
        scene.replica.restore()
        poll = scene.poll()
    scene.holder.end()
    assert not scene.rivals_wait.is_done
    scene.caller.close(scene.gateway)
    assert scene.held.value.token < poll.value.token < scene.rivals_wait.value.token


def test_a_consumer_that_polls_gets_an_item_before_a_later_consumer() -> None:
    scene = Scene(TakeItems("jobs", 30.0, 1, None, wait=True))
    scene.holder.end()
    scene.replica.advance(11)
    poll = scene.poll()
    scene.gateway.run(Enqueue("jobs", b"item"))
    assert [claim.body for claim in poll.value] == [b"item"]


@pytest.mark.parametrize("has_died", [False, True])
def test_a_queue_position_survives_a_disconnect_and_the_end_of_the_gateway(has_died: bool) -> None:
    scene = Scene()
    scene.gateway.end() if has_died else scene.gateway.withdraw(scene.first)
    assert scene.line() == ["rival"]
    scene.poll()
    assert scene.line() == ["caller", "rival"]


def test_a_queue_position_outlasts_a_long_poll_that_overtook_the_disconnect() -> None:
    scene = Scene()
    scene.poll(wait_s=300)
    scene.gateway.withdraw(scene.first)
    scene.replica.advance(301)
    scene.poll()
    assert scene.line() == ["caller", "rival"]


def test_a_caller_whose_grant_was_undone_returns_to_the_front() -> None:
    scene = Scene()
    scene.replica.open().run(LOCK)
    scene.holder.end()
    scene.replica.restore()
    scene.gateway.withdraw(scene.first)
    assert scene.rivals_wait.is_done
    scene.poll()
    assert scene.line() == ["caller", "other"]


def test_a_lock_that_is_freed_between_two_polls_goes_to_the_next_waiter() -> None:
    scene = Scene()
    scene.replica.open().run(LOCK)
    scene.replica.advance(11)
    scene.holder.end()
    assert scene.rivals_wait.is_done
    assert not scene.poll().is_done
    assert scene.line() == ["caller", "other"]


def test_a_saved_queue_position_is_used_by_one_request_only() -> None:
    scene = Scene()
    scene.replica.advance(11)
    scene.poll()
    scene.poll()
    assert scene.line() == ["caller", "rival", "caller"]


def test_a_grant_consumes_the_saved_queue_position() -> None:
    scene = Scene()
    scene.replica.advance(11)
    poll = scene.poll()
    scene.holder.end()
    assert poll.value.token
    scene.caller.run(scene.gateway, Acquire("lock", party=1), wait_s=10)
    assert scene.line() == ["rival", "caller"]


def test_an_immediate_answer_consumes_the_saved_queue_position() -> None:
    scene = Scene(Stand("a"))
    scene.replica.advance(11)
    scene.holder.run(StopWaiting())
    assert scene.poll().value is None
    scene.poll()
    assert scene.revisions() == [scene.replica.machine.state.revision]


def test_a_poll_that_a_hold_off_defers_gets_the_saved_queue_position_when_it_runs() -> None:
    scene = Scene()
    scene.replica.advance(11)
    scene.replica.machine.hold_off.begin(SECOND_NS)
    scene.poll()
    assert scene.line() == ["rival"]
    scene.replica.advance(1)
    assert scene.line() == ["caller", "rival"]


@pytest.mark.parametrize(("absent_s", "line"), [(29, ["caller", "rival"]), (31, ["rival", "caller"])])
def test_a_saved_queue_position_expires_after_thirty_seconds(absent_s: int, line: list[str]) -> None:
    scene = Scene()
    scene.gateway.withdraw(scene.first)
    scene.replica.advance(absent_s)
    scene.poll()
    assert scene.line() == line


@pytest.mark.parametrize(("others", "line"), [(MAX_PLACES - 1, ["caller", "rival"]), (MAX_PLACES, ["rival", "caller"])])
def test_a_session_keeps_only_its_latest_queue_positions(others: int, line: list[str]) -> None:
    scene = Scene()
    scene.gateway.withdraw(scene.first)
    for number in range(others):
        scene.gateway.withdraw(scene.caller.run(scene.gateway, Stand(str(number)), wait_s=10))
    scene.poll()
    assert scene.line() == line


def test_a_non_blocking_request_preserves_a_queue_position_but_creates_none() -> None:
    scene = Scene()
    scene.replica.advance(11)
    scene.poll(wait_s=0)
    scene.poll()
    scene.poll(wait_s=0)
    scene.replica.open().run(LOCK)
    scene.poll()
    assert scene.line() == ["caller", "rival", "other", "caller"]


def test_a_queue_position_is_scoped_to_one_session_and_one_queue() -> None:
    scene = Scene(Stand("a"))
    scene.replica.advance(11)
    now = scene.replica.machine.state.revision
    scene.caller.run(scene.gateway, Stand("b"), wait_s=10)
    assert scene.revisions() == [now + 1]
    scene.caller = Caller.open(scene.gateway, b"t" * 32)
    scene.poll()
    assert scene.revisions() == [scene.replica.machine.state.revision]


@pytest.mark.parametrize(
    ("line", "level", "is_kept"), [("a", 4, True), (None, 4, False), ("a", levels.KEEPS_PLACES - 1, False)]
)
def test_a_ticket_repeats_a_revision_only_if_the_plugin_asks_for_it_at_level_4(
    line: str | None, level: int, is_kept: bool
) -> None:
    scene = Scene(Stand(line), level)
    first = scene.revisions()
    scene.replica.advance(11)
    scene.poll()
    assert (scene.revisions() == first) is is_kept


def test_a_resumed_wait_is_withdrawn_from_the_plugin() -> None:
    scene = Scene()
    scene.replica.advance(11)
    scene.poll()
    scene.caller.close(scene.gateway)
    assert scene.line() == ["rival"]


def test_a_reader_that_returns_ahead_of_a_writer_joins_the_other_readers() -> None:
    scene = Scene(AcquireRw("rw", "write"))
    scene.rival.end()
    scene.replica.advance(11)
    scene.holder.end()
    scene.replica.open().run(AcquireRw("rw", "read"))
    scene.replica.open().run(AcquireRw("rw", "write"))
    assert scene.caller.run(scene.gateway, AcquireRw("rw", "read"), wait_s=10).value.token


@pytest.mark.parametrize(("absent_s", "priority"), [(11, 0), (100, 1)])
def test_a_request_that_goes_to_the_front_gets_a_lock_that_is_only_reserved(absent_s: int, priority: int) -> None:
    scene = Scene()
    scene.rival.end()
    scene.replica.open().run(Acquire("busy"))
    scene.replica.open().run(AcquireAll(("lock", "busy")))
    scene.replica.advance(absent_s)
    scene.holder.end()
    assert scene.caller.run(scene.gateway, Acquire("lock", priority=priority), wait_s=10).value.token


def test_a_polling_caller_does_not_hide_a_long_wait_from_the_metrics() -> None:
    scene = Scene()
    scene.replica.advance(11)
    scene.poll()
    machine = scene.replica.machine
    samples = {sample.name: sample.value for sample in machine.runner.measurements(machine.state.now_ns + SECOND_NS)}
    assert samples["tauraft_lock_wait_seconds"] >= 11
