"""Keeps the most recent row changes in memory, to serve watches and reads at recent revisions.

A *frame* (``RevisionChanges``) holds the rows that one command, one transaction or the end of one session has changed.
Changes to system tables are ignored.

The change log drops its oldest frames when their total size exceeds ``max_bytes``. ``base`` is the revision of the
newest dropped frame. Reading from an earlier revision raises ``Compacted``.

History is also lost in these cases:

- The process starts again. The change log then holds the changes since the last snapshot.
- A snapshot is installed. The old frames no longer lead to the current state, so all of them are dropped.
- A plugin is upgraded. Its older rows no longer fit its tables, so that plugin's history becomes unreadable.
  ``base_of`` returns the revision from which a plugin can still be read.

The method ``at`` reads a past state. To find a key's row at revision r, it looks for the first change to that key after
r, and takes the old row from that change. If the key has not changed since r, it takes the current row. The old rows
are collected once for each requested (table, revision), and the last few collections are cached for paginated reads.

Rows are immutable and shared with the tables, so a frame uses little extra memory at first. Once later commands have
replaced those rows in the tables, however, only the frame keeps them in memory. Both the old and the new rows of a
frame therefore count towards ``max_bytes``.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from heapq import merge
from typing import Any, Final, NamedTuple, TypeAlias

from sortedcontainers import SortedDict

from tauraft.errors import Compacted, InvalidCommand
from tauraft.fsm.codecs.codec import codec_of
from tauraft.fsm.codecs.registrations import registered
from tauraft.fsm.frozen import FrozenMap, OrderedFrozenSet
from tauraft.fsm.schema import HAS_CUSTOM, Enumeration, FixedTuple, OneOf, Record, Repeated, Scalar, Schema, Union
from tauraft.fsm.tables import ABSENT, Change, Table, TableSet
from tauraft.fsm.tables.kept import FIRST_KEPT_KEY, KEPT, readable, readable_pairs
from tauraft.fsm.tables.uncollected import untrack
from tauraft.server.state_machine.sessions.store import Sender
from tauraft.util.names import SYSTEM

MAX_BYTES: Final = 24 << 20
# The memory overhead of the Python objects, excluding the text and bytes in them. (With both constants set to 150,
# 71,000 puts of 100 bytes used 40 MB.)
FRAME_BYTES: Final = 180
CHANGE_BYTES: Final = 200
KEPT_PASTS: Final = 4


# A NamedTuple, because there is one per command and a frozen dataclass takes three times as long to create.
Weigh: TypeAlias = Callable[[Any], int]


class RevisionChanges(NamedTuple):
    """The rows that one executed command changed, also called a *frame*.

    ``session`` is the session that sent the command, or None if a timer or the end of a session caused the changes.

    One command may use several revisions. ``first`` is the lowest of them, and ``revision`` is the highest.

    ``command`` names the command as PLUGIN/TAG, and is empty if no command has run. A timer's command has no ``sender``.
    """

    revision: int
    now_ns: int
    wall_ns: int
    changes: Sequence[Change]
    session: int | None
    first: int
    command: str = ""
    sender: Sender | None = None


class ChangeLog:
    """A bounded in-memory log of recent row changes, for watches and past reads. Use it only on the engine's loop."""

    def __init__(self, tables: TableSet, wake: Callable[[str], object], max_bytes: int = MAX_BYTES) -> None:
        self._wake = wake  # adds the tables of a dormant plugin, given its name
        self.base = 0  # frames up to this revision were dropped
        self.revision = 0  # the current revision of the state, up to which frames are recorded
        self.now_ns = 0
        self._base_now_ns = 0  # the cluster time at ``base``
        # After each of these revisions, the data clock was so far ahead of the cluster clock (SAFETY 123).
        self._stops: list[tuple[int, int]] = [(-1, 0)]
        self.total_bytes = 0  # the size of all frames recorded so far, including dropped ones
        self.replaced_bytes = 0  # the part of ``total_bytes`` that is due to old rows
        self.restarts = 0
        self.restarted_at = 0  # the revision of the last snapshot that replaced the state
        # The numbers of the oldest retained frame and of the next frame. Frame numbers are never reused.
        self.first = self.end = 0
        self._tables = tables
        self._max_bytes = max_bytes
        self._frames: list[RevisionChanges] = []
        self._entries: deque[tuple[int, int]] = deque()  # for each entry: how many frames, their size in bytes
        self._gone = 0  # how many frames at the front of the list are dropped but not deleted yet
        self._cut = 0  # frames deleted from the list so far; add this to a list index to get a frame number
        self._bytes = 0
        self._weighers: dict[str, tuple[Weigh | None, Weigh | None] | None] = {}
        self._keeping_changes = 0  # the count of ``tables`` for which the weighers were made
        self._pasts: dict[tuple[str, int], _Past] = {}
        self.reshaped_at: dict[str, int] = {}  # by plugin: the revision of its last upgrade

    # ---- writing ----

    def advance(self, revision: int, now_ns: int, stopped_ns: int) -> None:
        """Note the revision and the clocks after a log entry."""
        if stopped_ns != self._stops[-1][1]:
            del self._stops[: self._stop_before(self.base)]
            self._stops.append((self.revision, stopped_ns))
        self.revision, self.now_ns = revision, now_ns

    def record(self, frames: Sequence[RevisionChanges]) -> None:
        """Add the row changes of one log entry, in the order of their revisions."""
        weighers = self._weighers
        if self._keeping_changes != self._tables.keeping_changes:
            self._keeping_changes = self._tables.keeping_changes
            weighers.clear()
        weight, replaced, count = FRAME_BYTES * len(frames), 0, 0
        for frame in frames:
            foreign = 0  # the number of changes to system tables
            for name, key, old, new in frame.changes:
                try:
                    weigher = weighers[name]
                except KeyError:
                    weigher = weighers[name] = self._weigher(name)
                if weigher is None:
                    foreign += 1
                    continue
                weigh_key, weigh_row = weigher
                weight += CHANGE_BYTES if weigh_key is None else CHANGE_BYTES + weigh_key(key)
                if weigh_row is not None:
                    if old is not ABSENT:
                        replaced += weigh_row(old)
                    if new is not ABSENT:
                        weight += weigh_row(new)
            if foreign == len(frame.changes):
                continue
            if foreign:
                frame = frame._replace(changes=[change for change in frame.changes if weighers[change[0]] is not None])
            untrack(frame)
            untrack(frame.changes)
            self._frames.append(frame)
            count += 1
        if not count:
            return
        weight += replaced
        self.replaced_bytes += replaced
        self.end += count
        self._entries.append((count, weight))
        self._bytes += weight
        self.total_bytes += weight
        if self._bytes > self._max_bytes:
            self._evict()

    def record_reshaping(self, frames: Sequence[RevisionChanges], plugins: Collection[str]) -> None:
        """Record the changes of a log entry that upgraded or retired ``plugins``.

        Their earlier changes can no longer be read, because the old rows do not fit the new tables.
        """
        self.reshaped_at |= dict.fromkeys(plugins, self.revision)
        self._pasts.clear()
        self._weighers.clear()
        self.restarts += 1
        theirs = tuple(f"{plugin}/" for plugin in plugins)
        self.record(
            [
                frame._replace(changes=[one for one in frame.changes if not one[0].startswith(theirs)])
                for frame in frames
            ]
        )

    def restart(self, revision: int, now_ns: int, stopped_ns: int = 0) -> None:
        """Drop all frames after a snapshot has replaced the state, and continue from ``revision``."""
        self._cut = self.first = self.end
        self._frames, self._gone, self._bytes = [], 0, 0
        self._entries.clear()
        self._pasts.clear()
        self._weighers.clear()
        self.reshaped_at.clear()
        self.base = self.revision = self.restarted_at = revision
        self.now_ns = self._base_now_ns = now_ns
        self._stops = [(-1, stopped_ns)]
        self.restarts += 1

    def _evict(self) -> None:
        while self._bytes > self._max_bytes:
            count, weight = self._entries.popleft()
            end = self._gone + count
            self.base, self._base_now_ns = self._frames[end - 1].revision, self._frames[end - 1].now_ns
            self._bytes -= weight
            # Free the frames now; their places in the list are deleted later, many at once.
            self._frames[self._gone : end] = [_EVICTED] * count
            self._gone, self.first = end, self._cut + end
        if self._gone > 1024 and self._gone * 2 > len(self._frames):
            del self._frames[: self._gone]
            self._cut += self._gone
            self._gone = 0
        self._pasts = {place: past for place, past in self._pasts.items() if place[1] >= self.base}

    def _weigher(self, name: str) -> tuple[Weigh | None, Weigh | None] | None:
        if name.startswith(f"{SYSTEM}/"):
            return None
        table = self._tables[name]
        weigh_key, weigh_row = weigher(table.key_codec.schema), weigher(table.row_codec.schema)
        return (_or_kept(weigh_key), _or_kept(weigh_row)) if table.is_keeping else (weigh_key, weigh_row)

    # ---- reading ----

    def table(self, name: str) -> Table[Any, Any] | None:
        """Return the plugin table with this name, or None if it does not exist or is a system table."""
        self._wake(name.partition("/")[0])
        return None if name.startswith(f"{SYSTEM}/") else self._tables.find(name)

    def base_of(self, table: str) -> int:
        """Return the oldest revision at which the table of this name can be read."""
        return max(self.base, self.reshaped_at.get(table.partition("/")[0], 0))

    @property
    def data_ns(self) -> int:
        return self.now_ns + self._stops[-1][1]

    def data_ns_at(self, revision: int) -> int:
        """Return the data clock's time of the last change up to ``revision``. Requires ``revision >= self.base``."""
        place = bisect_right(self._frames, revision, lo=self._gone, key=_last_revision)
        now_ns = self._frames[place - 1].now_ns if place > self._gone else self._base_now_ns
        return now_ns + self._stops[self._stop_before(revision)][1]

    def _stop_before(self, revision: int) -> int:
        return max(0, bisect_left(self._stops, (revision, 0)) - 1)

    def number_after(self, revision: int) -> int:
        """Return the number of the first frame that ends after ``revision``. Requires ``revision >= self.base``."""
        return self._cut + bisect_right(self._frames, revision, lo=self._gone, key=_last_revision)

    def frames(self, start: int, most: int | None = None) -> Sequence[RevisionChanges]:
        """Return up to ``most`` frames, beginning with number ``start``, which must still be in the log."""
        place = start - self._cut
        return self._frames[place : None if most is None else place + most]

    def at(self, table: Table[Any, Any], revision: int) -> Past:
        """Return a view of ``table`` as it was at ``revision``. The view is valid until the next change.

        Raises ``Compacted`` if the revision is too old, and ``InvalidCommand`` if it is in the future.
        """
        if revision < (oldest := self.base_of(table.name)):
            raise Compacted(
                f"revision {revision} is not remembered any more; the oldest one is {oldest}", oldest=oldest
            )
        if revision > self.revision:
            raise InvalidCommand(f"revision {revision} is not reached yet: the newest one is {self.revision}")
        place = (table.name, revision)
        past = self._pasts.pop(place, None)
        if past is None:
            first = bisect_right(self._frames, revision, lo=self._gone, key=_first_revision)
            past = _Past(self._cut + first)
            while len(self._pasts) >= KEPT_PASTS:
                del self._pasts[next(iter(self._pasts))]
        self._pasts[place] = past
        past.take_back(table.name, self.frames(past.next))
        return Past(table, past.rows)


