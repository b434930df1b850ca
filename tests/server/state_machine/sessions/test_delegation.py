"""Tests detached sessions, request ids and shared waits, in each possible log order (SAFETY 49 to 51)."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import pytest

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.limits import MAX_ATTEMPTS, REQUEST_ID_NS
from tauraft.node.new_cluster import _end_sessions
from tauraft.protocol.delegation import (
    SECRET_PREFIX_BYTES,
    SESSION_GONE,
    WAIT_TIMED_OUT,
    RunFor,
)
from tauraft.protocol.system import Open, SetQuota, Transaction
from tauraft.server.state_machine.sessions import delegation_runner, request_ledger, session_runner
from tauraft_plugins.counters.fsm import Counters
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.counters.messages import Add, Count
from tauraft_primitives.kv.messages import Expire, Get, GrantLease, Put, PutIf
from tauraft_primitives.locks.messages import Acquire, Info, Release
from tauraft_primitives.queues.messages import Ack, Enqueue, Length, TakeItems
from tests.primitives.harness import SECOND_NS, Harness, Reply, SessionOf
from tests.server.state_machine.sessions.delegated_callers import SECRET, Caller, code_of, holder

WINDOW_S = REQUEST_ID_NS / SECOND_NS


@pytest.fixture
def replica() -> Harness:
    return Harness(Locks, KeyValue, Counters, Queues)


@pytest.fixture
def a(replica: Harness) -> SessionOf:
    return replica.open()


@pytest.fixture
def b(replica: Harness) -> SessionOf:
    return replica.open()


@pytest.fixture
def caller(a: SessionOf) -> Caller:
    return Caller.open(a)


@pytest.fixture
def rival(replica: Harness) -> SessionOf:
    """An attached session that holds the lock until it ends."""
    session = replica.open()
    session.run(Acquire("lock"))
    return session


# Sessions.


def test_a_session_outlives_its_gateway_and_ends_one_ttl_after_its_last_keepalive(
    replica: Harness, a: SessionOf, b: SessionOf
) -> None:
    caller = Caller.open(a, ttl_s=10)
    caller.run(a, Acquire("lock"))
    a.end()
    replica.advance(9)
    replica.restore()
    assert caller.keep_alive(b).value == 10 * SECOND_NS
    replica.advance(9.99)
    assert holder(replica) == caller.session
    replica.advance(0.02)
    assert holder(replica) is None
    assert code_of(caller.keep_alive(b)) == SESSION_GONE


def test_a_session_needs_its_secret_and_its_openers_rank(replica: Harness, a: SessionOf) -> None:
    owner = Caller.open(a, rank=Rank.OPERATOR)
    release = Release("lock", owner.run(a, Acquire("lock")).value.token)
    for other, code in [
        (Caller(owner.session, b"x" * 32, Rank.MEMBER), SESSION_GONE),
        (Caller(owner.session, SECRET, Rank.CLIENT), "not-authorized"),
    ]:
        assert {code_of(other.run(a, release)), code_of(other.keep_alive(a)), code_of(other.close(a))} == {code}
    assert holder(replica) == owner.session
    Caller(owner.session, SECRET, Rank.MEMBER).run(a, release)
    assert holder(replica) is None


def test_attached_and_detached_sessions_cannot_be_used_as_each_other(replica: Harness, a: SessionOf) -> None:
    replica.system(Open(b"nonce", sha256(SECRET).digest(), 10 * SECOND_NS, "http", "host", 1, None))
    attached, detached = replica.machine.state.revision, Caller.open(a)
    assert code_of(Caller(attached, SECRET, Rank.MEMBER).keep_alive(a)) == SESSION_GONE
    assert replica.machine.sessions.may_attach(attached, SECRET, "http")
    assert not replica.machine.sessions.may_attach(detached.session, SECRET, "detached/client")


def test_only_a_member_may_act_for_others(replica: Harness) -> None:
    replica.system(Open(b"nonce", b"", 10 * SECOND_NS, "peer", "host", 1, None, "", Rank.OPERATOR))
    operator = SessionOf(replica, replica.machine.state.revision)
    assert code_of(Caller(rank=Rank.MEMBER).run(operator, Add("n"))) == "not-authorized"


def test_no_snapshot_contains_the_secret(replica: Harness, a: SessionOf, caller: Caller, rival: SessionOf) -> None:
    caller.run(a, Acquire("other"), "granted")
    caller.run(a, Acquire("lock"), "waiting", wait_s=5)
    view = replica.machine.freeze()
    assert not any(SECRET in row for rows in view.slices(100) for _, _, row in rows)
    view.close()


def test_the_same_secret_opens_the_same_session(a: SessionOf, b: SessionOf, caller: Caller) -> None:
    assert Caller.open(b).session == caller.session
    assert Caller.open(b, rank=Rank.OPERATOR).session != caller.session
    with pytest.raises(errors.Refused, match="different request"):
        Caller.open(b, ttl_s=5)


def test_the_first_use_of_a_session_locks_out_others_with_the_same_secret_prefix(
    replica: Harness, a: SessionOf
) -> None:
    prefix = b"p" * SECRET_PREFIX_BYTES
    session = Caller.open(a, prefix).session
    first, second = (Caller(session, prefix + own * 16) for own in (b"1", b"2"))
    replica.restore()
    first.run(a, Acquire("lock"), "id")
    replica.restore()
    assert code_of(second.run(a, Acquire("lock"), "id")) == SESSION_GONE
    with pytest.raises(errors.Refused, match="in use"):
        Caller.open(a, prefix)
    assert first.keep_alive(a).value


def test_detached_sessions_leave_session_slots_for_other_callers(
    replica: Harness, a: SessionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_runner, "MAX_SESSIONS", 9)
    for number in range(4):
        Caller.open(a, bytes([number]) * 32)
    with pytest.raises(errors.Overloaded):
        Caller.open(a)
    Caller.open(a, rank=Rank.OPERATOR)
    replica.open()


def test_the_end_of_a_session_answers_its_waits(
    replica: Harness, a: SessionOf, b: SessionOf, caller: Caller, rival: SessionOf
) -> None:
    attempts = [caller.run(gateway, Acquire("lock"), "id", wait_s=60) for gateway in (a, b)]
    caller.close(b)
    assert [code_of(attempt) for attempt in attempts] == [SESSION_GONE] * 2
    rival.end()
    assert holder(replica) is None


def test_a_restore_ends_the_sessions_and_keeps_the_request_ids(
    replica: Harness, a: SessionOf, caller: Caller, rival: SessionOf
) -> None:
    Caller().run(a, Add("n"), "id")
    caller.run(a, Acquire("lock"), "id", wait_s=60)
    _end_sessions(replica.machine, "restorer")
    assert holder(replica) is None
    gateway = replica.open()
    assert code_of(caller.keep_alive(gateway)) == SESSION_GONE
    assert Caller().run(gateway, Add("n"), "id").value == 1


def test_at_the_quota_writes_are_refused_but_sessions_locks_and_ids_work(replica: Harness, a: SessionOf) -> None:
    a.run(Put("large", bytes(100_000)))
    replica.system(SetQuota(50_000, is_automatic=False))
    caller = Caller.open(a)
    assert {code_of(one.run(a, Put("k", b"v"), "put")) for one in (caller, Caller())} == {"quota-exceeded"}
    token = caller.run(a, Acquire("lock"), "acquire").value.token
    assert caller.run(a, Release("lock", token), "release").value is None


# Commands without a session.


@pytest.mark.parametrize("command", [Acquire("free"), PutIf("k", b"v", attach=0), GrantLease(5.0), TakeItems("q")])
def test_a_command_that_would_hold_something_needs_a_session(
    replica: Harness, a: SessionOf, command: Command[Any]
) -> None:
    before = replica.machine.row_digests()
    assert code_of(Caller().run(a, command)) == "needs-session"
    assert replica.machine.row_digests() == before


def test_a_sessionless_command_cannot_act_as_the_gateway_or_a_timer(replica: Harness, a: SessionOf) -> None:
    token = a.run(Acquire("lock")).value.token
    assert code_of(Caller().run(a, Release("lock", token))) == "not-holder"
    revision = Caller().run(a, Put("k", b"v")).value
    assert code_of(Caller().run(a, Expire("k", revision))) == "invalid-command"


def test_a_command_without_a_session_takes_one_revision_and_wakes_waiters(
    replica: Harness, a: SessionOf, caller: Caller
) -> None:
    before = replica.machine.state.revision
    assert Caller().run(a, Put("k", b"v")).value == before + 1 == replica.machine.state.revision
    assert not replica.machine.state.requests.records
    taken = caller.run(a, TakeItems("q", wait=True), wait_s=5)
    Caller().run(a, Transaction((encode_message(Enqueue("q", b"job")),)))
    caller.run(a, Ack(taken.value[0].token))
    assert replica.query(Length("q")) == 0


def test_a_wrapped_command_cannot_act_for_a_higher_rank(replica: Harness, a: SessionOf) -> None:
    inner = RunFor("http", Rank.MEMBER, (encode_message(Add("n")),), 0, b"", "", 0)
    for command in (inner, Transaction((encode_message(inner),))):
        assert code_of(Caller().run(a, command)) == "invalid-command"
    assert replica.query(Count("n")) == 0


# Request ids.


@pytest.mark.parametrize("has_session", [False, True])
def test_a_retry_at_any_gateway_gets_the_first_answer_until_the_window_ends(
    replica: Harness, a: SessionOf, b: SessionOf, has_session: bool
) -> None:
    caller = Caller.open(a) if has_session else Caller()
    assert caller.run(a, Add("n"), "id").value == 1
    a.end()
    replica.advance(WINDOW_S - 0.01)
    replica.restore()
    assert caller.run(b, Add("n"), "id").value == 1
    assert code_of(caller.run(b, Add("n", 2), "id")) == "request-id-reused"
    replica.advance(0.02)
    assert not replica.machine.state.requests.records
    assert caller.run(b, Add("n"), "id").value == 2


def test_a_refusal_is_repeated_even_if_the_command_would_now_succeed(replica: Harness, a: SessionOf) -> None:
    create = PutIf("k", b"second", if_revision=replica.machine.state.revision + 2)
    assert code_of(Caller().run(a, create, "id")) == "compare-failed"
    assert Caller().run(a, Put("k", b"first")).value == create.if_revision
    assert code_of(Caller().run(a, create, "id")) == "compare-failed"


def test_a_request_id_is_scoped_to_a_session_or_to_a_peer_and_rank(a: SessionOf) -> None:
    callers = [Caller(), Caller(rank=Rank.OPERATOR), Caller(peer="other"), Caller.open(a), Caller.open(a, b"t" * 32)]
    assert [caller.run(a, Add("n"), "id").value for caller in callers] == [1, 2, 3, 4, 5]


def test_a_full_ledger_refuses_new_ids_and_forgets_none(
    replica: Harness, a: SessionOf, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_ledger, "MAX_REQUEST_IDS", 8)
    for number in range(4):
        Caller().run(a, Add("n"), str(number))
    replica.restore()
    assert code_of(Caller().run(a, Add("n"), "more")) == "overloaded"
    assert Caller().run(a, Add("n"), "0").value == 1
    assert caller.run(a, Add("n"), "of a session").value == 5
    replica.advance(WINDOW_S)
    assert Caller().run(a, Add("n"), "more").value == 6


@pytest.mark.parametrize(("quota_mib", "kept"), [(0, 32), (1, 4), (32, 8), (128, 32), (1024, 32)])
def test_the_ledger_shrinks_with_the_quota(
    replica: Harness, a: SessionOf, monkeypatch: pytest.MonkeyPatch, quota_mib: int, kept: int
) -> None:
    monkeypatch.setattr(request_ledger, "MAX_REQUEST_IDS", 64)
    monkeypatch.setattr(request_ledger, "MAX_KEPT_ANSWER_BYTES", 16 * 1050)
    swap = PutIf("k", b"v" * 1000)  # the answer holds the previous value
    a.run(swap)
    replica.system(SetQuota(quota_mib << 20, is_automatic=False))
    replica.restore()
    for number in range(64):
        Caller().run(a, swap, str(number))
    records = replica.machine.state.requests.records.values()
    # There is space for half of the answers, and one name may use three quarters of that.
    assert (len(records), sum(record.data is not None for record in records)) == (kept, kept * 3 // 8)


def test_the_ledger_is_dropped_with_the_rows_to_make_room_for_a_snapshot(replica: Harness, a: SessionOf) -> None:
    Caller().run(a, Add("n"), "id")
    replica.machine.discard_rows()
    assert not replica.machine.state.requests.records


def test_a_request_whose_answer_did_not_fit_does_not_run_again(
    replica: Harness, a: SessionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_ledger, "MAX_KEPT_ANSWER_BYTES", 1500)
    swap = PutIf("k", b"v" * 1000)  # the answer holds the previous value
    first, second, third = (Caller().run(a, swap, name).value for name in ("small", "kept", "dropped"))
    replica.restore()
    assert [Caller().run(a, swap, name).value for name in ("small", "kept")] == [first, second]
    assert code_of(Caller().run(a, swap, "dropped")) == "answer-not-kept"
    entry = replica.query(Get("k"))
    assert entry is not None
    assert entry.revision == third.revision


# Waits.


@pytest.mark.parametrize("request_id", ["", "id"])
@pytest.mark.parametrize("is_granted", [False, True])
def test_a_disconnect_withdraws_the_wait_or_the_grant_and_a_retry_runs_anew(
    replica: Harness, a: SessionOf, b: SessionOf, caller: Caller, rival: SessionOf, request_id: str, is_granted: bool
) -> None:
    attempt = caller.run(a, Acquire("lock"), request_id, wait_s=60)
    if is_granted:
        rival.end()
    replica.restore()
    a.withdraw(attempt)
    rival.end()
    assert holder(replica) is None
    assert replica.query(Info("lock")).token is None
    assert caller.run(b, Acquire("lock"), request_id).value.token == replica.query(Info("lock")).token


@pytest.mark.parametrize("granted_after", [0, 1, 2, 3])
@pytest.mark.parametrize("withdrawn", [0, 1], ids=["earlier", "later"])
def test_a_disconnect_never_withdraws_what_another_attempt_receives(
    replica: Harness, a: SessionOf, b: SessionOf, caller: Caller, rival: SessionOf, granted_after: int, withdrawn: int
) -> None:
    attempts: list[Reply[Any]] = []
    steps = [
        lambda: attempts.append(caller.run(a, Acquire("lock"), "id", wait_s=60)),
        lambda: attempts.append(caller.run(b, Acquire("lock"), "id", wait_s=60)),
        lambda: (a, b)[withdrawn].withdraw(attempts[withdrawn]),
    ]
    steps.insert(granted_after, rival.end)
    for step in steps:
        step()
        replica.restore()
    assert attempts[1 - withdrawn].value.token == replica.query(Info("lock")).token


def test_a_late_cancellation_does_not_affect_a_later_use_of_the_request_id(
    replica: Harness, a: SessionOf, caller: Caller
) -> None:
    first = caller.run(a, Acquire("lock"), "id")
    replica.advance(WINDOW_S)
    caller.run(a, Acquire("other"), "id")
    a.withdraw(first)
    assert holder(replica) == caller.session
    assert caller.run(a, Acquire("other"), "id").value.token == replica.query(Info("other")).token


@pytest.mark.parametrize("request_id", ["", "id"])
def test_a_grant_stands_if_its_gateway_dies_before_acknowledging_it(
    replica: Harness, a: SessionOf, caller: Caller, request_id: str
) -> None:
    caller.run(a, Acquire("lock"), request_id)
    a.end()
    assert holder(replica) == caller.session


@pytest.mark.parametrize("count", [1, 3 * session_runner.MAX_WAITS_ENDED])
def test_the_waits_of_a_dead_gateway_are_withdrawn_unless_a_retry_has_joined(
    replica: Harness, a: SessionOf, b: SessionOf, caller: Caller, rival: SessionOf, count: int
) -> None:
    for number in range(count + 1):
        caller.run(a, Acquire("lock", party=number), str(number), wait_s=60)
    retry = caller.run(b, Acquire("lock", party=1), "1", wait_s=60)
    a.end()
    replica.advance(1)
    assert len(replica.query(Info("lock")).waiters) == 1
    rival.end()
    assert retry.value.token == replica.query(Info("lock")).token


@pytest.mark.parametrize("wait_s", [0, 5])
def test_a_timeout_ends_all_attempts_and_a_delayed_copy_acquires_nothing(
    replica: Harness, a: SessionOf, b: SessionOf, caller: Caller, rival: SessionOf, wait_s: int
) -> None:
    attempts = [caller.run(a, Acquire("lock"), "id", 60), caller.run(b, Acquire("lock"), "id", wait_s)]
    replica.advance(wait_s)
    rival.end()
    attempts.append(caller.run(a, Acquire("lock"), "id", 60))
    assert [code_of(attempt) for attempt in attempts] == [WAIT_TIMED_OUT] * 3
    assert holder(replica) is None


def test_a_waiting_id_is_refused_for_another_command(a: SessionOf, caller: Caller, rival: SessionOf) -> None:
    caller.run(a, Acquire("lock"), "id", wait_s=60)
    assert code_of(caller.run(a, Acquire("other"), "id")) == "request-id-reused"


def test_the_oldest_of_too_many_attempts_is_told_to_retry(a: SessionOf, caller: Caller, rival: SessionOf) -> None:
    oldest, *others = (caller.run(a, Acquire("lock"), "id", wait_s=60) for _ in range(MAX_ATTEMPTS + 1))
    assert code_of(oldest) == "unavailable"
    a.withdraw(oldest)
    rival.end()
    assert len({attempt.value.token for attempt in others}) == 1


def test_a_session_with_too_many_waits_can_still_release(
    replica: Harness, a: SessionOf, caller: Caller, rival: SessionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delegation_runner, "MAX_DETACHED_WAITS", 1)
    token = caller.run(a, Acquire("other")).value.token
    caller.run(a, Acquire("lock"), wait_s=60)
    assert code_of(caller.run(a, Acquire("lock", party=1), wait_s=60)) == "too-many-outstanding"
    assert caller.run(a, Release("other", token)).value is None
