"""Decides which place in line a detached session's command gets (SAFETY 69). ``places`` stores the kept places."""

from __future__ import annotations

from typing import Any

from tauraft.fsm import Message
from tauraft.fsm.codec import INT_MAX
from tauraft.machine import levels
from tauraft.machine.places import KEPT_NS, KeptPlaces, Place, line_of
from tauraft.machine.sessions import Session, Sessions
from tauraft.machine.tables import System
from tauraft.machine.timers import wait_timer_key
from tauraft.names import SYSTEM


class Lines:
    """Offers a place to the running command, and keeps the places of withdrawn commands."""

    def __init__(self, sessions: Sessions, system: System) -> None:
        self._sessions, self._system = sessions, system
        self.offered: Place | None = None  # the place in the ticket of the running command

    def offer(self, session_id: int, kind: type[Message[Any]], name: str, revision: int, now_ns: int) -> int:
        """Return the revision of the session's best place in this line, or ``revision`` if it has none.

        The place is not taken yet, because the command may be rolled back and run again.
        """
        session = self._sessions.get(session_id)
        is_detached = session is not None and session.shared_waits is not None
        if session is None or not is_detached or self._system.level < levels.KEEPS_PLACES:
            return revision
        if self.offered is None:  # a command stands in one line only, even if its handler makes several tickets
            line = line_of(kind.fsm, kind.tag, name)
            kept = None if session.places is None else session.places.best(line, now_ns)
            self.offered = kept or Place(line, revision)
        return self.offered.revision

    def occupy(self, session_id: int, sequence: int, place: Place) -> None:
        """Give the offered place to a command that has run."""
        session = self._sessions.to_change(session_id)
        assert session is not None and session.shared_waits is not None
        if session.places is not None:
            session.places.take(place)
        session.shared_waits[sequence].place = place

    def keep(self, session: Session, place: Place | None, now_ns: int) -> None:
        """Keep the place of a command that has just been withdrawn from its plugin (SAFETY 69)."""
        if place is None:
            return
        assert session.shared_waits is not None
        # After a disconnect, the caller's next poll may have arrived first. The place must last for the one after it.
        since_ns = now_ns
        for sequence, wait in session.shared_waits.items():
            if wait.place is not None and wait.place.line == place.line:
                timeout = self._system.timer_places.get((SYSTEM, wait_timer_key(session.id, sequence)))
                since_ns = max(since_ns, 0 if timeout is None else timeout.deadline_ns)
        if session.places is None:
            session.places = KeptPlaces()
        session.places.keep(place, min(since_ns + KEPT_NS, INT_MAX))
