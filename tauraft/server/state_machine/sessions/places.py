"""Remembers the places in line of a detached session's withdrawn waits, so that its next poll can continue them.

An HTTP caller waits for a lock in several requests, and each of them is withdrawn when it times out. A *place* is the
revision by which the plugin had ordered such a request. It is only a number in the session: the plugin knows nothing of
it, and cannot grant anything to it (SAFETY 69). ``Lines`` decides when a place is kept and taken.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from tauraft.fsm import Message
from tauraft.fsm.codecs.codec import INT_MAX
from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.tables import System
from tauraft.server.state_machine.timers import wait_timer_key
from tauraft.util.names import SYSTEM

if TYPE_CHECKING:
    from tauraft.server.state_machine.sessions.store import Session, Sessions

KEPT_NS: Final = 30 * SECOND_NS  # long enough to find another member during a failover
MAX_PLACES: Final = 64  # of one session; only the waits that are between two polls need one


class Place(NamedTuple):
    """A position in a line. ``line`` comes from ``line_of``, and a lower ``revision`` is nearer the front."""

    line: bytes
    revision: int


def line_of(fsm: str, tag: str, name: str) -> bytes:
    """Return a short id for the line that the handler of the command ``tag`` calls ``name``."""
    return blake2b(msgpack.packb([fsm, tag, name]), digest_size=16).digest()


class KeptPlaces:
    """The places of one session that no wait occupies, each with the cluster time at which it lapses (SAFETY 70)."""

    __slots__ = ("_lapses_ns",)

    def __init__(self, rows: Iterable[tuple[bytes, int, int]] = ()) -> None:
        self._lapses_ns = {Place(line, revision): lapses_ns for line, revision, lapses_ns in rows}

    def rows(self) -> list[tuple[bytes, int, int]]:
        """Return the places in the form that the constructor accepts, for a snapshot."""
        return [(*place, lapses_ns) for place, lapses_ns in self._lapses_ns.items()]

    def keep(self, place: Place, lapses_ns: int) -> None:
        """Keep ``place``. If that makes too many, forget the one that lapses first."""
        self._lapses_ns[place] = lapses_ns
        if len(self._lapses_ns) > MAX_PLACES:
            del self._lapses_ns[min(self._lapses_ns, key=self._lapses_ns.__getitem__)]

    def best(self, line: bytes, now_ns: int) -> Place | None:
        """Return the foremost place in ``line`` that has not lapsed, without taking it."""
        kept = (place for place, lapses_ns in self._lapses_ns.items() if place.line == line and now_ns < lapses_ns)
        return min(kept, default=None)

    def take(self, place: Place) -> None:
        """Forget ``place`` if it is kept, because a command now occupies it."""
        self._lapses_ns.pop(place, None)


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
