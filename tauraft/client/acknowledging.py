"""Decides which answers a client acknowledges to the cluster, and when.

The cluster stores an answer until it is acknowledged. If the session ends before that, the cluster assumes that the
caller never saw the answer, and undoes anything that it granted. An answer must therefore be acknowledged soon after
the application has received it, and never before.

Usually the next command carries the acknowledgement, and ``Acknowledging`` decides what it covers. If no command
follows, ``SeparateAcknowledgements`` sends one that only acknowledges. ``session.py`` numbers and resends the commands.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final

from tauraft.client.waiters import NEVER, Done, Step, Submission
from tauraft.limits import ACKNOWLEDGE_BYTES, SECOND_NS
from tauraft.protocol.acknowledged import ACKNOWLEDGEMENT, Acknowledged

# If at most this many commands are unfinished, each new command carries the list of those that are blocked waiting.
FEW_OUTSTANDING: Final = 8
# After this many commands, the next one carries the list of all unfinished commands, so that the cluster can drop all
# other answers. The cluster stores at most ``MAX_OUTSTANDING`` answers for a session.
ACKNOWLEDGE_EVERY: Final = 1_024
# How long the client waits for another command that can carry an acknowledgement, before it sends the acknowledgement
# separately.
ACKNOWLEDGE_AFTER_NS: Final = SECOND_NS // 5
# A separate acknowledgement covers only answers that were taken at least this long ago, because a caller that is
# interrupted right after taking its answer must still be able to withdraw it.
SETTLE_NS: Final = SECOND_NS // 20
# How long ``close`` waits for callers to take or abandon the answers that have arrived, and how often it checks on
# them.
TAKE_WITHIN_NS: Final = SECOND_NS // 2
TAKE_POLL_NS: Final = SECOND_NS // 200
# How long ``close`` waits for the answers to fire-and-forget commands. This leaves time for an election.
DELIVER_WITHIN_NS: Final = 2 * SECOND_NS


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


class SeparateAcknowledgements:
    """Sends commands that only acknowledge, one at a time, for a session that is idle or closing.

    When ``due_ns`` has passed, the session calls ``check`` if it is open, or ``finish`` if it is closing. In both,
    ``outstanding`` holds the unfinished commands by sequence number, and ``end`` is the next unused number.

    Args:
        acknowledging: The session's record of what it has acknowledged.
        clock: Returns CLOCK_BOOTTIME in ns.
        reschedule: Called after ``due_ns`` has been set.
        send: Gives a command the next sequence number, and sends it.
        done: Receives the outcome of each such command, and must call ``ended``.
    """

    def __init__(
        self,
        acknowledging: Acknowledging,
        clock: Callable[[], int],
        *,
        reschedule: Callable[[], object],
        send: Callable[[Submission], object],
        done: Done,
    ) -> None:
        self.due_ns = NEVER
        self.unanswered: Submission | None = None  # The command that was sent and has no answer yet, if any.
        self.covered: tuple[int, tuple[int, ...]] = (0, ())  # That command's ``acked_below`` and ``kept``.
        self._acknowledging = acknowledging
        self._clock = clock
        self._reschedule = reschedule
        self._send = send
        self._done = done
        self._covered_count = 0  # The number of finished commands that the last acknowledgement covered.
        # What the next acknowledgement will cover: all sequence numbers below a limit, except those in a set.
        self._settling: tuple[int, frozenset[int]] | None = None
        self._closing_since_ns = NEVER

    def check_later(self, delay_ns: int = ACKNOWLEDGE_AFTER_NS) -> None:
        self.due_ns = self._clock() + delay_ns
        self._reschedule()

    def check(self, outstanding: Mapping[int, Submission], end: int) -> None:
        """Acknowledge the answers that were taken before the previous check, or schedule the next check."""
        if self.unanswered is not None:
            return
        if self._settling is not None:
            self._acknowledge(*self._settling, outstanding)
        elif self._has_news(outstanding, end):
            self._settling = end, frozenset(outstanding)
            self.check_later(SETTLE_NS)
        elif _has_untaken(outstanding):
            self.check_later()

    def begin_closing(self) -> None:
        """Start the limited time for which ``finish`` waits for callers and for fire-and-forget commands."""
        self._closing_since_ns = self._clock()

    def finish(self, outstanding: Mapping[int, Submission], end: int, unsent: int) -> bool:
        """Send the last acknowledgement of a closing session. Return True once nothing is left to wait for.

        ``unsent`` is the number of fire-and-forget commands that are still held back.
        """
        if self.unanswered is not None:
            return False
        if self._must_delay_close(outstanding, unsent):
            self.check_later(TAKE_POLL_NS)
            return False
        if self._has_news(outstanding, end):
            self._acknowledge(end, frozenset(), outstanding)
            return False
        return True

    def ended(self, *, must_repeat: bool) -> None:
        """Record that the unanswered command has been answered or has failed."""
        self.unanswered = None
        if must_repeat:
            self._covered_count = 0
            self.check_later()

    def _has_news(self, outstanding: Collection[int], end: int) -> bool:
        """Return whether commands have finished that the last acknowledgement did not cover."""
        return end - 1 - len(outstanding) != self._covered_count

    def _must_delay_close(self, outstanding: Mapping[int, Submission], unsent: int) -> bool:
        """Return whether ``close`` must wait longer before it ends the session.

        It waits a limited time for callers to take their answers, and for fire-and-forget commands to be applied.
        """
        waited_ns = self._clock() - self._closing_since_ns
        if waited_ns < TAKE_WITHIN_NS and _has_untaken(outstanding):
            return True
        return waited_ns < DELIVER_WITHIN_NS and (
            unsent > 0 or any(one.is_unwatched and not one.is_queued for one in outstanding.values())
        )

    def _acknowledge(self, end: int, unfinished: frozenset[int], outstanding: Collection[int]) -> None:
        """Acknowledge the sequence numbers below ``end``, except those in ``unfinished`` or still outstanding."""
        self._settling = None
        self.covered = _, kept = self._acknowledging.all_before(end, unfinished.union(outstanding))
        self._covered_count = end - len(kept)  # This includes the new command, which needs no acknowledgement.
        self.unanswered = Submission(ACKNOWLEDGEMENT, False, 0, NEVER, self._done)
        self.unanswered.is_unwatched = True
        self._send(self.unanswered)


def _has_untaken(outstanding: Mapping[int, Submission]) -> bool:
    """Return whether an answer has arrived that its caller has not taken yet."""
    return any(submission.step is Step.ANSWERED for submission in outstanding.values())
