"""Tests which answers a session keeps as its client acknowledges them."""

from __future__ import annotations

from hypothesis import example, given, strategies as st

from tauraft.protocol import AnswerKind
from tauraft.server.state_machine.sessions.store import Session, StoredAnswer

STEPS = st.lists(st.tuples(st.integers(1, 30), st.frozensets(st.integers(1, 29), max_size=4)), max_size=12)


@example([(4, frozenset({1, 2})), (2, frozenset())], list(range(1, 30)))
@given(STEPS, st.permutations(range(1, 30)))
def test_exactly_the_answers_that_are_not_acknowledged_are_kept(
    steps: list[tuple[int, frozenset[int]]], sequences: list[int]
) -> None:
    session = Session(1, b"", b"", 0, 0, "A", "host", 1, None)
    stored = set[int]()
    for below, kept in steps:
        for sequence in sequences[:3]:
            if sequence not in session.acknowledged:
                session.answer(sequence, StoredAnswer(AnswerKind.VALUE, b"x" * sequence, b"", 1, None))
                stored.add(sequence)
        del sequences[:3]
        session.acknowledge(below, sorted(kept))
        stored = {sequence for sequence in stored if sequence >= below or sequence in kept}
        assert session.answers.keys() == stored
        assert session.kept_bytes == sum(stored)
