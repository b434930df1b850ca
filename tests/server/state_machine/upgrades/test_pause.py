"""Nothing changes a plugin while it is migrated, and nothing that was meant for it is lost (SAFETY 64)."""

from dataclasses import dataclass
from datetime import timedelta

import pytest

from tauraft.errors import PluginSuspended, Refused, TauraftError
from tauraft.fsm import FSM, Command, Table, applies, migrates, session_ended
from tauraft.fsm.holds import PORTION, IssuesTokens, portion
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.protocol import TRY_NS
from tauraft.protocol.delegation import RunFor
from tauraft.protocol.system import Transaction
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.batch import Item
from tauraft.server.state_machine.upgrades.activation import CATCH_UP_STEPS
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import Acquire, Release
from tests.primitives.harness import Reply
from tests.server.state_machine.upgrades.desks import (
    NAME,
    PORTION_S,
    Count,
    First,
    Forget,
    Note,
    Second,
    Take,
    Write,
    activate,
    finish,
    started,
    use_small_portions,
)

OTHER = "test.other"


@pytest.fixture(autouse=True)
def _small_portions(monkeypatch):
    use_small_portions(monkeypatch)


@dataclass(frozen=True)
class Relay(Command[int], fsm=OTHER):
    """Counts its calls, and writes a note if ``key`` is set. It hides any error of the nested command."""

    key: int | None = None
    after_s: float = 0


@dataclass(frozen=True)
class Fenced(Command[bool], fsm=OTHER):
    token: int


class Other(FSM, name=OTHER):
    calls: Table[None, int]

    @applies(Relay)
    def relay(self, command, context):
        if command.after_s:
            context.schedule("relay", timedelta(seconds=command.after_s), Relay(command.key))
            return 0
        self.calls[None] = self.calls.get(None, 0) + 1
        try:
            return 0 if command.key is None else context.run(Write(command.key, "other/relayed"))
        except TauraftError:
            return -1

    @applies(Fenced)
    def fenced(self, command, context):
        return context.is_held(command.token)


@pytest.fixture
def replica():
    return started(Second, Other)


def test_commands_that_need_the_plugin_wait_and_run_once_in_the_new_version(replica):
    client = replica.open()
    client.run(Relay(3, after_s=0.001))
    activate(replica, Second)
    transaction = Transaction(tuple(map(replica.registry.encode, (Relay(), Write(1, "b/c")))))
    waiting = [client.run(command) for command in (Write(0, "a/b"), transaction, Relay(2))]
    assert client.run(Relay()).value == 0
    replica.advance(0.002)
    assert not any(reply.is_done for reply in waiting)
    replica.restore()
    finish(replica)
    assert (waiting[0].value, waiting[2].value, replica.fsm(Other).calls[None]) == (2, 2, 4)
    notes = [replica.fsm(Second).notes[key] for key in "0123"]
    assert notes == [Note("a", "b"), Note("b", "c"), Note("other", "relayed"), Note("other", "relayed")]


def test_a_command_whose_caller_gives_up_never_runs(replica):
    activate(replica, Second)
    patient, impatient, ending = replica.open(), replica.open(), replica.open()
    replies = [patient.run(Write(0, "x/y")), impatient.run(Write(1, "x/y"), wait_s=0.001)]
    ending.run(Write(2, "x/y"))
    patient.withdraw(replies[0])
    ending.end()
    finish(replica)
    assert all(reply.is_withdrawn for reply in replies)
    assert "x" not in replica.fsm(Second).by_author


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_non_blocking_acquire_is_decided_after_the_migration(replica, is_taken):
    if is_taken:
        replica.open().run(Take())
    activate(replica, Second)
    client, reply = replica.open(), Reply(Take(), 1)
    replica.expect(client.id, reply)
    replica.commit([Item(client.id, 1, 0, TRY_NS, replica.registry.encode(Take()), None)])
    assert not reply.is_done
    finish(replica)
    assert (reply.is_done, reply.is_withdrawn, len(replica.fsm(Second).line)) == (True, is_taken, 1)


@pytest.mark.parametrize("level", [levels.MIGRATES, levels.POSTPONES_IN_ORDER])
@pytest.mark.parametrize("is_late", [False, True])
def test_a_timer_runs_before_later_commands_and_below_level_5_also_before_earlier_ones(level, is_late):
    replica = started(Second, Other, level=level)
    client = replica.open()
    client.run(Forget(5, after_s=0.002))
    activate(replica, Second)
    if is_late:
        replica.advance(0.003)
    reply = client.run(Forget(5))
    replica.advance(0.003)
    replica.restore()
    finish(replica)
    if is_late or level < levels.POSTPONES_IN_ORDER:
        with pytest.raises(Refused, match="no such note"):
            _ = reply.value
    else:
        assert reply.value is None


