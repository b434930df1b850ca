"""How the bytes of a snapshot get from one member to another: ``Offers`` at the sender, a ``Fetch`` at the receiver.

The receiver sets the pace. It asks for the manifest and then for pieces (``wire.PULL``), a few at a time, and asks again for missing ones. The
sender only answers (``wire.CHUNK``), on the bulk stream. A fetch that gets nothing for ``STALLED_NS`` is dropped; the leader then offers
again.

A leader offers a snapshot when a member needs entries that its log no longer has (the core), or asks for one (``compaction``). It is
not told when the last piece has arrived. It keeps the snapshot that it has offered to a member open until the member has not asked for as long: neither newer snapshots nor
other members' transfers end one that is under way (SAFETY 47).

In:  what frames say, and the time. Out: frames to send.
Not here: taking a snapshot, and what is done with one that has arrived (``snapshots``). Its faults: tests/replica/test_snapshots.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tauraft.core import Member
from tauraft.limits import SECOND_NS, SNAPSHOT_PIECE_BYTES
from tauraft.replica import wire
from tauraft.storage.snapshot_store import SnapshotReader, SnapshotReceiver, SnapshotStore

WINDOW: Final = 128  # pieces on their way: with a round trip of 150 ms, this allows 50 MB a second
FIRST_WINDOW: Final = 8  # grows with each piece that comes soon, and is halved when some are lost
# Of a piece that takes longer, most of the time is spent behind others, on a slow connection. More of them would only be sent twice when that
# stands still for a while.
SOON_NS: Final = SECOND_NS
ASK_AGAIN_NS: Final = SECOND_NS // 2  # after silence; doubled each time, because a slow link needs no second copy
MAX_ASK_AGAIN_NS: Final = 4 * SECOND_NS
STALLED_NS: Final = 10 * SECOND_NS
MANIFEST: Final = -1  # asked for instead of an offset


class Offers:
    """The snapshot that each member was offered."""

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        # With the time at which the member last asked for a piece, or the core, which still hears it, last repeated the offer.
        self._open: dict[Member, tuple[SnapshotReader, int]] = {}

    def add(self, member: Member, identifier: bytes, now_ns: int) -> None:
        """Raises ``SnapshotNotFound``; the member has no offer then."""
        reader, _ = self._open.get(member, (None, 0))
        if reader is None or reader.meta.id != identifier:
            self._drop(member)
            reader = self._store.find(identifier)
        self._open[member] = reader, now_ns

    def piece(self, peer_id: str, identifier: bytes, offset: int, now_ns: int) -> bytes | None:
        """The frame that answers a ``PULL``. None: that peer has no such offer."""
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
    """One snapshot on its way into ``store``. It ends with ``commit`` or ``cancel``."""

    def __init__(self, store: SnapshotStore, identifier: bytes, now_ns: int) -> None:
        self._store, self._identifier = store, identifier
        self._receiver: SnapshotReceiver | None = None  # once the manifest is here
        self._asked: dict[int, int] = {}  # the offsets asked for and not received, in the order asked, and when
        self._window = FIRST_WINDOW
        self._silence_ns = ASK_AGAIN_NS
        self._heard_ns, self._ask_again_ns = now_ns, now_ns + ASK_AGAIN_NS

    def is_stalled(self, now_ns: int) -> bool:
        return now_ns - self._heard_ns > STALLED_NS

    def requests(self, now_ns: int) -> list[bytes]:
        """The frames to send now: for pieces that are missing and not asked for. One connection carries them, in the order asked."""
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
        """True: all pieces are here. Raises ``WireError``, ``SnapshotCorrupt``, ``StorageFull``."""
        # Also for a piece that comes twice: on a slow connection the new ones wait behind it.
        self._heard_ns, self._ask_again_ns = now_ns, now_ns + self._silence_ns
        if offset in self._asked:
            self._fit_window(offset, now_ns)
        if self._receiver is None and offset < 0:
            receiver = self._store.receive(data)
            if receiver.manifest.meta.id != self._identifier:
                receiver.cancel()
                raise wire.WireError("a manifest of another snapshot")
            self._receiver = receiver
        elif self._receiver is not None and offset >= 0:
            self._receiver.write(offset, data)
        return self._receiver is not None and not self._receiver.missing()

    def commit(self) -> None:
        """Check the files and put them into the store, in any thread. Raises ``SnapshotCorrupt``, ``StorageFull``."""
        assert self._receiver is not None
        self._receiver.commit()

    def cancel(self) -> None:
        if self._receiver is not None:
            self._receiver.cancel()

    def _missing(self) -> Iterator[int]:
        """Missing ranges start and end at pieces, or at the end of the file."""
        if self._receiver is None:
            yield MANIFEST
            return
        for start, end in self._receiver.missing():
            yield from range(start, end, SNAPSHOT_PIECE_BYTES)

    def _fit_window(self, offset: int, now_ns: int) -> None:
        asked = self._asked
        is_soon = now_ns - asked[offset] < SOON_NS
        self._window = min(self._window + 1, WINDOW) if is_soon else max(self._window - 1, FIRST_WINDOW)
        # Pieces that were asked for before this one and are not here are lost.
        if next(iter(asked)) != offset:
            self._window = max(FIRST_WINDOW, self._window // 2)
        while offset in asked:
            del asked[next(iter(asked))]
