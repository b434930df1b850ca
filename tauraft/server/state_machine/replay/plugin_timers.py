"""Describes the pending timers of third-party plugins, so that a node notices if a replay has changed them (SAFETY 99).

A node needs this only below level 8. Nothing here changes the state. Call the methods only while no command is running.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tauraft.fsm.tables import row_hash
from tauraft.server.state_machine.state import State

HASH_MODULUS: Final = 1 << 63
SPARE_CHANGES: Final = 1_000


class TimerDigest(NamedTuple):
    """Two sums of hashes: one of when timers fire, and one that also covers their keys and commands."""

    deadlines: int = 0
    contents: int = 0


class PluginTimers:
    """Keeps a digest of each plugin's timers. The timer tables' own digests do not tell the plugins apart."""

    def __init__(self, state: State) -> None:
        self._state, self._system = state, state.system
        self._digests: dict[str, TimerDigest] = {}  # only for the plugins for which ``digest`` has been called
        self._stale: dict[str, dict[str, TimerDigest]] = {}  # what those digests include for each key that has changed
        state.timers.before_change = self._note_change

    def restart(self) -> None:
        """Forget the digests, because a snapshot has replaced the timers."""
        self._digests.clear()
        self._stale.clear()

    def digest(self, name: str) -> TimerDigest:
        """Return the digest of a plugin's timers. After the first call, this hashes only those that have changed."""
        if name in self._stale:
            (deadlines, contents), stale = self._digests[name], self._stale[name]
        else:
            deadlines = contents = 0
            stale = dict.fromkeys((key for (_, key), _ in self._system.timer_places.under(name)), TimerDigest())
        for key, old in stale.items():
            new = self._hash(name, key)
            deadlines += new.deadlines - old.deadlines
            contents += new.contents - old.contents
            self._state.tables.count_progress(1)
        self._digests[name], self._stale[name] = TimerDigest(deadlines % HASH_MODULUS, contents % HASH_MODULUS), {}
        return self._digests[name]

    def _note_change(self, name: str, key: str) -> None:
        stale = self._stale.get(name)
        if stale is not None and key not in stale:
            stale[key] = self._hash(name, key)
            if len(stale) > len(self._system.timer_places) + SPARE_CHANGES:  # starting afresh is now cheaper
                del self._stale[name]

    def _hash(self, name: str, key: str) -> TimerDigest:
        place = self._system.timer_places.get((name, key))
        if place is None:
            return TimerDigest()
        when = f"{place.is_wall} {place.deadline_ns}"  # not its order, which other plugins' timers shift
        return TimerDigest(row_hash(when, b"", b""), row_hash(when, key.encode(), self._system.timer_at(place).payload))
