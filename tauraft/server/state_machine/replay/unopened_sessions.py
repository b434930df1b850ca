"""Finds the commands that a replay has dropped, because it never opened their sessions.

A session's id is a revision, so an unknown id shows that the revisions have shifted. This evidence needs only the log.
"""

from __future__ import annotations

from collections.abc import Sequence

from tauraft.protocol import AnswerKind
from tauraft.server.state_machine.sessions.store import Outcome, SessionEvent


class UnopenedSessions:
    """Follows a replay that begins at ``revision``."""

    def __init__(self, revision: int) -> None:
        self._first_revision, self._opened = revision, set[int]()

    def find(self, outcomes: Sequence[Outcome], events: Sequence[SessionEvent]) -> set[int]:
        """Take the results of the next entry, and return the ids of the unopened sessions that it names."""
        self._opened.update(event.session for event in events if event.kind == "opened")
        failed = {outcome.session for outcome in outcomes if outcome.kind is AnswerKind.ERROR}
        return {session for session in failed if session > self._first_revision and session not in self._opened}
