"""Defines the effects of a prepared entry, as the log stores them. They are one msgpack array."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from tauraft.fsm.packing import pack_bytes
from tauraft.server.state_machine.batch import BatchError

PIECE_BYTES: Final = 1 << 20  # larger effects are spread over several entries

# A place in ``Effects.tables``, the encoded key, and the encoded row. The row is None if it was deleted, and a list if it
# is a patch (``row_patches``).
EncodedRow: TypeAlias = tuple[int, bytes, Any]
# The revision and the first revision, counted from ``Effects.start``; the wall time, counted from that of the counters;
# a place in ``Effects.origins``; and the rows.
EncodedFrame: TypeAlias = tuple[int, int, int, int, Sequence[EncodedRow]]


class Effects(NamedTuple):
    """What an entry has done.

    Attributes:
        start: The revision on which the leader ran the entry.
        counters: The revision, both clocks, the timers' order and the number of user commands after the entry.
        tables: The names of the tables that the entry has written.
        origins: The command, session and sender of each frame, without repetitions.
        frames: The changes that watches and the history see (``RevisionChanges``).
        rows: The last value of each other row that has changed, such as a timer.
        sessions: The changes of the sessions (``sessions.changes``).
        requests: The key and the encoded record of each request id that has changed. A removed one has None.
        outcomes: The fields of each ``Outcome``. The data is None if the session has stored the same answer.
        events: The fields of each ``SessionEvent``.
        explanations: The session, sequence number, answer and explanation of each command whose handler has crashed.
        metrics: How many commands the quota has refused, and how many records were evicted.
    """

    start: int
    counters: Sequence[int]
    tables: Sequence[str]
    origins: Sequence[Sequence[Any]]
    frames: Sequence[EncodedFrame]
    rows: Sequence[EncodedRow]
    sessions: Sequence[Sequence[Any]]
    requests: Sequence[Sequence[Any]]
    outcomes: Sequence[Sequence[Any]]
    events: Sequence[Sequence[Any]]
    explanations: Sequence[Sequence[Any]]
    metrics: Sequence[int]

    def encode(self) -> bytes:
        return pack_bytes(self)

    @classmethod
    def decode(cls, data: bytes) -> Effects:
        """Decode effects. Raises ``BatchError`` if they are malformed."""
        try:
            return cls(*msgpack.unpackb(data, max_ext_len=0))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise BatchError(f"the effects in a log entry cannot be decoded: {error}") from error
