"""Tests a client session against the command service and an in-memory replica.

The clock is mocked, and the connection can be broken at any message.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import sha256
from random import Random
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from tauraft import errors
from tauraft.client.acknowledging import ACKNOWLEDGE_EVERY
from tauraft.client.links.connector import Connector
from tauraft.client.session import Session, State
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.limits import MAX_PENDING, MAX_UNANSWERED_BYTES
from tauraft.protocol import (
    Alive,
    Ask,
    Attach,
    Attached,
    Close,
    Gone,
    Hello,
    KeepAlive,
    LeaderIs,
    Open,
    Opened,
    Response,
    Submit,
    ToClient,
    ToReplica,
)
from tauraft.server.service.fair_limit import FairLimit
from tauraft.server.state_machine.batch import Item
from tests.async_tests import run_on_virtual_clock
from tests.server.service.connected_session import Result, World, attached, world
from tests.server.service.memory_replica import Add, Count, Give, S, Take, clock


def test_each_command_takes_effect_once_whichever_message_is_lost() -> None:
    passed = 0

    async def story(break_at: int | None) -> None:
        nonlocal passed
        async with world(break_at) as here:
            assert [await here.do(Add("a")) for _ in range(3)] == [1, 2, 3]
            first = await here.do(Take("lock"))
            waiter = here.begin(Take("lock"))
            assert await here.do(Give("lock")) is True
            second = await waiter.value()
            here.session.taken(waiter.submission)
            assert second > first
            assert here.replica.counts == {"a": 3}
            here.session.close(lambda: None)
            await trio.sleep(5)
            assert here.session.state is State.CLOSED
            assert not here.replica.sessions and not here.replica.held
            passed = here.dialer.passed

    run_on_virtual_clock(lambda: story(None))
    assert passed > 15
    for break_at in range(passed):
        run_on_virtual_clock(lambda break_at=break_at: story(break_at))  # type: ignore[misc]


@pytest.mark.virtual_clock
async def test_a_replica_that_is_behind_attaches_only_once_it_has_applied_what_the_client_saw() -> None:
    async with world() as here:
        await attached(here)
        heard: list[ToClient] = []

        class Elsewhere:
            def received(self, message: ToClient) -> None:
                heard.append(message)

            def link_closed(self, reason: str) -> None: ...

        seen = here.replica.committed = here.replica.applied_index + 2
        here.service.connect_local(Elsewhere()).send(Attach(here.session.id, here.session._secret, seen))
        await trio.sleep(0.5)
        assert heard == [], "an older state would run again what was answered already"
        await here.do(Add("a"))
        await here.do(Add("a"))
        await trio.sleep(0.5)
        assert heard == [Attached(here.session.id, here.replica.applied_index)]


def ask(here: World, consistency: str) -> Result:
    result = Result()
    here.session.ask(encode_message(Count("a")), consistency=consistency, timeout_ns=30 * S, done=result.done)
    return result


@pytest.mark.virtual_clock
async def test_a_stale_read_shows_at_least_what_its_client_has_seen_elsewhere() -> None:
    async with world() as here:
        assert await here.do(Add("a")) == 1
        assert await ask(here, "stale").value() == 1
        # Simulate a move to a replica that lags behind the one that the client last read from.
        here.session.seen_index = here.replica.committed = here.replica.applied_index + 1
        read = ask(here, "stale")
        await trio.sleep(1)
        assert not read.ended.is_set()
        await here.do(Add("a"))
        assert await read.value() == 2


@pytest.mark.virtual_clock
async def test_a_seen_index_beyond_the_log_is_refused_and_leaks_no_request_slot() -> None:
    async with world() as here:
        await attached(here)
        here.session.seen_index = 1 << 62
        for consistency in ("stale", "linearizable"):
            with pytest.raises(errors.InvalidArgument, match="but the cluster is only at"):
                await ask(here, consistency).value()
        heard: list[ToClient] = []

        class Elsewhere:
            def received(self, message: ToClient) -> None:
                heard.append(message)

            def link_closed(self, reason: str) -> None: ...

        here.service.connect_local(Elsewhere()).send(Attach(here.session.id, here.session._secret, 1 << 62))
        await trio.sleep(1)
        assert heard == [Gone(here.session.id)]
        assert here.service._requests._shares.free == MAX_PENDING and not here.service._requests.is_waiting


@pytest.mark.virtual_clock
async def test_messages_are_handled_in_order_even_if_a_handler_ends_the_turn() -> None:
    """Ending the turn must not handle the remaining messages while the service is still working through them.

    Otherwise the service would fail and stop its node.
    """
    async with world() as here:
        await attached(here)
        handled: list[int] = []

        def handle(end: object, message: KeepAlive) -> None:
            here.service._turn_now()
            handled.append(message.serial)

        here.service._handlers[KeepAlive] = handle
        (end,) = here.service._ends
        for serial in range(3):
            here.service.receive(end, KeepAlive(here.session.id, serial))
        await trio.testing.wait_all_tasks_blocked()
        assert handled == [0, 1, 2]
        await here.do(Add("hits"))


@pytest.mark.virtual_clock
async def test_one_client_gets_at_most_half_of_the_request_slots() -> None:
    async with world() as here:
        await attached(here)
        here.service._requests._shares = FairLimit(100)
        here.replica.lose_leader()
        refused = 0
        for result in [ask(here, "linearizable") for _ in range(200)]:
            with trio.move_on_after(0):
                await trio.sleep(0.01)
            refused += isinstance(result.error, errors.Overloaded)
        assert refused == 150, "half of the places are left to others"
        heard: list[ToClient] = []

        class Other:
            def received(self, message: ToClient) -> None:
                heard.append(message)

            def link_closed(self, reason: str) -> None: ...

        link = here.service.connect_local(Other())
        link.send(Ask(1, "linearizable", encode_message(Count("a")), 0))
        here.replica.find_leader()
        await trio.sleep(1)
        assert [type(message) for message in heard if not isinstance(message, LeaderIs)] == [Response]


@pytest.mark.virtual_clock
async def test_a_waiter_gets_an_answer_that_arrives_in_a_snapshot() -> None:
    async with world() as here:
        first = await here.do(Take("lock"))
        waiter = here.begin(Take("lock"))
        while not here.service._commands.tickets:
            await trio.sleep(0.01)
        del here.replica.held["lock"]
        here.replica.install_snapshot(lambda outcomes: here.replica._next("lock", outcomes))
        with trio.fail_after(1):
            assert await waiter.value() >= first
        assert not here.service._commands.tickets and not here.service._commands.pending


@pytest.mark.virtual_clock
async def test_a_waiter_gets_session_lost_if_a_snapshot_lacks_its_session() -> None:
    async with world() as here:
        await here.do(Take("lock"))
        waiter = here.begin(Take("lock"))
        while not here.service._commands.tickets:
            await trio.sleep(0.01)
        here.replica.install_snapshot(lambda outcomes: here.replica.sessions.clear())
        with trio.fail_after(1), pytest.raises(errors.SessionLost):
            await waiter.value()
        assert here.session.state is State.LOST
        assert not here.service._commands.tickets and not here.service._commands.pending


@pytest.mark.virtual_clock
async def test_a_pending_wait_does_not_block_acknowledging_later_answers() -> None:
    async with world() as here:
        first = await here.do(Take("lock"))
        waiter = here.begin(Take("lock"))
        for _ in range(40):
            added = [here.begin(Add("a"), waits=False) for _ in range(100)]
            for one in added:
                await one.value()
            here.dialer.cut()  # force a reconnect, which resends unanswered commands
        assert here.replica.counts == {"a": 4_000}
        answers = here.replica.sessions[here.session.id].answers
        assert len(answers) < ACKNOWLEDGE_EVERY + 200
        await here.do(Give("lock"))
        assert await waiter.value() > first


@pytest.mark.virtual_clock
async def test_commands_over_the_unanswered_bytes_limit_are_sent_as_capacity_frees() -> None:
    async with world() as here:
        await attached(here)
        name = "x" * (MAX_UNANSWERED_BYTES // 4)
        here.replica.lose_leader()
        results = [here.begin(Add(name), waits=False) for _ in range(20)]
        given_up = here.begin(Add("never"), timeout=1, waits=False)
        await trio.sleep(2)
        assert len(here.service._commands.pending) == 3
        with pytest.raises(errors.Unavailable) as caught:
            await given_up.value()
        assert caught.value.outcome == "not-applied"
        here.replica.find_leader()
        assert [await result.value() for result in results] == list(range(1, 21))
        assert here.session._sent_bytes == 0 and "never" not in here.replica.counts


@pytest.mark.virtual_clock
async def test_held_back_commands_are_sent_before_earlier_answers_are_consumed() -> None:
    """A caller reports that it has received an answer only with its next request, so sending must not wait for that."""
    async with world() as here:
        await attached(here)
        results = [here.begin(Add("x" * (MAX_UNANSWERED_BYTES // 4))) for _ in range(20)]
        with trio.fail_after(5):
            assert [await result.value() for result in results] == list(range(1, 21))
        for result in results:
            here.session.taken(result.submission)
        assert here.session._sent_bytes == 0 and not here.session._outstanding


@pytest.mark.virtual_clock
async def test_lost_proposals_are_proposed_again() -> None:
    async with world() as here:
        await attached(here)
        here.replica.lose_proposals = 1
        started = clock()
        assert await here.do(Add("a")) == 1
        assert clock() - started < 5 * S
        assert here.replica.counts == {"a": 1}


@pytest.mark.virtual_clock
async def test_a_command_goes_out_as_soon_as_there_is_a_leader_again() -> None:
    async with world() as here:
        await attached(here)
        here.replica.lose_leader()
        result = here.begin(Add("a"))
        await trio.sleep(3)
        assert not result.ended.is_set()
        here.replica.find_leader()
        found = clock()
        assert await result.value() == 1
        assert clock() - found < S // 10


@pytest.mark.virtual_clock
async def test_a_wait_that_times_out_is_withdrawn_and_holds_nothing() -> None:
    async with world() as here:
        await attached(here)
        await here.do(Take("lock"))
        started = clock()
        with pytest.raises(errors.WaitTimeout):
            await here.do(Take("lock"), timeout=0.5)
        assert 0.5 * S <= clock() - started < 0.6 * S
        assert not here.replica.queue
        await here.do(Give("lock"))
        assert not here.replica.held


def test_a_grant_that_races_with_a_cancellation_is_released_in_either_order() -> None:
    async def story(grant_first: bool) -> None:
        async with world() as here:
            await attached(here)
            await here.do(Take("lock"))
            waiter = here.begin(Take("lock"), waits=True)
            await trio.sleep(1)
            if grant_first:
                here.begin(Give("lock"))
                here.session.abandon(waiter.submission)
            else:
                here.session.abandon(waiter.submission)
                here.begin(Give("lock"))
            await trio.sleep(1)
            assert not here.replica.held and not here.replica.queue
            assert not waiter.ended.is_set()

    run_on_virtual_clock(lambda: story(True))
    run_on_virtual_clock(lambda: story(False))


@pytest.mark.virtual_clock
async def test_a_grant_is_released_if_its_caller_is_cancelled_before_receiving_it() -> None:
    async with world() as here:
        waiter = here.begin(Take("lock"))
        await waiter.value()
        assert here.replica.held
        await here.do(Add("a"))  # this must not acknowledge the grant, which the caller has not taken
        here.session.abandon(waiter.submission)
        await trio.sleep(1)
        assert not here.replica.held


@pytest.mark.virtual_clock
async def test_a_grant_is_released_if_its_caller_is_interrupted_right_after_receiving_it() -> None:
    async with world() as here:
        waiter = here.begin(Take("lock"))
        await waiter.value()
        here.session.taken(waiter.submission)
        here.session.abandon(waiter.submission)
        await trio.sleep(1)
        assert not here.replica.held


@pytest.mark.virtual_clock
async def test_a_wait_without_a_quorum_has_an_unknown_outcome_and_is_withdrawn_later() -> None:
    async with world(ttl_s=60) as here:
        await attached(here)
        await here.do(Take("lock"))
        waiter = here.begin(Take("lock"), timeout=2)
        await trio.sleep(1)
        assert here.replica.queue
        here.replica.lose_leader()
        started = clock()
        with pytest.raises(errors.Unavailable) as caught:
            await waiter.value()
        assert caught.value.outcome == "unknown"
        assert clock() - started <= 2.1 * S
        here.replica.find_leader()
        await trio.sleep(1)
        assert not here.replica.queue


@pytest.mark.virtual_clock
async def test_a_failed_command_is_not_applied_if_unsent_and_unknown_if_sent() -> None:
    async with world(ttl_s=60) as here:
        await attached(here)
        here.dialer.is_down = True
        here.dialer.cut()
        await trio.sleep(0.1)
        with pytest.raises(errors.Unavailable) as unsent:
            await here.do(Add("a"), waits=False)
        assert unsent.value.outcome == "not-applied"
        here.dialer.is_down = False
        await attached(here)
        here.replica.lose_leader()
        with pytest.raises(errors.NoLeader) as sent:
            await here.do(Add("a"), waits=False)
        assert sent.value.outcome == "unknown"
        given_up = here.replica.counts.get("a", 0)
        here.replica.find_leader()
        assert await here.do(Add("b")) == 1
        assert given_up == 0 and here.replica.counts.get("a", 0) <= 1


@pytest.mark.virtual_clock
async def test_a_command_that_commits_before_it_is_cancelled_returns_its_value() -> None:
    async with world(ttl_s=60) as here:
        await attached(here)
        here.replica.lose_proposals = 1000
        result = here.begin(Add("a"), timeout=1)
        await trio.sleep(1.5)
        # The client now retries only the withdrawal. A delayed copy of the command reaches the log first.
        copy = Item(here.session.id, result.submission.sequence, 0, 0, encode_message(Add("a")))
        here.replica.lose_proposals = 0
        here.replica.propose([copy])
        here.replica.find_leader()
        assert await result.value() == 1
        assert here.replica.counts == {"a": 1}


@pytest.mark.virtual_clock
async def test_the_session_is_lost_by_the_local_deadline_before_the_cluster_ends_it() -> None:
    async with world(ttl_s=10) as here:
        await attached(here)
        await trio.sleep(30)  # keepalives renew the session throughout
        assert here.session.state is State.OPEN
        held = here.begin(Take("lock"))
        await held.value()
        waiter = here.begin(Take("lock"))
        await trio.sleep(1)
        here.dialer.is_down = True
        here.dialer.cut()
        with pytest.raises(errors.SessionLost) as caught:
            await waiter.value()
        assert caught.value.outcome == "unknown"
        assert here.lost_at is not None
        [books] = here.replica.sessions.values()
        assert here.lost_at <= books.expires - 0.29 * S
        with pytest.raises(errors.SessionLost) as refused:
            here.begin(Add("a"))
        assert refused.value.outcome == "not-applied"


@pytest.mark.virtual_clock
async def test_a_session_survives_leaderless_periods_that_end_before_its_deadline() -> None:
    async with world(ttl_s=10) as here:
        await attached(here)
        for tenths in range(20):
            await trio.sleep(4 + tenths / 10)
            here.replica.lose_leader()
            await trio.sleep((here.session.deadline_ns - clock()) / S - 0.1)
            here.replica.find_leader()
            await trio.sleep(0.2)
            assert here.session.state is State.OPEN, tenths


@pytest.mark.virtual_clock
async def test_a_late_keepalive_reply_renews_from_the_send_time_of_its_own_request() -> None:
    async with world(ttl_s=10) as here:
        await attached(here)
        here.replica.lose_leader()
        await trio.sleep(6)  # two keepalives were sent and not answered
        before = here.session.deadline_ns
        sent = dict(here.session._renewals.unanswered)
        assert len(sent) == 2
        oldest = min(sent)
        here.session.received(Alive(here.session.id, oldest))
        assert before <= here.session.deadline_ns <= sent[oldest] + 9.7 * S


def test_a_process_that_slept_past_its_deadline_refuses_before_it_sends() -> None:
    now = [0]
    sent: list[ToReplica] = []

    class Deaf:
        peer_id, rank, is_local = "A", Rank.MEMBER, True

        def send(self, message: ToReplica) -> None:
            sent.append(message)

        send_later = send

        def close(self) -> None: ...

    session = Session(ttl_ns=10 * S, clock=lambda: now[0], random_bytes=Random(1).randbytes)
    session.link_up(Deaf())
    session.received(Opened(sent[0].nonce, 5, 1))  # type: ignore[union-attr]
    session.received(Attached(5, 1))
    now[0] = 11 * S
    with pytest.raises(errors.SessionLost):
        session.submit(b"", waits=None, timeout_ns=None, plain_timeout_ns=S, done=lambda data, error: None)
    assert not any(isinstance(message, Submit) for message in sent)


@pytest.mark.virtual_clock
async def test_a_client_whose_session_cannot_be_opened_yet_is_told_why() -> None:
    """The client's key has a rank that an older member does not know (docs/internals/releases.md)."""
    async with world() as here:
        propose = here.replica.propose

        def refuse(items: Sequence[Item]) -> None:
            raise errors.InvalidCommand("not every member knows rank yet")

        here.replica.propose = refuse  # type: ignore[method-assign]
        with trio.fail_after(60):
            while not here.session.refusal:
                await trio.sleep(0.01)
        assert "not every member knows rank yet" in here.session.refusal
        here.replica.propose = propose  # type: ignore[method-assign]
        await attached(here)


