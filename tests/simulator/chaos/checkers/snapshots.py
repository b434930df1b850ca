"""Checks during a run that a snapshot and the log after it give the live state.

- A view that is read while later entries are applied shows the rows and sessions of the entry at which it was opened.
- A replica that has loaded a snapshot gets the same revision and answers from each entry as the other replicas.

These checks run no plugin code, so they suit every simulation. Chaos and dense runs also replay their logs afterwards,
and compare whole states (``replay.shadow``).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import chain, zip_longest
from typing import Any, Final

from tauraft.server.state_machine import Machine, Outcome, Trials

READ_DURING_ENTRIES: Final = 8
MIN_ENTRIES_BETWEEN: Final = 50


class WrongSnapshot(AssertionError):
    """A snapshot and its log do not give the live state."""


class SnapshotReader:
    """Now and then opens the views that a snapshot uses, and reads a batch of their rows after each entry."""

    def __init__(self, machine: Machine, trials: Trials) -> None:
        self._machine, self._trials = machine, trials
        self._due_index = 0
        self._reading: Iterator[None] = iter(())

    def begin_if_due(self) -> None:
        if self._machine.applied_index >= self._due_index and self._machine.state.has_data:
            self._reading = self._read(self._machine)
            self.go_on()

    def go_on(self) -> None:
        next(self._reading, None)

    def _read(self, machine: Machine) -> Iterator[None]:
        index, generation = machine.applied_index, machine.generation
        expected: list[Any] = [(table.name, key, table.rows[key]) for table in machine.tables for key in table.rows]
        expected += [(session.id, session.encode()) for session in machine.sessions]
        self._due_index = index + max(MIN_ENTRIES_BETWEEN, len(expected) // 2)  # this bounds the cost for each entry
        batch_rows = len(expected) // READ_DURING_ENTRIES + 1
        found: list[Any] = []
        with closing(machine.tables.freeze()) as tables, closing(machine.sessions.freeze()) as sessions:
            for row in chain.from_iterable(chain[Any](tables.rows(batch_rows), sessions.slices(1))):
                # An open view would delay the freeing of an upgrade's old rows, and so change the run.
                if len(found) % batch_rows == 0 and not (self._trials._begun or self._trials._dropped):
                    yield
                    if machine.generation != generation:
                        return
                found.append(row)
        for ours, theirs in zip_longest(expected, found):
            if ours != theirs:
                raise WrongSnapshot(
                    f"a snapshot must not see later entries, but that of entry {index} has {theirs!r:.300} instead of "
                    f"{ours!r:.300}"
                )


class Results:
    """Remembers the first result of each entry of one cluster."""

    def __init__(self) -> None:
        self._first: dict[tuple[int, int, int], tuple[int, int, int]] = {}

    def compare(self, machine: Machine, outcomes: Sequence[Outcome]) -> None:
        if machine.receipts.third_party:
            return  # such a plugin may be edited or nondeterministic, which the replicas must handle themselves
        # The time tells two entries apart if a test has reverted all disks, so that a term is used again.
        entry = machine.applied_term, machine.applied_index, machine.state.now_ns
        result = machine.state.revision, hash(tuple(outcomes))
        first = self._first.setdefault(entry, (machine.generation, *result))
        if (first[0] or machine.generation) and first[1:] != result:
            raise WrongSnapshot(
                f"a snapshot and its log must give the live state, but another replica did not get the revision "
                f"{machine.state.revision} and the answers {outcomes!r:.300} from entry {machine.applied_index}"
            )
