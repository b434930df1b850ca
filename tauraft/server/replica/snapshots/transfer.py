"""Transfers a snapshot between members, with ``Offers`` on the sender and a ``Fetch`` on the receiver.

The receiver controls the pace. It requests the manifest and then a window of chunks (``wire.PULL``), and repeats its
requests for chunks that do not arrive. The sender only answers requests (``wire.CHUNK``), on the stream for bulk data.
If the receiver gets nothing for ``STALLED_NS``, it abandons the download, and the leader repeats its offer.

The window adapts to the network. Any fixed size would be too small for a high latency, or too large for a low
bandwidth.

A leader offers a snapshot when a member needs compacted entries, or when a member asks for one (``compaction``). The
leader is not told when the last chunk has arrived. It keeps each offered snapshot open until the member has been silent
for ``STALLED_NS``, so neither newer snapshots nor other members' transfers can interrupt a transfer (SAFETY 47).

This module returns the frames to send, but does not send them. ``mover`` takes and installs snapshots. The fault
tests are in tests/server/replica/test_snapshots.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tauraft.core import Member
from tauraft.limits import SECOND_NS, SNAPSHOT_PIECE_BYTES
from tauraft.server.replica import wire
from tauraft.storage.snapshot_store import SnapshotReader, SnapshotReceiver, SnapshotStore

WINDOW: Final = 128  # the most chunks in flight; with a round trip of 150 ms, this allows 50 MB/s
FIRST_WINDOW: Final = 8  # the window grows with each prompt chunk, and is halved when chunks are lost
# The window grows only if a chunk arrives within this time. A later chunk was mostly queued behind other chunks on a
# slow connection, where a larger window would only cause duplicates after a stall.
SOON_NS: Final = SECOND_NS
ASK_AGAIN_NS: Final = SECOND_NS // 2  # the retry delay, doubled each time so that a slow link is not sent duplicates
MAX_ASK_AGAIN_NS: Final = 4 * SECOND_NS
STALLED_NS: Final = 10 * SECOND_NS
MANIFEST: Final = -1  # the special offset that requests the manifest


class Offers:
    """The snapshots that a leader has offered to its members, which it keeps open while they are being transferred."""

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        # The open snapshot of each member, and when the member last requested a chunk or the Raft core last repeated
        # the offer.
        self._open: dict[Member, tuple[SnapshotReader, int]] = {}

    def __len__(self) -> int:
        return len(self._open)

    def add(self, member: Member, identifier: bytes, now_ns: int) -> None:
        """Offer the snapshot ``identifier`` to ``member``, replacing any earlier offer.

        Raise ``SnapshotNotFound`` if the snapshot does not exist, in which case the member is left without an offer.
        """
        reader, _ = self._open.get(member, (None, 0))
        if reader is None or reader.meta.id != identifier:
            self._drop(member)
            reader = self._store.find(identifier)
        self._open[member] = reader, now_ns

    def piece(self, peer_id: str, identifier: bytes, offset: int, now_ns: int) -> bytes | None:
        """Return the frame with a requested snapshot chunk, or None if the peer was not offered that snapshot."""
        for member, (reader, _) in self._open.items():
            if member.peer_id == peer_id and reader.meta.id == identifier:
                self._open[member] = reader, now_ns
                data = reader.manifest.encoded if offset < 0 else reader.read(offset, SNAPSHOT_PIECE_BYTES)
                return wire.pack(wire.CHUNK, [identifier, offset, data])
        return None

    def drop_stalled(self, now_ns: int) -> list[Member]:
        stalled = [member for member, (_, active_ns) in self._open.items() if now_ns - active_ns > STALLED_NS]
        for member in stalled:
            self._drop(member)
        return stalled

    def clear(self) -> None:
        for member in list(self._open):
            self._drop(member)

    def _drop(self, member: Member) -> None:
        if member in self._open:
            self._open.pop(member)[0].close()


class Fetch:
    """The download of one snapshot into ``store``. Finish it with ``commit`` or ``cancel``."""

    def __init__(self, store: SnapshotStore, identifier: bytes, now_ns: int) -> None:
        self._store, self._identifier = store, identifier
        self._receiver: SnapshotReceiver | None = None  # None until the manifest has arrived
        self._asked: dict[int, int] = {}  # the request time of each outstanding offset, in request order
        self._window = FIRST_WINDOW
        self._silence_ns = ASK_AGAIN_NS
        self._heard_ns, self._ask_again_ns = now_ns, now_ns + ASK_AGAIN_NS
        self.advanced_ns: int | None = None  # when the last chunk of data arrived

    @property
    def size_bytes(self) -> int:
        """The size of the snapshot, or 0 until its manifest has arrived."""
        return 0 if self._receiver is None else self._receiver.manifest.size_bytes

    @property
    def received_bytes(self) -> int:
        missing = () if self._receiver is None else self._receiver.missing()
        return self.size_bytes - sum(end - start for start, end in missing)

    def is_stalled(self, now_ns: int) -> bool:
        return now_ns - self._heard_ns > STALLED_NS

    def requests(self, now_ns: int) -> list[bytes]:
        """Return the request frames to send now, for missing chunks that have not been requested yet.

        The chunks arrive over one connection, in the order in which they were requested.
        """
        if now_ns >= self._ask_again_ns:
            self._silence_ns = min(2 * self._silence_ns, MAX_ASK_AGAIN_NS)
            self._ask_again_ns, self._window = now_ns + self._silence_ns, FIRST_WINDOW
            self._asked.clear()
        frames = []
        for offset in self._missing():
            if len(self._asked) >= self._window:
                break
            if offset not in self._asked:
                self._asked[offset] = now_ns
                frames.append(wire.pack(wire.PULL, [self._identifier, offset]))
        return frames

    def receive(self, offset: int, data: bytes, now_ns: int) -> bool:
        """Store a received chunk or manifest, and return whether the snapshot is now complete.

        Raise ``WireError`` or ``SnapshotCorrupt`` for an invalid manifest, and ``StorageFull`` if there is no space.
        """
        # A duplicate chunk also counts as progress, because on a slow connection new chunks are queued behind it.
        self._heard_ns, self._ask_again_ns = now_ns, now_ns + self._silence_ns
        if offset in self._asked:
            self._fit_window(offset, now_ns)
        if self._receiver is None and offset < 0:
            receiver = self._store.receive(data)
            if receiver.manifest.meta.id != self._identifier:
                receiver.cancel()
                raise wire.WireError("the peer sent the manifest of a different snapshot than the one requested")
            self._receiver = receiver
        elif self._receiver is not None and offset >= 0:
            self._receiver.write(offset, data)
            self.advanced_ns = now_ns
        return self._receiver is not None and not self._receiver.missing()

    def commit(self) -> None:
        """Verify the downloaded files and add the snapshot to the store. This may run in a worker thread.

        Raise ``SnapshotCorrupt`` if verification fails, and ``StorageFull`` if there is no space.
        """
        assert self._receiver is not None
        self._receiver.commit()

    def cancel(self) -> None:
        if self._receiver is not None:
            self._receiver.cancel()

    def _missing(self) -> Iterator[int]:
        """Yield the offset of each missing chunk, or only ``MANIFEST`` if the manifest has not arrived yet.

        Missing ranges always start at a chunk boundary.
        """
        if self._receiver is None:
            yield MANIFEST
            return
        for start, end in self._receiver.missing():
            yield from range(start, end, SNAPSHOT_PIECE_BYTES)

    def _fit_window(self, offset: int, now_ns: int) -> None:
        asked = self._asked
        is_soon = now_ns - asked[offset] < SOON_NS
        self._window = min(self._window + 1, WINDOW) if is_soon else max(self._window - 1, FIRST_WINDOW)
        # Chunks that were requested before this one and have not arrived are lost.
        if next(iter(asked)) != offset:
            self._window = max(FIRST_WINDOW, self._window // 2)
        while offset in asked:
            del asked[next(iter(asked))]