@pytest.mark.virtual_clock
async def test_a_session_at_its_unanswered_limit_raises_overloaded() -> None:
    async with world() as here:
        await attached(here)
        here.session._max_unanswered = 3
        here.replica.lose_leader()
        results = [here.begin(Add("a")) for _ in range(3)]
        with pytest.raises(errors.Overloaded) as caught:
            here.begin(Add("a"))
        assert caught.value.outcome == "not-applied"
        here.replica.find_leader()
        assert sorted([await result.value() for result in results]) == [1, 2, 3]


@pytest.mark.virtual_clock
async def test_queries_share_a_read_index_and_are_resent_after_a_reconnect() -> None:
    async with world() as here:
        await here.do(Add("a"))
        confirmed = 0
        read_index = here.replica.read_index

        def counted(done: Callable[[int | None], object]) -> None:
            nonlocal confirmed
            confirmed += 1
            read_index(done)

        here.replica.read_index = counted  # type: ignore[method-assign]
        results = [Result() for _ in range(10)]
        for result in results:
            here.session.ask(encode_message(Count("a")), consistency="linearizable", timeout_ns=5 * S, done=result.done)
        assert [await result.value() for result in results] == [1] * 10
        assert confirmed == 1
        here.replica.lose_leader()
        late = Result()
        here.session.ask(encode_message(Count("a")), consistency="linearizable", timeout_ns=5 * S, done=late.done)
        await trio.sleep(0.5)
        here.dialer.cut()
        here.replica.find_leader()
        assert await late.value() == 1


