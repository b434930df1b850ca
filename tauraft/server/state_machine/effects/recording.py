"""Notes the earlier value of everything that running entries change, to describe the changes and to undo them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from tauraft.fsm import Table
from tauraft.fsm.tables import ABSENT
from tauraft.server.state_machine.change_log import RevisionChanges
from tauraft.server.state_machine.diagnostics import Counts, Diagnostics
from tauraft.server.state_machine.effects.format import Effects, EncodedFrame, EncodedRow
from tauraft.server.state_machine.effects.row_patches import LARGE_BYTES, patch_or_whole
from tauraft.server.state_machine.handlers.plugin_errors import Explanations
from tauraft.server.state_machine.sessions.answers import Answers
from tauraft.server.state_machine.sessions.changes import SessionChanges
from tauraft.server.state_machine.sessions.request_ledger import LedgerChange
from tauraft.server.state_machine.sessions.store import SessionEvent
from tauraft.server.state_machine.state import State
from tauraft.server.state_machine.tables import TimerRow
from tauraft.server.state_machine.timers import TIMER_TABLES
from tauraft.util.names import SYSTEM


class Recording:
    """Records from its creation until ``stop``. Several recordings must be undone in reverse order (SAFETY 113)."""

    def __init__(self, state: State, answers: Answers, counts: Counts, diagnostics: Diagnostics) -> None:
        state.recordings += 1  # after an error, this keeps the state from being saved
        self._state, self._answers, self._tables = state, answers, state.tables
        self._counts, self._diagnostics = counts, diagnostics
        self._rows: dict[tuple[str, Any], tuple[Table[Any, Any], Any]] = {}
        self._sessions = SessionChanges(state.sessions)
        self._requests: list[LedgerChange] = []
        self._places: dict[str, int] = {}  # of the tables in the effects
        self._counters, self._size_bound = state.counters(), state.tables.size_bound
        self.order = state.timers.order  # at the start
        self._metrics = counts.quota_refusals, counts.evicted_records
        self._checksums, answers.checkpoints.answers = answers.checkpoints.answers, {}
        self._explanations, diagnostics.explanations = diagnostics.explanations, Explanations()
        state.tables.views.append(self)
        state.sessions.observer, state.requests.changes = self._sessions, self._requests

    def preserve(self, table: Table[Any, Any], key: Any, old: Any) -> None:
        self._rows.setdefault((table.name, key), (table, old))

    def stop(self) -> None:
        self._tables.views.remove(self)
        self._state.sessions.observer = self._state.requests.changes = None

    def undo(self) -> None:
        """Put back everything that has changed. Call ``stop`` first."""
        state, tables = self._state, self._tables
        for (_, key), (table, old) in self._rows.items():
            table.put_accepted(key, old)
        self._sessions.undo()
        if self._requests:
            self._state.requests.undo(self._requests)
        state.set_counters(self._counters)
        tables.size_bound = self._size_bound
        tables.rewritten_rows = tables.copied_rows = tables.hidden_rows = 0
        self._counts.quota_refusals, self._counts.evicted_records = self._metrics
        self._answers.checkpoints.answers, self._diagnostics.explanations = self._checksums, self._explanations
        state.recordings -= 1

    def new_shared_timers(self) -> Iterator[tuple[int, TimerRow]]:
        """Yield the timers that were set on the cluster clock and are still pending, with their deadlines."""
        timers = self._state.system.timers
        for name, key in self._rows:
            if name == timers.name and (timer := timers.rows.get(key)) is not None:
                yield key[0], timer

    def effects(self, changes: Sequence[RevisionChanges], events: list[SessionEvent]) -> Effects:
        """Return the effects of the one entry that has run, which has had these changes and session events."""
        counts, records = self._counts, self._state.requests.records
        origins: dict[tuple[Any, ...], int] = {}
        framed: dict[tuple[str, Any], Any] = {}
        frames = self._frames(changes, origins, framed)
        rows = [
            self._encoded(table, place[1], last, new)
            for place, (table, old) in self._rows.items()
            if (new := table.rows.get(place[1], ABSENT)) is not (last := framed.get(place, old))
            # An operator's call waits until its system row is a new object, even one with the same bytes.
            and (table.owner == SYSTEM or table.differs(last, new))
        ]
        keys = reversed(dict.fromkeys(change.key for change in reversed(self._requests)))
        return Effects(
            start=self._counters[0],
            counters=self._state.counters(),
            tables=list(self._places),
            origins=list(origins),
            frames=frames,
            rows=rows,
            sessions=self._sessions.encode(),
            requests=[(key, (record := records.get(key)) and record.encode()) for key in keys],
            outcomes=self._outcomes(),
            events=[(event.kind, event.session, event.nonce, event.serial) for event in events],
            explanations=self._diagnostics.explanations.listed(),
            metrics=(counts.quota_refusals - self._metrics[0], counts.evicted_records - self._metrics[1]),
        )

    def _frames(
        self,
        revisions: Sequence[RevisionChanges],
        origins: dict[tuple[Any, ...], int],
        framed: dict[tuple[str, Any], Any],
    ) -> list[EncodedFrame]:
        """Encode the frames. Add their origins to ``origins``, and their rows to ``framed``."""
        start, last_wall_ns, recorded = self._counters[0], self._state.wall_ns, self._rows
        frames: list[EncodedFrame] = []
        for revision, _, wall_ns, changes, session, first, command, sender in revisions:
            rows = []
            for name, key, old, new in changes:
                if name not in TIMER_TABLES:  # only the last value of a timer matters
                    framed[name, key] = new
                    rows.append(self._encoded(recorded[name, key][0], key, old, new))
            if rows:
                origin = origins.setdefault((command, session, sender), len(origins))
                frames.append((revision - start, first - start, wall_ns - last_wall_ns, origin, rows))
        return frames

    def _encoded(self, table: Table[Any, Any], key: Any, old: Any, new: Any) -> EncodedRow:
        data: Any = None
        if new is not ABSENT:
            data = table.row_codec.encode_accepted(new)
            if len(data) > LARGE_BYTES and old is not ABSENT:
                data = patch_or_whole(table.row_codec.encode_accepted(old), data)
        self._tables.count_progress(1)
        return self._places.setdefault(table.name, len(self._places)), table.key_codec.encode_accepted(key), data

    def _outcomes(self) -> list[tuple[int, int, int, bytes | None]]:
        found: list[tuple[int, int, int, bytes | None]] = []
        last_id, answers = 0, {}
        for session_id, sequence, kind, data in self._answers.outcomes:
            if session_id != last_id:
                last_id, session = session_id, self._state.sessions.get(session_id)
                answers = {} if session is None else session.answers
            is_stored = sequence in answers and answers[sequence].data is data
            found.append((session_id, sequence, kind, None if is_stored else data))
        return found
