"""Tracks which commands of a session the client has acknowledged, by their sequence numbers.

Once a client has acknowledged a command, the cluster may discard the command's answer, and never runs the command
again. Both the client and the cluster keep the set of acknowledged sequence numbers. The set only grows, so it does not
matter if messages are delayed, duplicated or reordered.

The set is stored as "every number below ``floor``, except those in ``kept``". This is compact, because nearly all
commands are answered in order, and only a few waiting commands lag behind (docs/internals/sessions.md).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from typing import Final

import msgpack

from tauraft.util.names import SYSTEM

# The payload of a command that only carries acknowledgements: an empty ``system.Transaction``. It changes no
# row and takes no revision.
ACKNOWLEDGEMENT: Final[bytes] = msgpack.packb([SYSTEM, "Transaction", {"commands": []}])
ACKNOWLEDGEMENT_ANSWER: Final[bytes] = msgpack.packb([])


class Acknowledged:
    """The set of all sequence numbers below ``floor``, except those in the sorted list ``kept``."""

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
        """Add every sequence number below ``below``, except those in ``but``. Return whether the set grew."""
        if below <= (self.kept[0] if self.kept else self.floor):
            return False
        if but == self.kept and below >= self.floor:  # the usual case while one command waits for a long time
            is_news, self.floor = below > self.floor, below
            return is_news
        if but:
            theirs, known = frozenset(but), len(self.kept)
            # A number stays in ``kept`` only if neither the existing set nor the new message acknowledges it.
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