def test_postponed_acquires_are_granted_in_order_and_otherwise_keep_waiting(replica):
    activate(replica, Second)
    alice, bob = replica.open(), replica.open()
    first, second = alice.run(Take()), bob.run(Take())
    finish(replica)
    assert first.value and not second.is_done
    alice.end()
    assert second.value


def test_a_postponed_release_answers_the_next_waiter_without_a_further_command():
    replica = started(Second, Locks)
    holder = replica.open()
    token, waiting = holder.run(Acquire("x")).value.token, replica.open().run(Acquire("x"))
    activate(replica, Second)
    holder.run(Transaction(tuple(map(replica.registry.encode, (Release("x", token), Write(0, "a/b"))))))
    assert not waiting.is_done
    finish(replica)
    assert waiting.value.token > token


def test_sessions_end_on_time_and_the_plugin_learns_of_it_afterwards(replica):
    holder, leaver, waiter = replica.open(), replica.open(), replica.open()
    token, leaving, waiting = holder.run(Take()).value, leaver.run(Take()), waiter.run(Take())
    holder.learn()
    activate(replica, Second)
    assert waiter.run(Fenced(token)).value
    assert replica.query(Count()) == 200
    leaver.withdraw(leaving)
    holder.end()
    assert (leaving.is_withdrawn, replica.machine.sessions.get(holder.id), waiting.is_done) == (True, None, False)
    assert len(replica.fsm(First).line) == 3
    fenced = waiter.run(Fenced(token))
    with pytest.raises(PluginSuspended):
        replica.query(Count())
    finish(replica)
    assert (waiting.value > token, fenced.value) == (True, False)
    assert len(replica.fsm(Second).line) == 1


def test_queries_wait_only_for_an_ended_session_that_holds_something(replica):
    holder, bystander = replica.open(), replica.open()
    holder.run(Take())
    holder.learn()
    activate(replica, Second)
    bystander.end()
    replica.restore()
    assert replica.query(Count()) == 200
    holder.end()
    with pytest.raises(PluginSuspended):
        replica.query(Count())
    assert len(replica.fsm(First).line) == 1


def test_the_backlog_shrinks_in_batches_although_callers_keep_arriving(replica):
    client = replica.open()
    activate(replica, Second)
    for key in range(4 * CATCH_UP_STEPS):
        client.run(Write(key, "a/b"))
    left = []
    while replica.machine.state.paused:
        left.append(replica.machine.system.migrations[NAME].postponed)
        busy = replica.open()
        for key in range(CATCH_UP_STEPS + 5 if left[-1] else 0):
            busy.run(Write(key, "c/d"))
        replica.advance(PORTION_S)
        assert len(left) < 20
    assert [count for count in left if count] == [3 * CATCH_UP_STEPS, 2 * CATCH_UP_STEPS, CATCH_UP_STEPS]


def test_a_postponed_command_still_observes_the_hold_off(replica):
    replica.machine.hold_off.begin(10 * SECOND_NS)
    early = replica.open().run(Take())
    activate(replica, Second)
    late = replica.open().run(Take())
    finish(replica)
    assert not early.is_done
    assert not replica.fsm(Second).line
    replica.advance(10)
    assert (early.is_done, late.is_done, len(replica.fsm(Second).line)) == (True, False, 2)


def test_a_hold_off_that_ends_during_the_migration_leaves_its_commands_waiting(replica):
    replica.machine.hold_off.begin(1_000_000)
    early = replica.open().run(Take())
    activate(replica, Second)
    replica.advance(0.002)
    assert not early.is_done
    finish(replica)
    assert early.value


def test_a_request_without_a_session_is_refused_and_its_retry_runs(replica):
    gateway = replica.open()
    request = RunFor(
        peer_id="caller",
        rank=Rank.CLIENT,
        session=0,
        secret=b"",
        wait_ns=0,
        request_id="r" * 16,
        commands=(replica.registry.encode(Write(0, "a/b")),),
    )
    activate(replica, Second)
    with pytest.raises(PluginSuspended, match="is being upgraded"):
        _ = gateway.run(request).value
    finish(replica)
    gateway.run(request)
    assert replica.fsm(Second).notes["0"] == Note("a", "b")


@dataclass(frozen=True)
class Adopt(Command[None], fsm="test.aaa"):
    token: int


@dataclass(frozen=True)
class Vouched(Command[bool], fsm="test.aaa"):
    token: int


