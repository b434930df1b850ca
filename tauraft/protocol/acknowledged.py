"""The sequences of a session that its client has acknowledged: their answers may be dropped, and they never run again.

Both ends have such a set: the client with what it has sent, the cluster with what it was told. It only grows, so messages may come late,
twice or in any order. It is stored as *all below ``floor`` except those in ``kept``*: nearly all commands are answered in the order in
which they were sent, and only a few waits stay behind (docs/internals/sessions.md).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from typing import Final

import msgpack

from tauraft.names import SYSTEM

# The payload of a command that only carries acknowledgements: an empty ``system.Transaction``. Every release applies it
# at every level, and it changes no row and takes no revision.
ACKNOWLEDGEMENT: Final[bytes] = msgpack.packb([SYSTEM, "Transaction", {"commands": []}])
ACKNOWLEDGEMENT_ANSWER: Final[bytes] = msgpack.packb([])


class Acknowledged:
    """``kept`` is sorted, and all of it is below ``floor``."""

    __slots__ = ("floor", "kept")

    def __init__(self, floor: int = 1, kept: Collection[int] = ()) -> None:
        self.floor = floor
        self.kept = list(kept)

    def __contains__(self, sequence: int) -> bool:
        return sequence < self.floor and not self._keeps(sequence)

    def _keeps(self, sequence: int) -> bool:
        place = bisect_left(self.kept, sequence)
        return place < len(self.kept) and self.kept[place] == sequence

    def add(self, below: int, but: Collection[int] = ()) -> bool:
        """Acknowledge everything below ``below`` except ``but``. False if all of that was known."""
        if below <= (self.kept[0] if self.kept else self.floor):
            return False
        if but == self.kept and below >= self.floor:  # the usual case while one command waits for long
            is_news, self.floor = below > self.floor, below
            return is_news
        if but:
            theirs, known = frozenset(but), len(self.kept)
            # Still wanted: what neither the old nor the new message acknowledges.
            mine = [sequence for sequence in self.kept if sequence >= below or sequence in theirs]
            new = [sequence for sequence in theirs if self.floor <= sequence < below]
            self.kept = mine + sorted(new)
            is_news = below > self.floor or len(self.kept) < known
            self.floor = max(self.floor, below)
            return is_news
        if below >= self.floor:
            self.floor = below
            self.kept.clear()
        else:
            del self.kept[: bisect_left(self.kept, below)]
        return True