class Past:
    """A table as it was at an earlier revision (implements ``tauraft.fsm.PastTable``).

    ``replaced`` holds the old value of each row that has changed since that revision. All other rows are read from the
    current ``table``.
    """

    def __init__(self, table: Table[Any, Any], replaced: Any) -> None:
        self._table = table
        self._replaced = replaced

    def get(self, key: Any) -> Any:
        row = self._replaced.get(key, _UNCHANGED)
        if row is _UNCHANGED:
            return self._table.get(key)
        return None if row is ABSENT else readable(self._table.name, row)

    def stored_row(self, key: Any) -> Any:
        """Return a row as the table holds it, which may be a ``KeptRow``, or ``ABSENT``."""
        return self._replaced[key] if key in self._replaced else self._table.rows.get(key, ABSENT)

    def range(self, low: Any = None, high: Any = None) -> Iterator[tuple[Any, Any]]:
        self.check_range(low, high)
        pairs = self.stored_range(low, high)
        return readable_pairs(self._table.name, pairs) if self._table.is_keeping else pairs

    def check_range(self, low: Any, high: Any) -> None:
        """Raise ``Refused`` if a key that this code cannot decode may have been in this range."""
        for key, _ in self.stored_range(FIRST_KEPT_KEY, None) if self._table.is_keeping else ():
            if key.may_lie_between(low, high):
                readable(self._table.name, key)

    def stored_range(self, low: Any, high: Any) -> Iterator[tuple[Any, Any]]:
        """Iterate like ``range``, but over the keys and rows as the table holds them (``Table.stored_range``)."""
        replaced = self._replaced
        if not replaced:
            yield from self._table.stored_range(low, high)
            return
        rows = self._table.rows
        bounds = (True, False)
        last: Any = _UNCHANGED
        for key in merge(rows.irange(low, high, bounds), replaced.irange(low, high, bounds)):
            if key == last:
                continue
            last = key
            row = replaced[key] if key in replaced else rows[key]
            if row is not ABSENT:
                yield key, row