class Wrapper(IssuesTokens, FSM, name="test.aaa"):
    """Builds on the desk, and reports the desk's token as held too."""

    tokens: Table[int, None]
    writes: Table[None, int]

    @applies(Adopt)
    def adopt(self, command, context):
        self.tokens[command.token] = None

    @applies(Vouched)
    def fenced(self, command, context):
        self.writes[None] = self.writes.get(None, 0) + 1
        return context.is_held(command.token)

    def is_held(self, token):
        return token in self.tokens


def test_a_fenced_command_does_the_same_on_a_replica_that_loaded_a_snapshot():
    def run(loads):
        replica = started(Second, Wrapper)
        holder, other = replica.open(), replica.open()
        token = holder.run(Take()).value
        holder.run(Adopt(token))
        if loads:
            replica.restore()
        activate(replica, Second)
        other.end()
        is_done = holder.run(Vouched(token)).is_done
        finish(replica)
        return is_done, replica.machine.state.revision

    assert run(False) == run(True)


class Endless(First, version=2):
    @migrates(First, "notes")
    def same(self, key, text, context):
        return key, text

    @session_ended
    def forget_session(self, session, context):
        return True  # a bug, or a handler from before this value had a meaning


def test_a_session_ended_handler_that_always_returns_true_does_not_pause_its_plugin_for_ever(monkeypatch):
    monkeypatch.setattr("tauraft.server.state_machine.notifications.MAX_PORTIONS", 20)
    replica = started(Endless)
    leaver, client = replica.open(), replica.open()
    activate(replica, Endless)
    leaver.end()
    reply = client.run(Write(1, "x"))
    replica.advance(5)
    assert reply.is_done


@dataclass(frozen=True)
class Lease(Command[int], fsm="test.leases"):
    pass


@dataclass(frozen=True)
class Expire(Command[None], fsm="test.leases", by_timer=True):
    pass


@dataclass(frozen=True)
class Check(Command[bool], fsm="test.leases"):
    token: int


class Leases(IssuesTokens, FSM, name="test.leases"):
    """Grants a lease of 1 ms, and writes a note when it expires."""

    held: Table[None, int]

    @applies(Lease)
    def lease(self, command, context):
        self.held[None] = context.new_revision()
        context.schedule("expire", timedelta(milliseconds=1), Expire())
        return self.held[None]

    @applies(Expire)
    def expire(self, command, context):
        del self.held[None]
        context.run(Write(0, "audit/expired"))

    @applies(Check)
    def check(self, command, context):
        return context.is_held(command.token)

    def is_held(self, token):
        return self.held.get(None) == token


def test_an_expired_token_of_another_plugin_is_not_accepted_while_its_timer_is_postponed():
    replica = started(Second, Leases)
    client = replica.open()
    token = client.run(Lease()).value
    activate(replica, Second)
    replica.advance(0.008)
    assert replica.machine.state.paused
    checked = client.run(Check(token))
    finish(replica)
    assert checked.value is False


@pytest.mark.parametrize("level", [4, 5])
def test_an_expired_token_is_not_accepted_while_its_timer_waits_behind_a_backlog(level):
    replica = started(Second, Leases, level=level)
    client = replica.open()
    token = client.run(Lease()).value
    activate(replica, Second)
    for _ in range(2 * CATCH_UP_STEPS):
        client.run(Write(0, "a/b"))
    checks = []
    for _ in range(30):
        replica.advance(PORTION_S)
        checks.append(client.run(Check(token)))
    assert not any(check.value for check in checks)


@dataclass(frozen=True)
class Book(Command[None], fsm="test.booked_seats"):
    count: int


class BookedSeats(FSM, name="test.booked_seats"):
    held: Table[tuple[int, int], int]

    @applies(Book)
    def book(self, command, context):
        for seat in range(command.count):
            self.held[context.session, seat] = 0

    @session_ended
    def free(self, session, context):
        batch, has_more = portion(self.held.under(session), context)
        for key, _ in batch:
            del self.held[key]
        return has_more


class BookedSeats2(BookedSeats, name="test.booked_seats", version=2):
    @migrates(BookedSeats, "held")
    def convert(self, key, row, context):
        return key, row + 1


def test_a_session_that_ends_during_a_migration_gives_back_every_portion():
    replica = started(BookedSeats, BookedSeats2, rows=0)
    session = replica.open()
    session.run(Book(6 * PORTION))
    activate(replica, BookedSeats2)
    session.end()
    assert replica.machine.state.paused
    finish(replica)
    replica.advance(60)
    assert len(replica.fsm(BookedSeats2).held) == 0, "nothing may belong to an ended session after its cleanup"
