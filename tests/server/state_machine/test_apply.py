"""Tests applying log entries: exactly-once commands, withdrawals, timers, and faulty plugins and clients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tauraft import errors
from tauraft.core.messages import Entry, EntryKind, SnapshotMeta
from tauraft.errors import CommandFailed, InvalidCommand, PluginMissing, Refused, SessionLost, TooManyOutstanding
from tauraft.fsm import FSM, Command, Table
from tauraft.fsm.codecs.codec import pack_bytes
from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.limits import MAX_OUTSTANDING
from tauraft.protocol import AnswerKind
from tauraft.protocol.order import BACKGROUND_NS, FOLLOWS, TOO_EARLY
from tauraft.protocol.system import (
    Activate,
    Close,
    Describe,
    EndRest,
    Keep,
    KeepAlive,
    NoteAbsence,
    Open,
    Resume,
    Retire,
    SetWall,
    Suspend,
    Tick,
    Transaction,
    TryVersion,
    UseToken,
    VersionTried,
    Withdraw,
)
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.batch import Item, encode_batch
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.sessions import session_commands
from tauraft.server.state_machine.sessions.session_runner import MAX_WAITS_ENDED
from tauraft.server.state_machine.sessions.store import Outcome
from tauraft.server.state_machine.tables import MAX_WALL_STEPS
from tauraft.server.state_machine.timers import MAX_FIRED_PER_ENTRY
from tauraft.server.state_machine.tokens import TOKENS_KEPT_S
from tauraft.util.names import SYSTEM
from tests.primitives.harness import SECOND_NS, WALL_START_NS, Harness, Reply, SessionOf
from tests.server.state_machine.desk_plugin import _TIMED, DESK, Desk, Fail, Later, Leave, Lines, Note, OnWall, Take


@pytest.fixture
def desk() -> Harness:
    return Harness(Desk)


def again(
    desk: Harness, session: SessionOf, reply: Reply[Any], *, acked_below: int = 0, message: Any = None
) -> Outcome | None:
    """Apply a duplicate of an earlier command, and return its outcome, if any."""
    payload = desk.registry.encode(message or reply.message)
    item = Item(session.id, reply.sequence, acked_below, 0, payload, None)
    machine = desk.machine
    data = encode_batch(desk.now_ns, desk.wall_ns, "leader", [item])
    outcomes, _ = machine.apply(Entry(machine.applied_index + 1, 1, EntryKind.BATCH, data))
    return outcomes[0] if outcomes else None


def lines(desk: Harness) -> tuple[str, ...]:
    return desk.query(Lines())


# ---- revision, sessions, exactly once ----


def test_revisions_count_executed_commands_and_not_log_entries(desk: Harness) -> None:
    alice = desk.open()
    before = desk.machine.state.revision
    items = [Item(alice.id, n, 0, 0, encode_message(Note(str(n))), None) for n in (1, 2, 3)]
    replies = [Reply(Note(""), n) for n in (1, 2, 3)]
    for reply in replies:
        desk.expect(alice.id, reply)
    desk.commit(items)
    assert [reply.value for reply in replies] == [before + 1, before + 2, before + 3], "one entry, three revisions"
    index = desk.machine.applied_index
    desk.machine.skip(index + 1, 1)
    alice._next = 4
    assert alice.run(Note("4")).value == before + 4, "entries without commands have none"


def test_the_parts_of_a_transaction_and_a_timer_have_revisions_too(desk: Harness) -> None:
    alice = desk.open()
    before = desk.machine.state.revision
    parts = alice.run(Transaction((encode_message(Note("a")), encode_message(Note("b")))))
    assert [decode_answer(Note(""), part) for part in parts.value] == [before + 1, before + 2]
    alice.run(Later(1, "note"))
    desk.advance(2)
    assert alice.run(Note("c")).value == before + 5


def test_a_withdrawal_and_a_session_end_each_have_a_revision_of_their_own(desk: Harness) -> None:
    alice, bob, carol = desk.open(), desk.open(), desk.open()
    first, second, third = alice.run(Take()), bob.run(Take()), carol.run(Take())
    before = desk.machine.state.revision
    alice.withdraw(first)
    bob.end()
    assert (second.value, third.value) == (before + 1, before + 2)


def test_a_duplicate_command_gets_the_stored_answer_and_does_not_run_again(desk: Harness) -> None:
    alice = desk.open()
    first = alice.run(Note("once"))
    copy = again(desk, alice, first)
    assert copy is not None and decode_answer(first.message, copy.data) == first.value
    assert lines(desk) == ("once",)


def test_a_duplicate_of_a_waiting_command_does_not_join_the_queue_again(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits = bob.run(Take())
    assert again(desk, bob, waits) is None
    alice.run(Leave())
    bob.run(Leave())
    assert alice.run(Take()).is_done, "a resent wait must be granted only once"


@pytest.mark.parametrize(
    "stale",
    [
        Activate(SYSTEM, levels.NEWEST, levels.DIGEST),
        Activate(SYSTEM, levels.NEWEST - 1, levels.DIGEST),
        Activate(DESK, 1, b"another digest"),
        TryVersion(DESK, 1, b""),
        VersionTried(DESK, 1, "peer", 1, b"", ""),
        Describe(DESK, 2, b""),
        Describe("test.absent", 1, b""),
        Suspend(DESK, 2, "test"),
        Suspend("test.absent", 1, "test"),
        Resume(DESK),
        Resume("test.absent"),
        Retire("test.absent"),
        Keep(1, b"other", 0),
        Keep(2, b"kept", 0),
        SetWall(WALL_START_NS),
        EndRest(((12345, 1, 0),)),
    ],
    ids=lambda command: command.tag,
)
def test_a_repeated_or_outdated_system_command_changes_nothing(desk: Harness, stale: Command[None]) -> None:
    desk.system(Keep(2, b"kept", 0))
    before = desk.machine.state.revision, desk.machine.row_digests()
    desk.system(stale)
    assert (desk.machine.state.revision, desk.machine.row_digests()) == before


@pytest.mark.parametrize("level", [4, 5])
@pytest.mark.parametrize("first", [Note("first"), Take()], ids=["answered", "waiting"])
def test_a_command_runs_only_after_its_predecessor_from_level_5_on(level: int, first: Command[int]) -> None:
    desk = Harness(Desk, level=level)
    desk.open().run(Take())
    alice, reply = desk.open(), Reply(Note("second"), 2)
    second = Item(alice.id, 2, 0, 0, encode_message(reply.message), kept=(FOLLOWS, 1))
    desk.expect(alice.id, reply)
    desk.commit([second])
    assert reply.outcome is not None
    assert (reply.outcome.data == TOO_EARLY) == (lines(desk) == ()) == (level == 5)
    alice.run(first)
    desk.commit([second])
    assert lines(desk).count("second") == 1


@pytest.mark.parametrize("level", [4, 5])
def test_a_background_command_of_a_full_session_can_be_resent_from_level_5_on(
    level: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_commands, "MAX_OUTSTANDING", 1)
    desk = Harness(Desk, level=level)
    alice, reply = desk.open(), Reply(Note("second"), 2)
    alice.run(Note("first"))
    desk.expect(alice.id, reply)
    desk.commit([Item(alice.id, 2, 0, BACKGROUND_NS, encode_message(reply.message))])
    assert reply.outcome is not None
    again(desk, alice, reply, acked_below=2)
    assert (reply.outcome.data == TOO_EARLY) == ("second" in lines(desk)) == (level == 5)


def test_a_refusal_and_a_failure_are_stored_answers_too(desk: Harness) -> None:
    alice = desk.open()
    for how, kind in (("refuse", Refused), ("bug", CommandFailed)):
        reply = alice.run(Fail(how))
        with pytest.raises(kind):
            _ = reply.value
        copy = again(desk, alice, reply)
        assert copy == reply.outcome
    assert lines(desk) == ()


def test_a_sequence_below_the_floor_never_runs(desk: Harness) -> None:
    alice = desk.open()
    first = alice.run(Note("once"))
    second = Reply(Note("second"), 2)
    assert again(desk, alice, second, acked_below=2) is not None
    assert again(desk, alice, first) is None
    assert lines(desk) == ("once", "second")


def test_only_answers_below_the_acknowledged_sequence_are_dropped(desk: Harness) -> None:
    alice = desk.open()
    first, second = alice.run(Note("first")), alice.run(Note("second"))
    assert again(desk, alice, Reply(Note("third"), 3), acked_below=2) is not None
    assert again(desk, alice, first) is None
    assert again(desk, alice, second) == second.outcome
    assert lines(desk) == ("first", "second", "third")


def test_answers_are_kept_until_acknowledged_whatever_the_order(desk: Harness) -> None:
    alice = desk.open()
    late = Reply(Note("third"), 3)
    assert again(desk, alice, late) is not None
    assert again(desk, alice, Reply(Note("first"), 1)) is not None, "a lower one that comes later runs all the same"
    assert lines(desk) == ("third", "first")
    assert again(desk, alice, late) is not None
    session = desk.machine.sessions.get(alice.id)
    assert session is not None and sorted(session.answers) == [1, 3]


def test_another_command_under_a_used_sequence_is_refused(desk: Harness) -> None:
    alice = desk.open()
    first = alice.run(Note("once"))
    other = again(desk, alice, first, message=Note("twice"))
    assert other is not None and isinstance(errors.decode(other.data), InvalidCommand)
    assert lines(desk) == ("once",)


def test_a_session_that_ended_is_never_opened_again_and_runs_nothing(desk: Harness) -> None:
    alice = desk.open()
    first = alice.run(Note("once"))
    alice.end()
    copy = again(desk, alice, first)
    assert copy is not None
    lost = errors.decode(copy.data)
    assert isinstance(lost, SessionLost) and lost.outcome == "unknown"
    assert desk.open().id > alice.id
    assert lines(desk) == ("once",)


def test_a_session_at_its_outstanding_limit_is_refused_but_stays_open(desk: Harness) -> None:
    alice = desk.open()
    session = desk.machine.sessions.get(alice.id)
    assert session is not None
    reply = alice.run(Note("once"))
    answer = session.answers[reply.sequence]
    for sequence in range(2, MAX_OUTSTANDING + 1):
        session.answers[sequence] = answer
    full = Reply(Note("too many"), MAX_OUTSTANDING + 1)
    for _ in range(2):
        outcome = again(desk, alice, full)
        assert outcome is not None and errors.decode(outcome.data).code == "too-many-outstanding"
    for sequence in range(MAX_OUTSTANDING + 2, 2 * MAX_OUTSTANDING + 1):
        session.answers[sequence] = answer
    more = Reply(Note("still more"), 2 * MAX_OUTSTANDING + 1)
    assert again(desk, alice, more) is None, "no refusal either, which would have to be kept"
    assert desk.machine.sessions.get(alice.id) is session, "its holders count on it until their own deadline"
    assert lines(desk) == ("once",)
    assert again(desk, alice, more, acked_below=more.sequence) is not None
    assert lines(desk) == ("once", "still more"), "unanswered was undecided"


def test_a_session_at_its_byte_limit_is_refused_until_it_frees_space(
    desk: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits = [bob.run(Take()) for _ in range(10)]
    session = desk.machine.sessions.get(bob.id)
    assert session is not None and session.kept_bytes == 10 * len(encode_message(Take()))
    monkeypatch.setattr(session_commands, "MAX_SESSION_BYTES", session.kept_bytes)
    with pytest.raises(TooManyOutstanding, match="nothing changed"):
        _ = bob.run(Note("too much")).value
    assert lines(desk) == ()
    desk.restore()
    for wait in waits:
        bob.withdraw(wait)
    bob.learn()
    restored = desk.machine.sessions.get(bob.id)
    assert restored is not None and restored.kept_bytes == 0
    assert bob.run(Note("there is room")).value > 0


def test_commands_after_a_pending_wait_can_be_acknowledged_and_never_rerun(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits, first, second = bob.run(Take()), bob.run(Note("first")), bob.run(Note("second"))
    assert not waits.is_done
    payload = desk.registry.encode(Note("third"))
    desk.commit([Item(bob.id, 4, 4, 0, payload, kept=(waits.sequence, second.sequence))])
    session = desk.machine.sessions.get(bob.id)
    assert session is not None and sorted(session.answers) == [second.sequence, 4]
    desk.restore()
    assert again(desk, bob, first) is None, "a late copy of what was acknowledged"
    assert again(desk, bob, second) == second.outcome, "what is still wanted is answered again"
    assert lines(desk) == ("first", "second", "third")
    alice.run(Leave())
    assert waits.value > 0, "the wait itself goes on"


def test_sessions_their_answers_and_their_waits_are_in_the_snapshot(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    noted, held, waits = alice.run(Note("once")), alice.run(Take()), bob.run(Take())
    view = desk.machine.freeze()
    rows = [row for piece in view.slices(3) for row in piece]
    other = Machine(desk.registry)
    other.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, iter(rows))
    view.close()
    desk.machine = other
    copy = again(desk, alice, noted)
    assert copy is not None and decode_answer(noted.message, copy.data) == noted.value
    assert lines(desk) == ("once",)
    alice.run(Leave())
    assert waits.value > held.value


def test_a_session_with_thousands_of_waits_ends_over_several_entries_and_runs_nothing_meanwhile(desk: Harness) -> None:
    alice, bob, carol = desk.open(), desk.open(), desk.open()
    alice.run(Take())
    waits = [bob.run(Take()) for _ in range(3 * MAX_WAITS_ENDED)]
    last = carol.run(Take())
    bob.end()
    session = desk.machine.sessions.get(bob.id)
    assert session is not None and len(session.tickets) == 2 * MAX_WAITS_ENDED
    with pytest.raises(SessionLost):
        _ = bob.run(Note("late")).value
    entries = 0
    while desk.machine.sessions.get(bob.id) is not None:
        desk.restore()
        desk.advance(0.01)
        entries += 1
    assert entries <= 4 and not any(wait.is_done for wait in waits)
    alice.run(Leave())
    assert last.value > 0
    assert lines(desk) == ()


# ---- withdrawals ----


def test_a_withdrawn_wait_leaves_the_queue_and_its_late_duplicate_never_runs(desk: Harness) -> None:
    alice, bob, carol = desk.open(), desk.open(), desk.open()
    alice.run(Take())
    second, third = bob.run(Take()), carol.run(Take())
    bob.withdraw(second)
    assert second.is_withdrawn
    alice.run(Leave())
    assert third.value
    copy = again(desk, bob, second)
    assert copy is not None and copy.kind is AnswerKind.WITHDRAWN


def test_a_command_does_not_run_if_its_cancellation_arrives_first(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    desk.system(Withdraw(alice.id, 1))
    copy = again(desk, alice, Reply(Take(), 1))
    assert copy is not None and copy.kind is AnswerKind.WITHDRAWN
    assert bob.run(Take()).value, "nobody has it"


def test_withdrawing_an_unacknowledged_grant_passes_it_to_the_next_waiter(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    first, second = alice.run(Take()), bob.run(Take())
    alice.withdraw(first)
    assert first.is_withdrawn
    assert second.value


def test_an_acknowledgement_covers_a_grant_only_below_its_sequence_and_unless_it_is_kept(desk: Harness) -> None:
    alice = desk.open()
    alice.run(Note("no grant"))
    granted, has_grants = alice.run(Take()).sequence, desk.machine.answers.has_grants
    assert has_grants(alice.id, granted + 1, ())
    assert not has_grants(alice.id, granted, ())
    assert not has_grants(alice.id, granted + 1, (granted,))
    alice.end()
    assert not has_grants(alice.id, granted + 1, ())


def test_a_late_duplicate_is_not_answered_with_a_grant_that_was_withdrawn(desk: Harness) -> None:
    alice = desk.open()
    granted = alice.run(Take())
    assert granted.value
    alice.withdraw(granted)
    assert again(desk, alice, granted) == Outcome(alice.id, granted.sequence, AnswerKind.WITHDRAWN, b"")


def test_withdrawing_an_irreversible_command_returns_its_original_value(desk: Harness) -> None:
    alice = desk.open()
    reply = alice.run(Note("once"))
    value = reply.value
    alice.withdraw(reply)
    assert reply.outcome is not None and reply.outcome.kind is AnswerKind.STANDS
    assert reply.value == value


def test_a_wait_is_withdrawn_when_its_timeout_expires(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits = bob.run(Take(), wait_s=5)
    desk.advance(4)
    assert not waits.is_done
    desk.advance(2)
    assert waits.is_withdrawn


def test_the_timeout_of_a_granted_wait_does_not_revoke_the_grant(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits = bob.run(Take(), wait_s=5)
    alice.run(Leave())
    granted = waits.value
    desk.advance(6)
    assert waits.value == granted
    assert not alice.run(Take()).is_done


def test_ending_a_session_withdraws_its_waits_and_unacknowledged_grants(desk: Harness) -> None:
    alice, bob, carol = desk.open(), desk.open(), desk.open()
    alice.run(Take())
    bob.run(Take())
    third = carol.run(Take())
    bob.end()
    alice.end()
    assert third.value
    assert not desk.fsm(Desk).waiting


def test_a_command_that_may_wait_is_always_refused_in_a_transaction(desk: Harness) -> None:
    # If the caller never got the answer, a grant inside a transaction could not be withdrawn.
    alice, bob = desk.open(), desk.open()
    reply = alice.run(Transaction((encode_message(Note("a")), encode_message(Take()))))
    with pytest.raises(InvalidCommand):
        _ = reply.value
    assert lines(desk) == ()
    assert bob.run(Take()).value


# ---- faulty plugins and clients cannot harm a replica ----


def test_answering_a_waiter_with_a_wrong_type_fails_the_answering_command(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits = bob.run(Take())
    with pytest.raises(CommandFailed):
        _ = alice.run(Leave("wrong type")).value
    assert not waits.is_done, "undone as a whole"
    alice.run(Leave())
    assert waits.value


def test_a_waiting_caller_may_be_answered_with_a_refusal(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits = bob.run(Take())
    alice.run(Leave("refusal"))
    with pytest.raises(Refused, match="not today"):
        _ = waits.value


@pytest.mark.parametrize(
    ("how", "answer"),
    [("refuse", Refused), ("refuse strangely", Refused), ("wrong answer", CommandFailed), ("a bug", CommandFailed)],
)
def test_a_failing_command_is_rolled_back_and_answered_with_its_error(
    desk: Harness, how: str, answer: type[Exception]
) -> None:
    reply = desk.open().run(Fail(how))
    with pytest.raises(answer):
        _ = reply.value
    assert lines(desk) == ()


@pytest.mark.parametrize("by_timer", [False, True])
def test_only_a_memory_error_in_a_handler_stops_a_replica(
    desk: Harness, by_timer: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice = desk.open()
    if by_timer:
        monkeypatch.setitem(_TIMED, "raise", Fail("memory"))
        alice.run(Later(1, "raise"))
    with pytest.raises(MemoryError):
        desk.advance(2) if by_timer else alice.run(Fail("memory"))


@pytest.mark.parametrize(
    "command",
    [
        lambda: Open(b"n", b"", (1 << 63) - 1, "p", "h", 1, None),
        lambda: Open(b"n", b"", 0, "p", "h", 1, None),
        lambda: KeepAlive(((12345, 1),)),
        lambda: Close(12345),
        lambda: Withdraw(12345, 1),
    ],
)
def test_system_commands_with_extreme_arguments_do_not_stop_a_replica(
    desk: Harness, command: Callable[[], Command[Any]]
) -> None:
    desk.system(command())
    desk.advance(1)
    assert desk.open().run(Note("on it goes")).value


def test_a_malformed_command_in_the_entry_that_activates_its_plugin_is_refused() -> None:
    desk = Harness(Desk, activate=False)
    alice, reply = desk.open(), Reply(Note(""), 1)
    desk.expect(alice.id, reply)
    activation = encode_message(Activate(DESK, 1, desk.registry.digest_of(DESK, 1)))
    desk.commit([Item(0, 0, 0, 0, activation), Item(alice.id, 1, 0, 0, pack_bytes([DESK, Note.tag, {"text": 1}]))])
    with pytest.raises(InvalidCommand):
        _ = reply.value


def test_a_wait_accepts_the_maximum_timeout(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open()
    alice.run(Take())
    waits = Reply(Take(), 1)
    item = Item(bob.id, 1, 0, (1 << 63) - 1, encode_message(Take()), None)
    desk.expect(bob.id, waits)
    desk.commit([item])
    alice.run(Leave())
    assert waits.value


# ---- time ----


def test_an_entry_fires_the_timers_due_at_its_stamp_before_its_commands(desk: Harness) -> None:
    alice = desk.open()
    alice.run(Later(5, "note"))
    desk.now_ns += 5 * SECOND_NS
    alice.run(Note("after"))
    assert lines(desk) == ("timer", "after")


def test_a_renewal_at_the_deadline_is_too_late_and_one_before_it_is_not(desk: Harness) -> None:
    in_time, late = desk.open(ttl_s=10), desk.open(ttl_s=10)
    desk.now_ns += 10 * SECOND_NS - 1
    desk.system(KeepAlive(((in_time.id, 1),)))
    desk.now_ns += 1
    desk.system(KeepAlive(((late.id, 1),)))
    assert desk.machine.sessions.get(in_time.id) is not None
    assert desk.machine.sessions.get(late.id) is None


def test_a_renewal_at_the_deadline_is_too_late_even_behind_a_timer_backlog(desk: Harness) -> None:
    alice, bob = desk.open(), desk.open(ttl_s=10)
    alice.run(Later(5, "note", MAX_FIRED_PER_ENTRY))
    desk.now_ns += 10 * SECOND_NS
    desk.system(KeepAlive(((bob.id, 1),)))
    assert desk.machine.sessions.get(bob.id) is None


def test_only_renewed_is_true_only_for_entries_that_just_renew_sessions(desk: Harness) -> None:
    """Entries that only renew sessions can wait for the next heartbeat, so an idle leader can keep its slow rate."""
    alice = desk.open(ttl_s=10)
    assert not desk.machine.only_renewed, "a session was opened"
    desk.now_ns += 5 * SECOND_NS
    desk.system(KeepAlive(((alice.id, 1),)))
    assert desk.machine.only_renewed
    desk.now_ns += 5 * SECOND_NS
    desk.system(Tick())
    assert desk.machine.sessions.get(alice.id) is not None
    assert desk.machine.only_renewed, "its timer was looked at, and moved"
    alice.run(Note("something"))
    assert not desk.machine.only_renewed
    desk.now_ns += 10 * SECOND_NS
    desk.system(Tick())
    assert not desk.machine.only_renewed, "it has expired"


def test_timers_over_the_limit_per_entry_fire_in_the_next_entry(desk: Harness) -> None:
    alice = desk.open()
    alice.run(Later(1, "note", MAX_FIRED_PER_ENTRY + 3))
    desk.now_ns += SECOND_NS + 1_000
    assert desk.machine.state.timers.has_backlog(desk.now_ns)
    desk.system(Tick())
    assert len(lines(desk)) == MAX_FIRED_PER_ENTRY
    assert not desk.machine.state.timers.has_backlog(desk.now_ns)
    desk.system(Tick())
    assert len(lines(desk)) == MAX_FIRED_PER_ENTRY + 3


def test_a_timer_that_raises_is_undone_and_does_not_fire_again(desk: Harness) -> None:
    alice = desk.open()
    alice.run(Later(1, "raise"))
    alice.run(Later(1, "note"))
    desk.advance(2)
    assert lines(desk) == ("timer",)
    deadline_ns = desk.machine.state.timers.next_deadline_ns()
    assert deadline_ns is None or deadline_ns > desk.now_ns


def test_now_never_goes_back_whatever_an_entry_says(desk: Harness) -> None:
    desk.advance(10)
    now = desk.machine.state.now_ns
    desk.now_ns -= 5 * SECOND_NS
    desk.system(Tick())
    assert desk.machine.state.now_ns == now


# ---- the applied index, and the plugin data that determines results (``decided_by``) ----


def test_the_applied_index_advances_only_after_the_whole_entry(desk: Harness) -> None:
    alice = desk.open()
    machine = desk.machine
    before, seen = machine.applied_index, []

    def look(command: Any, context: Any) -> int:
        seen.append((machine.applied_index, context.index))
        return context.revision

    handlers = machine.runner.handlers
    alice.run(Note("first"))
    fsm, _, *rest = handlers[Note]
    handlers[Note] = (fsm, lambda on, command, context: look(command, context), *rest)
    for number in (2, 3):
        desk.expect(alice.id, Reply(Note(""), number))
    desk.commit([Item(alice.id, number, 0, 0, encode_message(Note(str(number))), None) for number in (2, 3)])
    assert seen == [(before + 1, before + 2)] * 2 and machine.applied_index == before + 2


def with_data(version: str) -> type[FSM]:
    class Dated(FSM, name="test.dated", version=1):
        decided_by = (version,)
        rows: Table[str, int]

    return Dated


def test_activating_a_plugin_with_different_data_raises_plugin_missing() -> None:
    ours, theirs = Registry([with_data("tzdata 2025.1")]), Registry([with_data("tzdata 2026.1")])
    ((name, version, digest),) = theirs.supported()
    assert not ours.can_run(name, version, digest)
    assert Registry([with_data("tzdata 2026.1")]).can_run(name, version, digest), "and a copy of it is"
    replica = Harness(level=levels.LOGS_EFFECTS - 1)  # later levels do not compare a third-party plugin's declarations
    replica.registry.add(with_data("tzdata 2025.1"))
    with pytest.raises(PluginMissing):
        replica.system(Activate(name, version, digest))
    assert name not in replica.machine.system.manifest


def test_a_timer_keeps_its_date_when_the_wall_clock_is_set_back(desk: Harness) -> None:
    """Covers: SAFETY 134."""
    desk.open().run(OnWall(desk.wall_ns + 60 * SECOND_NS))
    desk.set_wall_back(45)
    desk.advance(104)
    assert not lines(desk)
    desk.advance(2)
    assert len(lines(desk)) == 1


def test_below_level_9_setting_the_wall_clock_back_fires_every_timer_on_it() -> None:
    desk = Harness(Desk, level=8)
    desk.open().run(OnWall(desk.wall_ns + 60 * SECOND_NS))
    desk.set_wall_back(45)
    assert len(lines(desk)) == 1


def test_setting_the_wall_clock_back_is_recorded(desk: Harness) -> None:
    desk.advance(3_600)
    ahead = desk.wall_ns
    desk.set_wall_back(3_600)
    assert desk.machine.state.wall_ns == ahead - 3_600 * SECOND_NS
    (step,) = desk.machine.system.wall_steps.values()
    assert (step.from_ns, step.to_ns, step.leader) == (ahead, desk.wall_ns, "leader")
    desk.system(SetWall(ahead))
    assert desk.machine.state.wall_ns == desk.wall_ns, "it never goes ahead this way"
    for _ in range(MAX_WALL_STEPS + 5):
        desk.set_wall_back(40)
    assert len(desk.machine.system.wall_steps) == MAX_WALL_STEPS


def test_a_join_token_admits_no_more_peers_than_its_use_limit(desk: Harness) -> None:
    """The leader may have admitted all the peers before any of their uses of the token was applied."""
    end_s = desk.wall_ns // SECOND_NS + 600
    tokens = desk.machine.system.tokens
    for peer_id in ("a", "b", "a", "c"):
        desk.system(UseToken("one", end_s, peer_id, 2))
    row = tokens.get("one")
    assert row is not None and row.peer_ids == ("a", "b")
    desk.system(UseToken("two", end_s))
    desk.system(UseToken("two", end_s, "a", 2))
    revoked = tokens.get("two")
    assert revoked is not None and revoked.is_revoked and not revoked.peer_ids
    desk.wall_ns += (600 + TOKENS_KEPT_S + 1) * SECOND_NS
    desk.system(UseToken("three", end_s + 10**6, "a", 1))
    desk.system(UseToken("three", end_s + 10**6, "a", 1))
    assert [number for number, _ in tokens.items()] == ["three"]


def test_an_expired_join_token_loaded_from_a_snapshot_is_deleted(desk: Harness) -> None:
    now_s = desk.wall_ns // SECOND_NS
    desk.system(UseToken("one", now_s, "a", 1))
    desk.restore()
    desk.wall_ns += (TOKENS_KEPT_S + 1) * SECOND_NS
    desk.system(UseToken("two", now_s + 10**6, "a", 1))
    assert list(desk.machine.system.tokens) == ["two"]


def test_a_learner_only_token_keeps_a_peer_a_learner_until_it_uses_a_voter_token(desk: Harness) -> None:
    end_s, learners = desk.wall_ns // SECOND_NS + 600, desk.machine.system.lasting_learners
    for peer_id in ("a", "b"):
        desk.system(UseToken("one", end_s, peer_id, 1, may_vote=False))
    assert dict(learners.items()) == {"a": "one"}, "the token was used up"
    desk.system(UseToken("two", end_s, "a", 1))
    assert not dict(learners.items())


def test_a_revoked_join_token_is_remembered_through_the_last_second_of_its_retention(desk: Harness) -> None:
    end_s = desk.wall_ns // SECOND_NS
    desk.system(UseToken("one", end_s))
    desk.wall_ns += TOKENS_KEPT_S * SECOND_NS
    desk.system(UseToken("one", end_s, "a", 1))
    assert desk.machine.system.tokens["one"].is_revoked


def test_an_absence_counts_from_its_first_report_and_only_for_that_incarnation(desk: Harness) -> None:
    since_ns, absent_since_ns = desk.now_ns, desk.machine.system.absent_since_ns
    for _ in range(2):
        desk.system(NoteAbsence("peer", 1, False))
        desk.advance(1)
    assert (absent_since_ns("peer", 1), absent_since_ns("peer", 2)) == (since_ns, None)
    desk.system(NoteAbsence("peer", 1, True))
    assert absent_since_ns("peer", 1) is None