class _Past:
    """Collects the old row of each key that changed after a given revision (``ABSENT`` if the key was new)."""

    def __init__(self, first: int) -> None:
        self.next = first  # the number of the next frame to read
        self.rows: Any = SortedDict()

    def take_back(self, name: str, frames: Sequence[RevisionChanges]) -> None:
        found: dict[Any, Any] = {}
        rows = self.rows
        for frame in frames:
            for table, key, old, _ in frame.changes:
                if table == name and key not in rows:
                    found.setdefault(key, old)
        rows.update(found)  # a single update sorts the keys only once
        self.next += len(frames)


def _last_revision(frame: RevisionChanges) -> int:
    return frame.revision


def _first_revision(frame: RevisionChanges) -> int:
    return frame.first


_UNCHANGED: Final[Any] = object()
_EVICTED: Final = RevisionChanges(0, 0, 0, (), None, 0)


def weigher(schema: Schema) -> Weigh | None:
    """Return a function that estimates the size in bytes of values of the given type.

    Return None if all values of that type are small.
    """
    if schema.traits & HAS_CUSTOM and not isinstance(schema, Record | FixedTuple):
        # The value alone does not show which plugin's registration of its class applies.
        encode = codec_of(schema).encode_accepted
        return lambda value: len(encode(value))
    match schema:
        case Scalar(name="str" | "bytes"):
            return len
        case Scalar(name="Decimal"):
            return _weigh_decimal
        case Scalar() | Enumeration() | OneOf():
            return None
        case Union():
            if schema.optional is not None and weigher(schema.optional) is len:
                return _weigh_text_or_none
            return weigh_value if any(map(weigher, schema.parts)) else None
        case Repeated() if weigher(schema.item) is len:
            return _weigh_texts
        case FixedTuple():
            return _tuple_weigher(list(map(weigher, schema.parts)))
        case Record():
            return _record_weigher(schema)
    return weigh_value