@pytest.mark.virtual_clock
async def test_keepalives_of_one_turn_share_a_command() -> None:
    async with world() as here, trio.open_nursery() as nursery:
        others = [
            Connector(
                here.dialer, make_session=lambda reschedule: here._session(reschedule, 10), clock=clock, random=here.random,
                hello=Hello(1, "", "", 0),
            )
            for _ in range(20)
        ]  # fmt: skip
        for other in others:
            nursery.start_soon(other.run)
        await trio.sleep(20)
        assert all(other.session.state is State.OPEN for other in others)
        renewals = [item for item in here.replica.taken if b"KeepAlive" in item.payload]
        assert 5 <= len(renewals) <= 8
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("peer_id", ["", "somebody-else"])
@pytest.mark.virtual_clock
async def test_a_connection_that_uses_a_session_without_attaching_it_is_closed(peer_id: str) -> None:
    """Attaching requires both the session's secret and the peer id that opened the session."""
    async with world() as here:
        await attached(here)
        secret = here.session._secret if peer_id else b"guess"

        class Thief:
            closed = ""

            def received(self, message: ToClient) -> None: ...

            def link_closed(self, reason: str) -> None:
                self.closed = reason

        thief = Thief()
        link = here.service.connect_local(thief, peer_id)
        link.send(Attach(here.session.id, secret, 0))
        link.send(Submit(here.session.id, 99, 99, 0, encode_message(Add("stolen"))))
        await trio.sleep(1)
        assert thief.closed and "stolen" not in here.replica.counts
        assert await here.do(Add("a")) == 1


