"""Notes the earlier value of everything that running entries change, to describe the changes and to undo them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tauraft.fsm import Table
from tauraft.fsm.tables import ABSENT
from tauraft.server.state_machine.effects.format import Effects, EncodedFrame, EncodedRow
from tauraft.server.state_machine.effects.row_patches import LARGE_BYTES, patch_or_whole
from tauraft.server.state_machine.handlers.plugin_errors import Explanations
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.sessions.answers import Answers
from tauraft.server.state_machine.sessions.changes import SessionChanges
from tauraft.server.state_machine.sessions.request_ledger import LedgerChange
from tauraft.server.state_machine.sessions.store import SessionEvent
from tauraft.server.state_machine.tables import TimerRow
from tauraft.server.state_machine.timers import TIMER_TABLES
from tauraft.util.names import SYSTEM


class Recording:
    """Records from its creation until ``stop``. Several recordings must be undone in reverse order (SAFETY 113)."""

    def __init__(self, runner: Runner, answers: Answers) -> None:
        self._runner, self._answers, self._tables = runner, answers, runner.tables
        self._rows: dict[tuple[str, Any], tuple[Table[Any, Any], Any]] = {}
        self._sessions = SessionChanges(runner.sessions)
        self._requests: list[LedgerChange] = []
        self._places: dict[str, int] = {}  # of the tables in the effects
        self._counters, self._size_bound = runner.counters(), runner.tables.size_bound
        self.order = runner.timers.order  # at the start
        self._metrics = runner.quota_refusals, runner.evicted_records
        self._checksums, answers.checkpoints.answers = answers.checkpoints.answers, {}
        self._explanations, runner.explanations = runner.explanations, Explanations()
        runner.tables.views.append(self)
        runner.sessions.observer, answers.requests.changes = self._sessions, self._requests

    def preserve(self, table: Table[Any, Any], key: Any, old: Any) -> None:
        self._rows.setdefault((table.name, key), (table, old))

    def stop(self) -> None:
        self._tables.views.remove(self)
        self._runner.sessions.observer = self._answers.requests.changes = None

    def undo(self) -> None:
        """Put back everything that has changed. Call ``stop`` first."""
        runner, tables = self._runner, self._tables
        for (_, key), (table, old) in self._rows.items():
            table.put_accepted(key, old)
        self._sessions.undo()
        if self._requests:
            self._answers.requests.undo(self._requests)
        runner.set_counters(self._counters)
        tables.size_bound = self._size_bound
        tables.rewritten_rows = tables.copied_rows = tables.hidden_rows = 0
        runner.quota_refusals, runner.evicted_records = self._metrics
        self._answers.checkpoints.answers, runner.explanations = self._checksums, self._explanations

    def new_shared_timers(self) -> Iterator[tuple[int, TimerRow]]:
        """Yield the timers that were set on the cluster clock and are still pending, with their deadlines."""
        timers = self._runner.system.timers
        for name, key in self._rows:
            if name == timers.name and (timer := timers.rows.get(key)) is not None:
                yield key[0], timer

    def effects(self, events: list[SessionEvent]) -> Effects:
        """Return the effects of the one entry that has run, which has had these session events."""
        runner, records = self._runner, self._answers.requests.records
        origins: dict[tuple[Any, ...], int] = {}
        framed: dict[tuple[str, Any], Any] = {}
        frames = self._frames(origins, framed)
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
            counters=runner.counters(),
            tables=list(self._places),
            origins=list(origins),
            frames=frames,
            rows=rows,
            sessions=self._sessions.encode(),
            requests=[(key, (record := records.get(key)) and record.encode()) for key in keys],
            outcomes=self._outcomes(),
            events=[(event.kind, event.session, event.nonce, event.serial) for event in events],
            explanations=runner.explanations.listed(),
            metrics=(runner.quota_refusals - self._metrics[0], runner.evicted_records - self._metrics[1]),
        )

    def _frames(self, origins: dict[tuple[Any, ...], int], framed: dict[tuple[str, Any], Any]) -> list[EncodedFrame]:
        """Encode the frames. Add their origins to ``origins``, and their rows to ``framed``."""
        start, last_wall_ns, recorded = self._counters[0], self._runner.wall_ns, self._rows
        frames: list[EncodedFrame] = []
        for revision, _, wall_ns, changes, session, first, command, sender in self._runner.changes:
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
                last_id, session = session_id, self._runner.sessions.get(session_id)
                answers = {} if session is None else session.answers
            is_stored = sequence in answers and answers[sequence].data is data
            found.append((session_id, sequence, kind, None if is_stored else data))
        return found
