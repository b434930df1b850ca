"""A session's set of acknowledged sequence numbers only grows, in whatever order the acknowledgements arrive."""

from __future__ import annotations

from hypothesis import given, strategies as st

from tauraft.protocol import AnswerKind
from tauraft.protocol.acknowledged import Acknowledged
from tauraft.server.state_machine.sessions.store import Session, StoredAnswer

MESSAGES = st.lists(st.tuples(st.integers(1, 30), st.frozensets(st.integers(1, 29), max_size=6)), max_size=8)


@given(MESSAGES)
def test_acknowledged_is_the_union_of_all_acknowledgements(messages: list[tuple[int, frozenset[int]]]) -> None:
    told, union = Acknowledged(), set[int]()
    for below, kept in messages:
        before = set(union)
        union |= {sequence for sequence in range(1, below) if sequence not in kept}
        assert told.add(below, sorted(kept)) or union == before, "what is news is said to be"
        assert {sequence for sequence in range(1, 40) if sequence in told} == union
        assert told.kept == sorted(told.kept) and all(sequence < told.floor for sequence in told.kept)


@given(MESSAGES)
def test_the_order_of_messages_does_not_matter(messages: list[tuple[int, frozenset[int]]]) -> None:
    one, other = Acknowledged(), Acknowledged()
    for below, kept in messages:
        one.add(below, kept)
    for below, kept in reversed(messages):
        other.add(below, kept)
    assert (one.floor, one.kept) == (other.floor, other.kept)


@given(MESSAGES)
def test_a_session_stores_exactly_the_answers_that_are_not_acknowledged(
    messages: list[tuple[int, frozenset[int]]],
) -> None:
    session = Session(1, b"", b"", 0, 0, "peer", "host", 1, None)
    for sequence in range(1, 40):
        session.answer(sequence, StoredAnswer(AnswerKind.VALUE, b"x", b"", sequence, None))
    for below, kept in messages:
        for step in range(2):  # The second acknowledgement only raises ``below``, as happens during a long wait.
            session.acknowledge(below + step, sorted(kept))
            expected = {sequence for sequence in range(1, 40) if sequence not in session.acknowledged}
            assert set(session.answers) == expected and session.kept_bytes == len(expected)
