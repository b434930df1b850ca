"""Tracks which answers a client has acknowledged to the cluster, and decides what each message acknowledges.

The cluster stores an answer until it is acknowledged. If the session ends before that, the cluster assumes that the
caller never saw the answer and withdraws what it granted. So an answer must be acknowledged soon after its caller has
taken it, and never before. ``session.py`` decides when to send a command that only acknowledges.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from tauraft.client.waiters import Submission
from tauraft.limits import ACKNOWLEDGE_BYTES
from tauraft.protocol.acknowledged import Acknowledged

# With at most this many unfinished commands, every command lists those that wait.
FEW_OUTSTANDING: Final = 8
# One command in this many lists all unfinished ones. The cluster stores at most ``MAX_OUTSTANDING`` answers for a session.
ACKNOWLEDGE_EVERY: Final = 1_024


class Acknowledging:
    """The client's record of its acknowledgements. ``sequence in acknowledging`` is true if a message has carried one.

    In all methods, ``outstanding`` holds the sequences that are not finished, and ``end`` is the next unused sequence.
    """

    def __init__(self) -> None:
        self._floor = 1  # All sequences below this one are finished.
        self._told = Acknowledged()
        self._listed_at = 0  # The last command that listed the unfinished sequences, or 0 if it may have been lost.
        self._answered_bytes = 0  # The size of the answers received since that command.

    def __contains__(self, sequence: int) -> bool:
        return sequence in self._told

    def below(self, outstanding: Collection[int], end: int) -> int:
        """Return the lowest unfinished sequence. The caller must send it as ``acked_below``."""
        floor = self._floor
        while floor < end and floor not in outstanding:
            floor += 1
        self._floor = floor
        self._told.add(floor)
        return floor

    def with_command(
        self, sequence: int, outstanding: Mapping[int, Submission], end: int
    ) -> tuple[int, tuple[int, ...]]:
        """Return ``acked_below`` and ``kept`` for the command with that ``sequence``.

        Commands usually finish in order, and then one number is enough. A command that waits would hold that number
        back, so later commands skip it and list it in ``kept``.
        """
        floor = self.below(outstanding, end)
        if floor == sequence:
            return floor, ()
        if sequence - max(floor, self._listed_at) >= ACKNOWLEDGE_EVERY or self._answered_bytes >= ACKNOWLEDGE_BYTES:
            self._listed_at, self._answered_bytes = sequence, 0
            return self.all_before(sequence, outstanding)
        if len(outstanding) > FEW_OUTSTANDING or not outstanding[floor].waits:
            return floor, ()
        # Skip only the waits. They rarely change, and replicas handle an unchanged list at no extra cost.
        kept = []
        for below in sorted(outstanding):
            if below == sequence or not outstanding[below].waits:
                break
            kept.append(below)
        self._told.add(below, kept)
        return below, tuple(kept)

    def all_before(self, sequence: int, outstanding: Collection[int]) -> tuple[int, tuple[int, ...]]:
        """Return the ``acked_below`` and ``kept`` that acknowledge every finished command before ``sequence``."""
        kept = sorted([wanted for wanted in outstanding if wanted < sequence])
        self._told.add(sequence, kept)
        return sequence, tuple(kept)

    def answered(self, size_bytes: int) -> None:
        self._answered_bytes += size_bytes

    def may_be_lost(self) -> None:
        """Note that the last command that listed the unfinished sequences may not have been applied."""
        self._listed_at = 0

    def begin_anew(self, sequence: int) -> None:
        """Continue in a new session, starting at ``sequence``.

        Sequences are never reused, so those of the old session count as acknowledged if a caller still refers to one.
        """
        self._floor, self._listed_at, self._answered_bytes = sequence, 0, 0
        self._told.add(sequence)