@pytest.mark.virtual_clock
async def test_a_message_for_a_closed_session_gets_gone_and_keeps_the_connection() -> None:
    async with world() as here:
        await attached(here)
        session, heard, closed = here.session.id, list[ToClient](), list[str]()
        link = here.service.connect_local(SimpleNamespace(received=heard.append, link_closed=closed.append))
        link.send(Attach(session, here.session._secret, 0))
        link.send(Close(session))
        await trio.sleep(1)
        link.send(KeepAlive(session, 1))
        link.send(Submit(session, 99, 99, 0, encode_message(Add("late"))))
        await trio.sleep(1)
        assert not closed
        assert heard[-1] == Gone(session)
        assert "late" not in here.replica.counts


@pytest.mark.virtual_clock
async def test_an_overloaded_session_does_not_delay_another_sessions_command() -> None:
    async with world() as here:
        await attached(here)
        heard: list[ToClient] = []

        class Greedy:
            def received(self, message: ToClient) -> None:
                heard.append(message)

            def link_closed(self, reason: str) -> None: ...

        link = here.service.connect_local(Greedy())
        link.send(Open(b"greedy", sha256(b"secret").digest(), 10 * S))
        await trio.sleep(0.1)
        (greedy,) = [message.session for message in heard if isinstance(message, Opened)]
        link.send(Attach(greedy, b"secret", 0))
        await trio.sleep(0.1)
        propose, may_come = here.replica.propose, False

        def refuse(items: Sequence[Item]) -> list[Item]:
            refused = [item for item in items if not may_come and item.session == greedy]
            propose([item for item in items if item not in refused])
            return refused

        here.replica.propose = refuse  # type: ignore[method-assign]
        link.send(Submit(greedy, 1, 1, 0, encode_message(Add("a"))))
        began_s = trio.current_time()
        assert await here.do(Add("a")) == 1
        assert trio.current_time() - began_s < 0.1
        may_come = True
        await trio.sleep(0.5)
        assert here.replica.counts == {"a": 2}, "it is proposed again soon"


