"""Selects the commands that a client must resend after it has moved to another cluster.

A client moves when its empty cluster is merged into another one (docs/internals/forming.md), or when it loses its
session and opens the next one in a different cluster. The client then resends *declarations*, such as cron jobs and
queue settings.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tauraft.client.waiters import NEVER, Step, Submission, timed_out
from tauraft.fsm.codecs.caller_types import Types
from tauraft.util.logs import get_logger

_log = get_logger("tauraft.client")


MAX_DECLARED: Final = 1_000


class Declared:
    """This client's last ``MAX_DECLARED`` declarations, such as cron jobs and queue settings, in order."""

    def __init__(self) -> None:
        self._payloads: dict[bytes, Types] = {}

    def note(self, submission: Submission) -> None:
        """Remember an answered command, so that it can be resent if the client moves to another cluster.

        Only commands marked with ``declares=True`` are remembered, such as the definition of a cron job.
        """
        # A waiting command is never resent, because no caller would be there to take its answer.
        if submission.declares and not submission.waits:
            self._payloads.pop(submission.payload, None)
            self._payloads[submission.payload] = submission.types
            if len(self._payloads) > MAX_DECLARED:
                del self._payloads[next(iter(self._payloads))]

    def again(self) -> list[Submission]:
        """Return the declarations, such as cron jobs, that must be sent again after moving to another cluster."""
        again = [Submission(payload, False, 0, NEVER, _declared_again) for payload in self._payloads]
        for submission in again:
            submission.is_unwatched = submission.declares = True
            submission.types = self._payloads[submission.payload]
        return again


def unanswered(outstanding: Iterable[Submission]) -> list[Submission]:
    """Return the commands to resend to the new cluster after a session's cluster was dissolved.

    ``outstanding`` has the commands that were sent to the old cluster:

    - A command that has no answer yet is reset to unsent and returned.
    - A command that was being cancelled fails with a timeout.
    - A command that already has its answer is marked as done.
    """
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
        _log.warning("the cluster that this process has now joined refused one of its declarations: %s", error)
