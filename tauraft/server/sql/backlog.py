"""Collects the row changes that wait to be written to the history, in batches. Use it only on the engine's loop.

A batch carries everything that is needed to convert its changes to text, as it was when they were made. The text is
therefore the same on every member, however late it is written (SAFETY 130).

Changes are missing, and the next batch follows a *gap*, in these cases:

- The replica has installed a snapshot.
- The backlog has outgrown its limits although applying has waited for it (SAFETY 132).
- One entry has replaced more rows than the whole history may hold.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import field
from typing import Any, Final

from tauraft.fsm import Table
from tauraft.records import dataclass
from tauraft.server.sql.columns import LARGE_BYTES, TableShape, describe_table
from tauraft.server.sql.history import HistoryEnd
from tauraft.server.sql.lines import UPGRADE, reshaped_by
from tauraft.server.state_machine import Machine, RevisionChanges, levels
from tauraft.util.logs import get_logger
from tauraft.util.names import SYSTEM

FLUSH_CHANGES: Final = 512  # flushing thousands would pause all replicas for tens of milliseconds at once
BATCH_CHANGES: Final = 8_192
BATCH_BYTES: Final = 4 << 20
BEHIND_CHANGES: Final = 25_000
BEHIND_BYTES: Final = 16 << 20
BEHIND_SHARED_BYTES: Final = 512 << 20  # writing this much takes a few seconds, for which a query would wait
MAX_CHANGES: Final = 100_000
# The limit on the size of the new rows that wait to be written. Replaced rows do not count, because they were in memory
# anyway, and because a large deletion is what people most want to look up afterwards. They are limited only by the size
# of the history.
MAX_BYTES: Final = 64 << 20
MIN_BUDGET_BYTES: Final = 32 << 20  # this many bytes of unwritten rows are kept, however little memory the node has
MAX_UPGRADED_ROWS: Final = 10_000  # a table counts as reshaped if ``upgrade`` writes more of its rows

_log = get_logger("tauraft.sql")


@dataclass(slots=True, eq=False)
class Batch:
    """The changes of consecutive revisions. The history reaches ``end`` once they are written."""

    gap_end: HistoryEnd | None = None  # set if the changes up to this position are missing
    is_reshaped: bool = False  # a plugin's rows have changed in a way that the frames do not show
    frames: list[RevisionChanges] = field(default_factory=list)
    changes: int = 0
    new_bytes: int = 0
    old_bytes: int = 0
    shared_bytes: int = 0  # of fields that a change has left alone, which must be written but take no more memory
    # These fields are set when the batch is closed.
    end: HistoryEnd = HistoryEnd(0, 0)
    shapes: dict[str, TableShape] = field(default_factory=dict)
    undeclared: frozenset[str] = frozenset()  # the tables that this code lacks
    has_origins: bool = False

    @property
    def size_bytes(self) -> int:
        return self.new_bytes + self.old_bytes


class Backlog:
    """Follows ``machine`` until ``close``. It calls ``on_due`` when there is enough to write, and ``on_behind`` after
    each entry while there is too much, with True if that is over half of the limit.

    Unless ``is_recording``, it collects nothing until ``start_recording`` is called, or a plugin is upgraded.
    """

    def __init__(
        self,
        machine: Machine,
        history_bytes: int,
        *,
        is_recording: bool,
        on_due: Callable[[], object],
        on_behind: Callable[[bool], object],
    ) -> None:
        self._machine, self._on_due, self._on_behind = machine, on_due, on_behind
        self._history_bytes = history_bytes
        self.is_recording = is_recording
        self.batches: deque[Batch] = deque()  # the closed ones, oldest first
        self._open = Batch()
        self.writing: Batch | None = None
        self.written_revision = 0  # the history has the changes up to here, which a replay of the log repeats
        # Returns how much memory the waiting rows and those being written may take together, or None if it is unknown.
        self.budget_bytes: Callable[[], int | None] = lambda: None
        log = machine.change_log
        # The totals after the previous entry.
        self._counted = machine.counts.applied_bytes, log.total_bytes, log.replaced_bytes, log.end
        self._generation, self._level = machine.generation, machine.state.level
        self._shapes: dict[str, tuple[Table[Any, Any], TableShape]] = {}
        machine.listeners.on_changes.append(self._record)

    def close(self) -> None:
        self._machine.listeners.on_changes.remove(self._record)

    def position(self) -> HistoryEnd:
        machine = self._machine
        return HistoryEnd(machine.state.revision, machine.applied_index, machine.state.present_ns // 1_000)

    def tables(self) -> dict[str, tuple[Table[Any, Any], TableShape]]:
        """Return each plugin table with its SQL description, by name, except for hidden and undeclared ones."""
        found = {}
        for table in self._machine.tables:
            if table.owner != SYSTEM and table.is_declared and not table.is_hidden:
                known = self._shapes.get(table.name)
                found[table.name] = known if known and known[0] is table else (table, _shape_of(table))
        self._shapes = found
        return found

    def shapes(self) -> dict[str, TableShape]:
        return {name: shape for name, (_, shape) in self.tables().items()}

    def start_recording(self, end: int | None = None) -> None:
        """Begin with the changes that the machine's change log still has, before the frame number ``end``."""
        if not self.is_recording:
            log = self._machine.change_log
            frames = log.frames(log.first, max(0, (log.end if end is None else end) - log.first))
            self.is_recording, self._generation, self._level = True, self._machine.generation, self._machine.state.level
            self._open = (
                Batch(HistoryEnd(log.base, 0), frames=list(frames)) if self._history_bytes else Batch(self.position())
            )

    def close_batch(self) -> None:
        """Add a batch that reaches the machine's present position, if its state can be trusted."""
        machine = self._machine
        if machine.state.is_discarded or machine.receipts.difference is not None:
            self.close_early()
        else:
            self._note_snapshot()
            self._close(self.position())

    def _record(self, frames: Sequence[RevisionChanges]) -> None:
        """Queue the row changes of one log entry."""
        machine, log = self._machine, self._machine.change_log
        applied_bytes, total_bytes, replaced_bytes, log_end = self._counted
        self._counted = machine.counts.applied_bytes, log.total_bytes, log.replaced_bytes, log.end
        upgraded = machine.activation.reshaped
        if upgraded and self._history_bytes:
            self.start_recording(log_end)  # later, the types of the older rows would be unknown
        if not self.is_recording or frames[-1].revision <= self.written_revision:
            return
        if machine.generation != self._generation:
            self._note_snapshot()
        if machine.state.level != self._level:
            self.close_early()
            self._level = machine.state.level
        # The change log measures only the plugins' rows. For the system's rows, such as timers, the size of the entry
        # itself serves as an estimate.
        old_bytes = log.replaced_bytes - replaced_bytes
        if old_bytes > MAX_BYTES and old_bytes > self._history_bytes:
            self.close_early()
            self._leave_gap(f"{old_bytes >> 20} MiB of rows were replaced, which is more than history can hold")
            return
        for frame in frames:
            if upgraded and (plugin := reshaped_by(frame.changes)):
                frame = self._mark_upgrade(plugin, frame)
            self._open.frames.append(frame)
            self._open.changes += len(frame.changes)
        batch = self._open
        new_bytes = log.total_bytes - total_bytes - old_bytes
        if old_bytes > LARGE_BYTES and new_bytes > LARGE_BYTES:
            shared_bytes = min(_shared_bytes(frames), old_bytes)
            new_bytes, old_bytes = new_bytes - shared_bytes, old_bytes - shared_bytes
            batch.shared_bytes += 2 * shared_bytes
        batch.new_bytes += max(machine.counts.applied_bytes - applied_bytes, new_bytes)
        batch.old_bytes += old_bytes
        if batch.changes >= BATCH_CHANGES or batch.new_bytes + batch.old_bytes + batch.shared_bytes >= BATCH_BYTES:
            self._close(self.position())
        if self.batches:
            self._on_due()
            if self.is_behind:
                self._wait_or_drop()
        elif batch.changes >= FLUSH_CHANGES:
            self._on_due()

    @property
    def is_behind(self) -> bool:
        waiting = [*self.batches, self._open]
        size_bytes, changes = sum(one.size_bytes for one in waiting), sum(one.changes for one in waiting)
        shared_bytes = sum(one.shared_bytes for one in waiting)
        return size_bytes > BEHIND_BYTES or changes > BEHIND_CHANGES or shared_bytes > BEHIND_SHARED_BYTES

    def _wait_or_drop(self) -> None:
        waiting = [*self.batches, self._open]
        # The largest batch does not count, because waiting cannot make one entry smaller.
        waiting.remove(max(waiting, key=lambda one: max(one.size_bytes / MAX_BYTES, one.changes / MAX_CHANGES)))
        size_bytes, changes = sum(one.size_bytes for one in waiting), sum(one.changes for one in waiting)
        new_bytes = sum(one.new_bytes for one in waiting)
        held_bytes = size_bytes + (self.writing.size_bytes if self.writing else 0)
        budget_bytes = max(MIN_BUDGET_BYTES, self.budget_bytes() or 2 * held_bytes)
        share = max(changes / MAX_CHANGES, new_bytes / MAX_BYTES, size_bytes / (MAX_BYTES + self._history_bytes))
        if share > 1:
            self.drop("rows changed faster than they could be recorded")
        elif size_bytes > BEHIND_BYTES and held_bytes > budget_bytes:
            self.drop("this node has too little memory for the rows that were waiting to be recorded")
        else:
            self._on_behind(share > 0.5 or 2 * held_bytes > budget_bytes)

    def drop(self, reason: str) -> None:
        """Forget all waiting changes."""
        self.batches.clear()
        self._leave_gap(reason)

    def _leave_gap(self, reason: str) -> None:
        _log.warning(
            "this member's history has a gap before revision %d, because %s", self._machine.state.revision, reason
        )
        self._open = Batch(self.position())
        self._on_due()

    def _note_snapshot(self) -> None:
        machine = self._machine
        if machine.generation != self._generation:
            self._generation, self._level = machine.generation, machine.state.level
            self._open = Batch(HistoryEnd(machine.change_log.restarted_at, 0))

    def close_early(self) -> None:
        """Close the open batch at its last change, because the machine has moved on, or is about to."""
        if self._open.frames:
            last = self._open.frames[-1]
            self._close(HistoryEnd(last.revision, 0, last.wall_ns // 1_000))  # an index that is too low is safe
        elif self._open.gap_end is not None:
            self._close(self._open.gap_end)

    def _close(self, end: HistoryEnd) -> None:
        batch, machine = self._open, self._machine
        batch.end, batch.has_origins = end, self._level >= levels.NAMES_SENDERS
        if batch.frames:
            batch.shapes = self.shapes()
            batch.undeclared = frozenset([table.name for table in machine.tables if not table.is_declared])
        self.batches.append(batch)
        self._open = Batch()

    def _mark_upgrade(self, plugin: str, frame: RevisionChanges) -> RevisionChanges:
        """Begin a batch for the plugin's new version, and return ``frame`` without the rows of its reshaped tables."""
        machine = self._machine
        earlier = [table for table in machine.activation.reshaped[plugin] if not table.is_hidden]
        if self._open.frames:
            self.close_early()
            closed = self.batches[-1]
            for table in (one for tables in machine.activation.reshaped.values() for one in tables):
                if table.is_declared and not table.is_hidden:
                    closed.shapes[table.name] = _shape_of(table)
                elif not table.is_declared:
                    closed.shapes.pop(table.name, None)
                    closed.undeclared |= {table.name}
        self._open.is_reshaped = True
        kept, replaced = set[str](), set[str]()
        if self._level >= levels.NAMES_SENDERS:
            current = [table for table in machine.tables if table.owner == plugin and not table.is_hidden]
            written, shared = Counter(change[0] for change in frame.changes), set(map(id, current))
            kept = {one.name for one in earlier if id(one) in shared and written[one.name] <= MAX_UPGRADED_ROWS}
            replaced = {one.name for one in (*earlier, *filter(len, current))} - kept
        changes = [one for one in frame.changes if one[0] in kept or not one[0].startswith(f"{plugin}/")]
        return frame._replace(changes=[*changes, (UPGRADE, plugin, kept, replaced)])


def _shared_bytes(frames: Sequence[RevisionChanges]) -> int:
    """Return the size of the text and bytes fields that are the same object in the old and the new row of a change."""
    total = 0
    for frame in frames:
        for _, _, old, new in frame.changes:
            for name in getattr(new, "__dataclass_fields__", ()):
                value = getattr(new, name, None)
                if value is getattr(old, name, None) and isinstance(value, bytes | str):
                    total += len(value)
    return total


def _shape_of(table: Table[Any, Any]) -> TableShape:
    return describe_table(table.name, table.key_codec.schema, table.row_codec.schema)