def weigh_value(value: Any) -> int:
    """Estimate the size of any key or row in bytes, from the value alone."""
    kind = type(value)
    if kind is bytes or kind is str:
        return len(value)
    if kind is tuple or kind is OrderedFrozenSet:
        return 8 * len(value) + sum(map(weigh_value, value))
    if kind is FrozenMap:
        return sum(map(weigh_value, value.items()))
    fields = getattr(kind, "__dataclass_fields__", None)
    if fields is None:
        custom = None if value is None or kind is int else registered(kind)
        if custom is not None:
            return len(codec_of(custom).encode_accepted(value))
        return _weigh_decimal(value) if kind.__name__ == "Decimal" else 8
    total = 0
    for name in fields:
        part = getattr(value, name, None)
        total += 8 if part is None or type(part) is int else weigh_value(part)
    return total


def _or_kept(weigh: Weigh | None) -> Weigh:
    """Extend a weigher to kept keys and rows, which hold both their bytes and what was decoded from them."""
    return lambda value: 2 * len(value.data) if type(value) in KEPT else 0 if weigh is None else weigh(value)


def _record_weigher(schema: Record) -> Weigh | None:
    heavy = [(field.name, weigh) for field in schema.fields if (weigh := weigher(field.schema)) is not None]

    def weigh_row(row: Any) -> int:
        total = 0  # This runs for each row of each command, and a generator would double its cost.
        for name, weigh in heavy:
            value = getattr(row, name)
            if value is not None:
                total += weigh(value)
        return total

    return weigh_row if heavy else None


def _tuple_weigher(parts: Sequence[Weigh | None]) -> Weigh:
    heavy = [(place, weigh) for place, weigh in enumerate(parts) if weigh is not None]
    least = 16 * len(parts) - 8 * len(heavy)

    def weigh_tuple(value: tuple[Any, ...]) -> int:
        total = least
        for place, weigh in heavy:
            total += weigh(value[place])
        return total

    return weigh_tuple


def _weigh_decimal(value: Any) -> int:
    return len(str(value))


def _weigh_text_or_none(value: Any) -> int:
    return 0 if value is None else len(value)


def _weigh_texts(values: tuple[Any, ...]) -> int:
    return 8 * len(values) + sum(map(len, values))