class _Older:
    """A connection that the client has abandoned, but from which the service has not yet read all messages."""

    def __init__(self, here: World) -> None:
        self.heard: list[ToClient] = []
        self.link = here.service.connect_local(self)

    def received(self, message: ToClient) -> None:
        self.heard.append(message)

    def link_closed(self, reason: str) -> None: ...


@pytest.mark.virtual_clock
async def test_a_late_duplicate_on_an_old_connection_does_not_divert_the_answer() -> None:
    """A duplicate of a waiting command arrives over an old connection, which then closes.

    The answer must still go to the new connection. Otherwise the caller would wait forever while holding the lock.
    """
    async with world() as here:
        first = await here.do(Take("lock"))
        older = _Older(here)
        older.link.send(Attach(here.session.id, here.session._secret, 0))
        here.dialer.cut()
        waiter = here.begin(Take("lock"))
        plain = here.begin(Add("a"))
        while not here.service._commands.tickets:
            await trio.sleep(0.01)
        for result in (waiter, plain):
            submission = result.submission
            older.link.send(Submit(here.session.id, submission.sequence, 1, 0, submission.payload, ()))
        await trio.sleep(0.01)
        older.link.close()
        await here.do(Give("lock"))
        with trio.fail_after(1):
            assert await waiter.value() > first
            assert await plain.value() == 1


