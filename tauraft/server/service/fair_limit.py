"""A fair quota: divides a limited number of slots so that no single client can use them all.

A client gets another slot only if it holds fewer slots than are currently free. With 100 slots, a greedy client
therefore stops at 50, and a second one at 25. No slots are reserved in advance, yet a new client still finds a free
slot. Network switches divide their buffers in the same way, known as dynamic thresholds (docs/internals/fairness.md).
"""

from __future__ import annotations

from typing import Final

from tauraft.errors import Overloaded

NO_LIMIT: Final = 1 << 62


class FairLimit:
    """A pool of ``count`` slots, holding at most ``size_bytes`` in total, that is shared fairly between clients."""

    def __init__(self, count: int, size_bytes: int = NO_LIMIT) -> None:
        self.free = count
        self._free_bytes = size_bytes
        self._taken: dict[object, tuple[int, int]] = {}

    def of(self, client: object) -> int:
        return self._taken.get(client, (0, 0))[0]

    def bytes_of(self, client: object) -> int:
        return self._taken.get(client, (0, 0))[1]

    def try_acquire(self, client: object, size_bytes: int = 0) -> bool:
        """Acquire a slot for ``client``. Return False if that would exceed its share."""
        count, size = self._taken.get(client, (0, 0))
        if count >= self.free or size + size_bytes > self._free_bytes:
            return False
        self._taken[client] = count + 1, size + size_bytes
        self.free -= 1
        self._free_bytes -= size_bytes
        return True

    def release(self, client: object, size_bytes: int = 0) -> None:
        count, size = self._taken.pop(client)
        if count > 1:
            self._taken[client] = count - 1, size - size_bytes
        self.free += 1
        self._free_bytes += size_bytes


def too_many(count: int, what: str) -> Overloaded:
    """Build the error for a client that has used up its quota. ``what`` is a plural noun, such as "queries"."""
    return Overloaded(
        f"this client has {count} unanswered {what}, which is its quota on this replica; the new request was not "
        "accepted. Try again later, or send fewer at once",
        retry_after=0.25,
    )
