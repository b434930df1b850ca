"""Tracks which answers a client has acknowledged to the cluster, and decides what each message acknowledges.

The cluster stores an answer until it is acknowledged. If the session ends before that, the cluster assumes that the
caller never saw the answer, and undoes anything that it granted. An answer must therefore be acknowledged soon after
the application has received it, and never before. ``session.py`` decides when to send a separate acknowledgement.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from tauraft.client.waiters import Submission
from tauraft.limits import ACKNOWLEDGE_BYTES
from tauraft.protocol.acknowledged import Acknowledged

# If at most this many commands are unfinished, each new command carries the list of those that are blocked waiting.
FEW_OUTSTANDING: Final = 8
# After this many commands, the next one carries the list of all unfinished commands, so that the cluster can drop all
# other answers. The cluster stores at most ``MAX_OUTSTANDING`` answers for a session.
ACKNOWLEDGE_EVERY: Final = 1_024


class Acknowledging:
    """Tracks which sequence numbers the client has acknowledged. Test for one with ``sequence in acknowledging``.

    In all methods, ``outstanding`` holds the numbers of unfinished commands, and ``end`` is the next unused number.
    """

    def __init__(self) -> None:
        self._floor = 1  # All sequences below this one are finished.
        self._told = Acknowledged()
        self._listed_at = 0  # The last command that listed the unfinished sequences, or 0 if it may have been lost.
        self._answered_bytes = 0  # The size of the answers received since that command.

    def __contains__(self, sequence: int) -> bool:
        return sequence in self._told

    def below(self, outstanding: Collection[int], end: int) -> int:
        """Return the sequence number of the oldest unfinished command, to be sent as ``acked_below``."""
        floor = self._floor
        while floor < end and floor not in outstanding:
            floor += 1
        self._floor = floor
        self._told.add(floor)
        return floor

    def with_command(
        self, sequence: int, outstanding: Mapping[int, Submission], end: int
    ) -> tuple[int, tuple[int, ...]]:
        """Return the acknowledgement to send with command number ``sequence``, as the pair (``acked_below``, ``kept``).

        It covers all commands below ``acked_below`` except those in ``kept``. Commands usually finish in order, and
        ``kept`` is then empty. A command that waits, for example for a lock, is listed in ``kept`` so that later
        commands can still be acknowledged.
        """
        floor = self.below(outstanding, end)
        if floor == sequence:
            return floor, ()
        if sequence - max(floor, self._listed_at) >= ACKNOWLEDGE_EVERY or self._answered_bytes >= ACKNOWLEDGE_BYTES:
            self._listed_at, self._answered_bytes = sequence, 0
            return self.all_before(sequence, outstanding)
        if len(outstanding) > FEW_OUTSTANDING or not outstanding[floor].waits:
            return floor, ()
        # List only the waiting commands as exceptions. They rarely change, and replicas handle an unchanged list at no
        # extra cost.
        kept = []
        for below in sorted(outstanding):
            if below == sequence or not outstanding[below].waits:
                break
            kept.append(below)
        self._told.add(below, kept)
        return below, tuple(kept)

    def all_before(self, sequence: int, outstanding: Collection[int]) -> tuple[int, tuple[int, ...]]:
        """Acknowledge every finished command whose number is below ``sequence``.

        Return two fields for the message to the cluster. ``acked_below`` is ``sequence`` itself. ``kept`` lists the
        exceptions: the lower numbers whose commands are still unfinished.
        """
        kept = sorted([wanted for wanted in outstanding if wanted < sequence])
        self._told.add(sequence, kept)
        return sequence, tuple(kept)

    def answered(self, size_bytes: int) -> None:
        self._answered_bytes += size_bytes

    def may_be_lost(self) -> None:
        """Record that the last acknowledgement may not have reached the cluster, so that it is sent again."""
        self._listed_at = 0

    def begin_anew(self, sequence: int) -> None:
        """Start over in a new session, whose first command has the number ``sequence``.

        Sequence numbers are never reused, so all lower numbers belong to old sessions and count as acknowledged.
        """
        self._floor, self._listed_at, self._answered_bytes = sequence, 0, 0
        self._told.add(sequence)
