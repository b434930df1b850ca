"""The in-memory index and cache of the on-disk log.

``EntryIndex`` maps each index in ``first..last`` to the entry's position on disk and its term. It uses 8 bytes per
entry, plus one record for each change of term. If a segment file is missing, ``first`` ends up higher than expected,
which is how the log store detects the loss. ``RecentEntries`` caches the newest entries up to a size limit, so that
reading them needs no I/O.

Both are plain data structures. The log store keeps them consistent with the disk.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter

from tauraft.core import Entry, Index, Term

_ENTRY_BYTES = 100  # approximate size of an Entry object without its data
_data_of = attrgetter("data")


class EntryIndex:
    """The disk position (*place*) and term of each log entry.

    A place is a 64-bit number: the high half is the segment number, and the low half is the offset in the segment.
    """

    def __init__(self, first: Index) -> None:
        self.first = first
        self._places = array("Q")
        self._dropped = 0  # the number of leading places that belong to compacted entries
        self._run_starts: list[Index] = []
        self._run_terms: list[Term] = []

    @property
    def last(self) -> Index:
        return self.first + len(self._places) - self._dropped - 1

    def restart(self, first: Index) -> None:
        self.__init__(first)  # type: ignore[misc]

    def place(self, index: Index) -> int:
        return self._places[index - self.first + self._dropped]

    def term(self, index: Index) -> Term:
        return self._run_terms[bisect_right(self._run_starts, index) - 1]

    def extend(self, places: array[int], terms: Sequence[tuple[Index, Term]]) -> None:
        self._places.extend(places)
        for start, term in terms:
            if not self._run_terms or self._run_terms[-1] != term:
                self._run_starts.append(start)
                self._run_terms.append(term)

    def cut_to(self, last: Index) -> None:
        if last < self.first - 1:
            self.restart(last + 1)
        elif last < self.last:
            del self._places[last + 1 - self.first + self._dropped :]
            runs = bisect_right(self._run_starts, last)
            del self._run_starts[runs:], self._run_terms[runs:]

    def drop_to(self, base: Index) -> None:
        if base >= self.last:
            self.restart(base + 1)
        elif base >= self.first:
            self._dropped += base + 1 - self.first
            self.first = base + 1
            if self._dropped > len(self._places) // 2:
                del self._places[: self._dropped]
                self._dropped = 0
            runs = bisect_right(self._run_starts, self.first) - 1
            del self._run_starts[:runs], self._run_terms[:runs]

    def runs(self, first: Index) -> list[tuple[Index, Term]]:
        """Return (first index, term) for each run of entries with the same term, starting at index ``first``."""
        return [
            (max(start, first), term)
            for position, (start, term) in enumerate(zip(self._run_starts, self._run_terms, strict=True))
            if position + 1 == len(self._run_starts) or self._run_starts[position + 1] > first
        ]

    def first_in(self, segment: int) -> Index:
        """Return the index of the first entry in ``segment`` or a later one, or ``last + 1`` if there is none."""
        low, high = self.first, self.last + 1
        while low < high:
            middle = (low + high) // 2
            if self.place(middle) >> 32 < segment:
                low = middle + 1
            else:
                high = middle
        return low

    def offsets(self, first: Index) -> array[int]:
        """Return the offset within its segment of each entry from index ``first`` on."""
        places = self._places[first - self.first + self._dropped :]
        return array("I", (place & 0xFFFFFFFF for place in places))


class RecentEntries:
    """A cache of the newest log entries, limited to ``limit_bytes``."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit = limit_bytes
        self._entries: list[Entry] = []
        self._size = 0

    def clear(self) -> None:
        self._entries.clear()
        self._size = 0

    def append(self, entries: Sequence[Entry]) -> None:
        if self._entries and self._entries[-1].index >= entries[0].index:
            self.cut_to(entries[0].index - 1)
        self._entries.extend(entries)
        self._size += sum(map(len, map(_data_of, entries))) + _ENTRY_BYTES * len(entries)
        if self._size > self._limit:
            # Evict a quarter at a time, because evicting single entries would shift the whole list each time.
            dropped = 0
            while self._size > self._limit * 3 // 4:
                self._size -= len(self._entries[dropped].data) + _ENTRY_BYTES
                dropped += 1
            del self._entries[:dropped]

    def cut_to(self, last: Index) -> None:
        if self._entries and self._entries[-1].index > last:
            keep = max(0, last + 1 - self._entries[0].index)
            self._size -= sum([len(entry.data) + _ENTRY_BYTES for entry in self._entries[keep:]])
            del self._entries[keep:]

    def read(self, low: Index, high: Index, max_bytes: int) -> list[Entry] | None:
        """Return the cached entries with ``low <= index < high`` that fit in ``max_bytes``, but at least one.

        Return None if ``low`` is not cached. The cost depends on the number of entries returned, not on the size of the
        range. This matters because a leader always requests everything up to the end of the log.
        """
        if not self._entries or low < (first := self._entries[0].index):
            return None
        start = end = low - first
        size = 0
        while end < high - first:
            size += len(self._entries[end].data)
            if size > max_bytes and end > start:
                break
            end += 1
        return self._entries[start:end]


def runs_of(entries: Sequence[Entry]) -> list[tuple[Index, Term]]:
    runs: list[tuple[Index, Term]] = []
    term = -1
    for entry in entries:
        if entry.term != term:
            term = entry.term
            runs.append((entry.index, term))
    return runs
