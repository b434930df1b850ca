"""Tests the commands that a restored cluster defers, and those that it does not. Covers: SAFETY 55."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from typing import Any

import pytest

from tauraft import errors
from tauraft.config import ClusterOptions
from tauraft.facade.delegate import Delegate
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies, session_ended, withdraws
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.holds import IssuesTokens
from tauraft.http.api.session_routes import open_session
from tauraft.protocol.delegation import WAIT_TIMED_OUT
from tauraft.protocol.system import (
    Deferred,
    EvictHistory,
    ProlongHoldOff,
    Retire,
    RunDeferred,
    SetQuota,
    ShortenHoldOff,
    Transaction,
)
from tauraft.server.replica.proposing.admission import Admission
from tauraft.server.state_machine import Item
from tauraft.server.state_machine.hold_off import MIN_DEFAULT_NS
from tauraft.server.state_machine.sessions.session_runner import MAX_WAITS_ENDED
from tauraft.types import Owner
from tauraft_plugins.barriers.gates import Gates
from tauraft_plugins.console.fsm import Console
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.groups.fsm import Groups
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.partitions.fsm import Partitions
from tauraft_plugins.queues.fsm import Queues
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_plugins.semaphores.fsm import Semaphores
from tauraft_primitives.barriers.messages import OpenGate, PassGate
from tauraft_primitives.console import messages as console
from tauraft_primitives.cron.messages import Declare, Pause, Policy, Register, Schedule, Serve, Trigger
from tauraft_primitives.elections.messages import Campaign
from tauraft_primitives.groups.messages import Join
from tauraft_primitives.kv.messages import Get, GrantLease, Put, PutIf
from tauraft_primitives.locks.messages import Acquire, AcquireAll, Info, Release, Renew
from tauraft_primitives.once.messages import Begin
from tauraft_primitives.partitions.messages import JoinWorkers
from tauraft_primitives.queues.messages import Enqueue, TakeItems
from tauraft_primitives.rwlocks.messages import AcquireRw
from tauraft_primitives.semaphores.messages import AcquirePermits
from tests.primitives.harness import SECOND_NS, Harness
from tests.server.state_machine.sessions.delegated_callers import Caller, code_of

pytestmark = pytest.mark.untimed

WHO = Owner(0, "peer", "host", 1, None)


@dataclass(frozen=True, slots=True)
class Sit(Command[None], fsm="acme.seats"):
    pass


@dataclass(frozen=True, slots=True)
class Reserve(Command[None], fsm="acme.seats", declares=True):
    pass


@dataclass(frozen=True, slots=True)
class Look(Command[int], fsm="acme.seats"):
    pass


class Seats(FSM, name="acme.seats", version=1):
    """A plugin that shows its holds only by releasing them when a session ends."""

    seats: Table[int, None]
    looks: Table[int, None]

    @applies(Sit)
    def sit(self, command: Sit, context: Context) -> None:
        self.seats[context.session or 0] = None

    @applies(Reserve)
    def reserve(self, command: Reserve, context: Context) -> None:
        self.seats[context.session or 0] = None

    @applies(Look)
    def look(self, command: Look, context: Context) -> int:
        self.looks[context.revision] = None
        return context.new_revision()

    @withdraws(Look)
    def forget(self, command: Look, ticket: Ticket[int], context: Context) -> None:
        del self.looks[ticket.revision]

    @session_ended
    def leave(self, session: int, context: Context) -> None:
        self.seats.pop(session, None)


@dataclass(frozen=True, slots=True)
class Book(Command[int], fsm="acme.rooms"):
    pass


class Rooms(IssuesTokens, FSM, name="acme.rooms", version=1):
    """A plugin that shows its holds only by their tokens."""

    tokens: Table[int, None]

    @applies(Book)
    def book(self, command: Book, context: Context) -> int:
        token = context.new_revision()
        self.tokens[token] = None
        return token

    def is_held(self, token: int) -> bool:
        return token in self.tokens


@dataclass(frozen=True, slots=True)
class Rent(Command[None], fsm="acme.desks"):
    pass


class Desks(FSM, name="acme.desks", version=1):
    """A plugin whose ``@session_ended`` handler fails, so that it is unknown what a session holds."""

    desks: Table[int, None]

    @applies(Rent)
    def rent(self, command: Rent, context: Context) -> None:
        self.desks[context.session or 0] = None

    @session_ended
    def leave(self, session: int, context: Context) -> None:
        raise KeyError(session)


@pytest.fixture
def replica() -> Harness:
    bundled = Locks, KeyValue, Queues, Elections, Groups, Once, Partitions, RwLocks, Semaphores, Cron, Gates
    replica = Harness(*bundled, Console, Seats, Rooms, Desks)
    replica.machine.hold_off.begin(20 * SECOND_NS)
    return replica


def timers(replica: Harness) -> list[str]:
    return [key for _, key in replica.machine.system.timer_places if not key.startswith("session/")]


HOLDS = [
    Acquire("lock"),
    Acquire("lock", ttl=1.0),
    AcquireAll(("a", "b")),
    AcquirePermits("pool", 3),
    AcquireRw("config", "write"),
    Campaign("leader"),
    Begin("work"),
    TakeItems("mail", wait=True),
    TakeItems("mail", wait=False),
    GrantLease(5.0),
    Join("workers", "a", b"", WHO, 1),
    JoinWorkers("shards", 4),
    PutIf("key", b"1", attach=0),
    Sit(),
    Reserve(),
    Book(),
    Rent(),
    Transaction((encode_message(Put("key", b"1")), encode_message(Sit()))),
]


@pytest.mark.slow
@pytest.mark.parametrize("command", HOLDS, ids=lambda command: command.tag)
def test_a_hold_is_granted_only_when_the_hold_off_ends(replica: Harness, command: Command[Any]) -> None:
    session = replica.open()
    session.run(Enqueue("mail", b"letter"))
    before = replica.machine.row_digests()
    reply = session.run(command)
    replica.advance(10)
    replica.restore()
    replica.advance(9.999)
    assert not reply.is_done
    assert {**replica.machine.row_digests(), "tauraft.system": 0} == {**before, "tauraft.system": 0}
    replica.advance(0.001)
    assert reply.value != ()


def test_a_waiting_worker_gets_no_item_that_arrives_during_the_hold_off(replica: Harness) -> None:
    reply = replica.open().run(TakeItems("mail", wait=True))
    assert replica.open().run(Enqueue("mail", b"letter")).is_done
    assert not reply.is_done
    replica.advance(20)
    assert len(reply.value) == 1


def test_a_prolonged_hold_off_defers_a_waiting_command_again_and_is_never_shortened(replica: Harness) -> None:
    reply = replica.open().run(Acquire("lock"))
    replica.advance(15)
    replica.system(ProlongHoldOff(10 * SECOND_NS))
    replica.system(ProlongHoldOff(SECOND_NS))
    replica.advance(9.999)
    assert not reply.is_done
    replica.advance(0.001)
    assert reply.value


@pytest.mark.parametrize("seconds", [0, 3])
def test_a_shortened_hold_off_runs_the_deferred_commands_early_and_in_order(replica: Harness, seconds: int) -> None:
    later, earlier = replica.open(), replica.open()
    replies = [session.run(Acquire("lock")) for session in (earlier, later)]
    replica.system(ShortenHoldOff(seconds * SECOND_NS))
    replica.system(ShortenHoldOff(10 * SECOND_NS))
    if seconds:
        replica.advance(seconds - 0.001)
        assert not replies[0].is_done
    replica.advance(0.001)
    assert [reply.is_done for reply in replies] == [True, False]


def test_a_hold_off_in_a_running_cluster_delays_only_new_holds(replica: Harness) -> None:
    replica.advance(20)
    holder, waiter, producer = (replica.open() for _ in range(3))
    token = holder.run(Acquire("lock", ttl=5.0)).value.token
    assert holder.run(Acquire("other")).is_done and holder.run(PutIf("attached", b"1", attach=0)).is_done
    waiting = [waiter.run(Acquire("lock")), waiter.run(TakeItems("mail", wait=True))]
    replica.system(ProlongHoldOff(10 * SECOND_NS))
    assert not holder.run(Acquire("new")).is_done and not producer.run(PutIf("new", b"1", attach=0)).is_done
    assert holder.run(Renew("lock", token)).is_done
    assert holder.run(Transaction((encode_message(Put("key", b"1")),))).is_done
    assert holder.run(Release("lock", token)).is_done and producer.run(Enqueue("mail", b"letter")).is_done
    assert all(reply.is_done for reply in waiting)


@dataclass(frozen=True, slots=True)
class LineUp(Command[None], fsm="acme.line"):
    pass


class ShowsTokens(IssuesTokens):
    def is_held(self, token: int) -> bool:
        return False


class ReleasesAtTheEnd:
    @session_ended
    def leave(self, session: int, context: Context) -> None:
        pass


@pytest.mark.parametrize("sign_of_holds", [ShowsTokens, ReleasesAtTheEnd])
def test_a_plugin_with_either_sign_of_holds_gets_no_waiter_during_the_hold_off(sign_of_holds: Any) -> None:
    class Line(sign_of_holds, FSM, name="acme.line", version=1):
        waiting: Table[int, Ticket[None]]

        @applies(LineUp)
        def line_up(self, command: LineUp, context: Context) -> Ticket[None]:
            ticket = context.wait(LineUp)
            self.waiting[ticket.revision] = ticket
            return ticket

        @withdraws(LineUp)
        def give_up(self, command: LineUp, ticket: Ticket[None], context: Context) -> None:
            del self.waiting[ticket.revision]

    replica = Harness(Line)
    replica.machine.hold_off.begin(SECOND_NS)
    replica.open().run(LineUp())
    assert not replica.fsm(Line).waiting
    replica.advance(1)
    assert replica.fsm(Line).waiting


def test_commands_that_take_no_hold_run_at_once(replica: Harness) -> None:
    session = replica.open()
    passing = replica.open().run(PassGate("gate"))
    for command in (Put("key", b"1"), Register(("job",), WHO), OpenGate("gate"), Look()):
        _ = session.run(command).value
    assert passing.is_done and replica.query(Get("key")) is not None


def test_a_process_that_runs_cron_jobs_can_manage_them_but_gets_no_run(replica: Harness) -> None:
    session = replica.open()
    declare = Declare("job", Schedule("@every 1h", every_us=3_600_000_000), Policy(run_on="any"))
    for command in (declare, Register(("job",), WHO), Pause("job", True), Pause("job", False), Trigger("job")):
        _ = session.run(command).value
    run = session.run(Serve())
    replica.advance(19)
    assert not run.is_done
    replica.advance(1)
    assert run.value.job == "job"


def test_the_console_registers_its_address_at_once(replica: Harness) -> None:
    assert replica.open().run(console.Serve("host", "127.0.0.1:8080")).value is None


def test_a_caller_without_a_session_gets_no_token(replica: Harness) -> None:
    gateway = replica.open()
    assert Caller().run(gateway, Put("key", b"1")).value
    assert code_of(Caller().run(gateway, Book())) == "needs-session"
    assert not replica.fsm(Rooms).tokens
    replica.advance(20)
    assert Caller().run(gateway, Book()).value


def test_a_deferred_command_is_checked_against_the_quota_when_it_runs(replica: Harness) -> None:
    reply = replica.open().run(PutIf("key", bytes(100_000), attach=0))
    replica.system(SetQuota(replica.machine.tables.size_bytes() + 10_000, False))
    replica.advance(20)
    with pytest.raises(errors.QuotaExceeded):
        _ = reply.value


@pytest.mark.parametrize(
    "command", [Deferred(b""), RunDeferred(1, 1), EvictHistory("a", 0, 0)], ids=lambda one: one.tag
)
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_client_cannot_send_a_command_that_would_stop_older_members(command: Command[Any], is_nested: bool) -> None:
    replica = Harness(level=3)
    payload = encode_message(Transaction((encode_message(command),)) if is_nested else command)
    with pytest.raises(errors.InvalidCommand, match="level 4"):
        Admission(replica.machine, None).admit(Item(replica.open().id, 1, 0, 0, payload, None))


def test_a_command_that_ran_at_once_is_withdrawn_with_its_own_ticket(replica: Harness) -> None:
    session = replica.open()
    session.withdraw(session.run(Look()))
    assert not replica.fsm(Seats).looks


def test_deferred_commands_queue_in_order_and_keep_their_timeouts(replica: Harness) -> None:
    sessions = [replica.open() for _ in range(3)]
    first, second, third = [
        one.run(Acquire("lock"), wait_s=wait_s) for one, wait_s in zip(sessions, (25, 25, 0), strict=True)
    ]
    replica.advance(24)
    assert first.is_done and not second.is_done
    replica.advance(1)
    assert second.is_withdrawn
    sessions[0].run(Release("lock", first.value.token))
    assert third.value.token > first.value.token and not timers(replica)


@pytest.mark.parametrize("how", ["timeout", "cancellation", "end of the session"])
def test_a_deferred_command_that_was_given_up_never_runs(replica: Harness, how: str) -> None:
    session = replica.open()
    reply = session.run(Acquire("lock"), wait_s=5)
    {"timeout": lambda: replica.advance(5), "cancellation": lambda: session.withdraw(reply)}.get(how, session.end)()
    assert timers(replica) == ["hold-off"]
    replica.advance(30)
    assert replica.query(Info("lock")).holder is None


def test_a_deferred_command_that_its_client_has_acknowledged_never_runs(replica: Harness) -> None:
    session = replica.open()
    reply = session.run(Sit(), wait_s=100)
    session.learn()
    replica.advance(20)
    assert reply.is_withdrawn
    assert not replica.fsm(Seats).seats and not timers(replica)


def test_a_deferred_command_of_a_session_that_is_ending_in_batches_never_runs(replica: Harness) -> None:
    session = replica.open()
    for _ in range(MAX_WAITS_ENDED + 1):
        session.run(Transaction((encode_message(Sit()), encode_message(Put("key", b"")))))
    replica.advance(19.999)
    session.end()
    replica.advance(1)
    assert replica.query(Get("key")) is None


def test_a_grant_that_its_caller_cancels_after_the_hold_off_is_released(replica: Harness) -> None:
    session = replica.open()
    reply = session.run(Acquire("lock"))
    replica.advance(20)
    session.withdraw(reply)
    assert replica.query(Info("lock")).holder is None


def test_a_deferred_command_of_a_retired_plugin_fails(replica: Harness) -> None:
    reply = replica.open().run(Sit(), wait_s=100)
    replica.system(Retire("acme.seats"))
    replica.advance(20)
    assert not timers(replica), "the timeout must not withdraw the answer later"
    with pytest.raises(errors.InvalidCommand):
        _ = reply.value


def test_a_detached_session_waits_too_and_its_retries_share_the_grant(replica: Harness) -> None:
    gateway, other = replica.open(), replica.open()
    caller = Caller.open(gateway)
    assert code_of(caller.run(gateway, Acquire("lock"))) == WAIT_TIMED_OUT
    replies = [caller.run(one, Acquire("lock"), "id", wait_s=60) for one in (gateway, other)]
    replica.advance(19)
    replica.restore()
    assert not any(reply.is_done for reply in replies)
    replica.advance(1)
    assert replies[0].value == replies[1].value and not timers(replica)


def test_the_default_hold_off_covers_the_longest_ttl_and_an_earlier_hold_off(replica: Harness) -> None:
    assert replica.machine.hold_off.needed_ns() == 20 * SECOND_NS
    replica.advance(10)
    assert replica.machine.hold_off.needed_ns() == MIN_DEFAULT_NS
    Caller.open(replica.open(ttl_s=40), ttl_s=90)
    assert replica.machine.hold_off.needed_ns() == 90 * SECOND_NS
    replica.advance(30)
    needed_ns = replica.machine.hold_off.needed_ns()
    assert needed_ns == 90 * SECOND_NS, "a session may have been renewed after the backup, so its whole TTL counts"


def test_a_write_during_the_hold_off_is_in_the_next_snapshot(replica: Harness) -> None:
    replica.open().run(Put("key", b""))
    replica.restore()
    assert replica.query(Get("key")) is not None


def test_a_hold_off_of_zero_replaces_the_earlier_one(replica: Harness) -> None:
    replica.machine.hold_off.begin(0)
    assert replica.open().run(Acquire("lock")).value.token


def test_the_default_hold_off_covers_every_default_ttl() -> None:
    detached = [
        inspect.signature(one).parameters["ttl"].default for one in (open_session.function, Delegate.open_session)
    ]
    assert (
        max(inspect.signature(ClusterOptions).parameters["session_ttl"].default, *detached) * SECOND_NS
        <= MIN_DEFAULT_NS
    )
