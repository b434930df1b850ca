"""What a session does again in another cluster: if its own was dissolved into that one before anybody wrote to it (docs/internals/forming.md), or if
it follows a session that was lost in its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tauraft.client.waiters import NEVER, Step, Submission, timed_out
from tauraft.logs import get_logger

_log = get_logger("tauraft.client")


MAX_DECLARED: Final = 1_000


class Declared:
    """What the callers have declared, in that order: the newest ``MAX_DECLARED``."""

    def __init__(self) -> None:
        self._payloads: dict[bytes, None] = {}

    def note(self, submission: Submission) -> None:
        """It was executed."""
        if submission.declares and not submission.waits:  # nobody would take what a wait is answered with
            self._payloads.pop(submission.payload, None)
            self._payloads[submission.payload] = None
            if len(self._payloads) > MAX_DECLARED:
                del self._payloads[next(iter(self._payloads))]

    def again(self) -> list[Submission]:
        """What to send first in the other cluster."""
        again = [Submission(payload, False, 0, NEVER, _declared_again) for payload in self._payloads]
        for submission in again:
            submission.is_unwatched = submission.declares = True
        return again


def unanswered(outstanding: Iterable[Submission]) -> list[Submission]:
    """Those of the dissolved cluster that are sent again. The others are finished here."""
    again: list[Submission] = []
    for submission in outstanding:
        if submission.step is Step.SENT:
            submission.step, submission.times_sent = Step.UNSENT, 0
            again.append(submission)
        elif submission.step is Step.WITHDRAWING:
            submission.finish(None, timed_out())
        else:
            submission.step = Step.DONE
    return again


def _declared_again(data: bytes | None, error: BaseException | None) -> None:
    if error is not None:
        _log.warning("what this process had declared is refused by the cluster that it has joined now: %s", error)
