"""Writes the effects of prepared entries to the state, without running any handler."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import batched
from operator import add
from typing import Any

from tauraft.errors import PluginMissing
from tauraft.fsm import Table
from tauraft.fsm.tables import ABSENT, MANY_ROWS, PROGRESS_ROWS, Change
from tauraft.fsm.tables.kept import StoredCodec
from tauraft.fsm.tables.uncollected import untrack
from tauraft.fsm.tables.undeclared import undeclared_table
from tauraft.server.state_machine.batch import Batch
from tauraft.server.state_machine.change_log import RevisionChanges
from tauraft.server.state_machine.effects.format import Effects, EncodedRow
from tauraft.server.state_machine.effects.row_patches import patched, share_fields
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.sessions.answers import Answers
from tauraft.server.state_machine.sessions.changes import KINDS, write_change
from tauraft.server.state_machine.sessions.request_ledger import Record
from tauraft.server.state_machine.sessions.session_runner import SessionRunner
from tauraft.server.state_machine.sessions.store import Outcome, Sender, SessionEvent
from tauraft.util.names import is_bundled


class EffectsWriter:
    """Applies prepared entries. It reports their changes, outcomes and events in the same places as running them would."""

    def __init__(self, runner: Runner, answers: Answers, session_runner: SessionRunner) -> None:
        self._runner, self._answers, self._session_runner = runner, answers, session_runner
        self._state = runner.state
        self._fits = True

    def write(self, batch: Batch) -> bool:
        """Apply one piece of some effects, and return whether they were made for this state.

        If not, as much as possible is written all the same, because a recovery has no better state to fetch.
        """
        runner, pieces = self._runner, self._state.system.pieces
        self._answers.outcomes, self._session_runner.events, runner.changes = [], [], []
        runner.log_lines.clear()
        self._fits = True
        (number, count), data = batch.piece, batch.effects
        if number == count - 1:
            self._write(Effects.decode(b"".join([*pieces.values(), data]) if number else data))
        if pieces.rows and number in (0, count - 1):  # a deposed leader may have left some pieces behind
            for key in list(pieces):
                pieces.put_accepted(key, ABSENT)
        if number < count - 1:
            pieces.put_accepted(number, data, len(data))
        return self._fits

    def _write(self, effects: Effects) -> None:
        runner, start = self._runner, effects.start
        tables = list(map(self._table_named, effects.tables))
        origins = [(session, command, sender and Sender(*sender)) for command, session, sender in effects.origins]
        self._fits = start == runner.state.revision
        _, now_ns, last_wall_ns, *_ = effects.counters
        for revision, first, wall_ns, origin, rows in effects.frames:
            session, command, sender = origins[origin]
            if changes := self._write_rows(rows, tables):
                runner.changes.append(
                    RevisionChanges(
                        start + revision, now_ns, last_wall_ns + wall_ns, changes, session, start + first, command, sender
                    )
                )  # fmt: skip
        if effects.rows:
            self._write_rows(effects.rows, tables)
            runner.state.tables.hidden_rows += len(effects.rows)
        runner.state.set_counters(effects.counters)
        for change in effects.sessions:
            self._fits &= write_change(runner.state.sessions, change)
        for key, record in effects.requests:
            self._state.requests.put(key, record and Record.decode(key, record))
        self._report(effects)

    def _write_rows(self, rows: Sequence[EncodedRow], tables: Sequence[Table[Any, Any]]) -> list[Change]:
        written = _write_in_bulk(rows, tables) if len(rows) >= MANY_ROWS else {}
        changes = []
        for position, (place, key_data, data) in enumerate(rows):
            if change := written.get(position) or self._write_row(tables[place], key_data, data):
                untrack(change)
                changes.append(change)
        return changes

    def _write_row(self, table: Table[Any, Any], key_data: bytes, data: Any) -> Change | None:
        key = table.key_codec.decode(key_data)
        if data is None:
            return table.name, key, table.put_accepted(key, ABSENT), ABSENT
        old = ABSENT
        if type(data) is list:
            old = table.rows.get(key, ABSENT)
            data = None if old is ABSENT else patched(table.row_codec.encode_accepted(old), data)
            if data is None:
                self._fits = False
                return None
        row = table.row_codec.decode(data)
        if old is not ABSENT:
            share_fields(old, row)
        return table.name, key, table.put_accepted(key, row, len(key_data) + len(data)), row

    def _table_named(self, name: str) -> Table[Any, Any]:
        runner, state = self._runner, self._state
        if (table := state.tables.find(name)) is not None:
            return table
        owner = name.rpartition("/")[0]
        if runner.wake(owner) is None or (is_bundled(owner) and state.tables.find(name) is None):
            raise PluginMissing(f"the log has rows of the table {name}, which this process lacks")
        if state.tables.find(name) is None:
            state.tables.add(undeclared_table(name))  # SAFETY 116
        return state.tables[name]

    def _report(self, effects: Effects) -> None:
        runner, outcomes = self._runner, self._answers.outcomes
        last_id, answers = 0, {}
        for session_id, sequence, kind, data in effects.outcomes if self._fits else ():
            if session_id != last_id:
                last_id, session = session_id, runner.state.sessions.get(session_id)
                answers = {} if session is None else session.answers
            outcomes.append(
                Outcome(session_id, sequence, KINDS[kind], answers[sequence].data if data is None else data)
            )
        self._session_runner.events += [SessionEvent(*event) for event in effects.events]
        for explanation in effects.explanations:
            runner.diagnostics.explanations.keep(*explanation)
        runner.counts.quota_refusals += effects.metrics[0]
        runner.counts.evicted_records += effects.metrics[1]


def _write_in_bulk(rows: Sequence[EncodedRow], tables: Sequence[Table[Any, Any]]) -> dict[int, Change]:
    """Write the whole rows of each third-party table that gets many, and return their changes by position in ``rows``.

    Decoding and indexing them together is faster. No key occurs twice in ``rows``, so the order of the
    writes does not matter.
    """
    positions_of = defaultdict[int, list[int]](list)
    for position, (place, _, data) in enumerate(rows):
        if type(data) is bytes:
            positions_of[place].append(position)
    changes = {}
    for place, positions in positions_of.items():
        table = tables[place]
        key_codec, row_codec = table.key_codec, table.row_codec
        if len(positions) < MANY_ROWS or type(key_codec) is not StoredCodec or type(row_codec) is not StoredCodec:
            continue
        for batch in batched(positions, PROGRESS_ROWS, strict=False):
            _, key_data, row_data = zip(*map(rows.__getitem__, batch), strict=True)
            pairs = list(zip(key_codec.decode_all(key_data), row_codec.decode_all(row_data), strict=True))
            old_rows = table.put_all_accepted(pairs, map(add, map(len, key_data), map(len, row_data)))
            for position, (key, row), old in zip(batch, pairs, old_rows, strict=True):
                changes[position] = table.name, key, old, row
    return changes
