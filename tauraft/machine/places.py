"""Remembers the places in line of a detached session's withdrawn waits, so that its next poll can continue them.

An HTTP caller waits for a lock in several requests, and each of them is withdrawn when it times out. A *place* is the
revision by which the plugin had ordered such a request. It is only a number in the session: the plugin knows nothing of
it, and cannot grant anything to it (SAFETY 69). ``lines`` decides when a place is kept and taken.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

import msgpack

from tauraft.limits import SECOND_NS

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