@pytest.mark.virtual_clock
async def test_a_late_attach_on_an_old_connection_does_not_take_over_the_session() -> None:
    async with world(ttl_s=5) as here:
        await attached(here)
        older = _Older(here)
        here.dialer.cut()
        await trio.sleep(0.5)
        assert len(here.dialer.links) == 2 and here.session.is_attached
        older.link.send(Attach(here.session.id, here.session._secret, 0))
        await trio.sleep(0.01)
        older.link.close()
        await trio.sleep(20)
        assert here.session.state is State.OPEN, "it hears that it was renewed"


@pytest.mark.parametrize("because", ["a leader came", "there was no answer"])
@pytest.mark.virtual_clock
async def test_a_refused_retry_of_a_proposed_command_has_an_unknown_outcome(because: str) -> None:
    """The first leader may have the command in its log even though the retry is refused.

    This can happen if a member with an older tauraft version, which cannot read the command, joins in between.
    """
    async with world() as here:
        await attached(here)
        here.replica.lose_proposals = 1
        result = here.begin(Add("a"))
        await trio.sleep(0.05)

        def refuse(items: Sequence[Item]) -> None:
            raise errors.InvalidCommand("not every member knows this yet; nothing changed")

        here.replica.propose = refuse  # type: ignore[method-assign]
        if because == "a leader came":
            here.replica.find_leader()
        with pytest.raises(errors.Unavailable, match="a retry of the command was refused") as caught:
            await result.value()
        assert caught.value.outcome == "unknown"


@pytest.mark.virtual_clock
async def test_an_open_repeated_on_a_new_connection_is_answered_there() -> None:
    """The old connection closes after the request is repeated on the new one, which must still get the reply."""
    async with world() as here:
        await attached(here)
        here.replica.lose_leader()
        older, newer = _Older(here), _Older(here)
        asked = Open(b"n" * 16, sha256(b"secret").digest(), 10 * S)
        for link in (older.link, newer.link, older.link):
            link.send(asked)
            await trio.sleep(0.01)
        older.link.close()
        here.replica.find_leader()
        await trio.sleep(1)
        assert [type(message) for message in newer.heard if not isinstance(message, LeaderIs)] == [Opened]
