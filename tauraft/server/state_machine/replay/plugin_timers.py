"""Describes the pending timers of third-party plugins, so that a node notices if a replay has changed them (SAFETY 99).

Nothing here changes the state. Call the methods only while no command is running.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tauraft.fsm.tables import row_hash
from tauraft.server.state_machine.runner import Raised, Runner
from tauraft.server.state_machine.tables import TimerPlace
from tauraft.util.names import SYSTEM

HASH_MODULUS: Final = 1 << 63
SPARE_CHANGES: Final = 1_000


class TimerDigest(NamedTuple):
    """Two sums of hashes: one of when timers fire, and one that also covers their keys and commands."""

    deadlines: int = 0
    contents: int = 0


class PluginTimers:
    """Keeps a digest of each plugin's timers. The timer tables' own digests do not tell the plugins apart."""

    def __init__(self, runner: Runner) -> None:
        self._runner, self._system = runner, runner.system
        self._digests: dict[str, TimerDigest] = {}  # only for the plugins for which ``digest`` has been called
        self._stale: dict[str, dict[str, TimerDigest]] = {}  # what those digests include for each key that has changed
        runner.timers.before_change = self._note_change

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
            self._runner.tables.count_progress(1)
        self._digests[name], self._stale[name] = TimerDigest(deadlines % HASH_MODULUS, contents % HASH_MODULUS), {}
        return self._digests[name]

    def rehearse(self, name: str, after_order: int) -> set[str]:
        """Run a plugin's timers until one writes to other plugins, and return those plugins. Each is rolled back.

        Only timers that were scheduled since ``Timers.order`` was ``after_order`` are run.
        """
        for _, place in list(self._system.timer_places.under(name)):
            if place.order > after_order and (others := self._written_by(place) - {SYSTEM, name}):
                return others
        return set()

    def _written_by(self, place: TimerPlace) -> set[str]:
        runner, context = self._runner, self._runner.context
        message = runner.decode_stored(self._payload(place))
        if message is None:
            return set()
        mark, now_ns, wall_ns = runner.begin(), runner.now_ns, runner.wall_ns
        delay_ns = max(0, place.deadline_ns - (wall_ns if place.is_wall else now_ns))
        context.now_ns = runner.now_ns = now_ns + delay_ns
        runner.wall_ns = wall_ns + delay_ns
        try:
            if isinstance(result := runner.attempt(runner.run_command, message, None, 0), Raised):
                result.release()
            return {table.owner for table in runner.tables.journal[::3]}
        finally:
            runner.undo(mark)
            runner.trace.end_command(False)
            runner.trace.clear()
            context.now_ns, runner.now_ns, runner.wall_ns = now_ns, now_ns, wall_ns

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
        return TimerDigest(row_hash(when, b"", b""), row_hash(when, key.encode(), self._payload(place)))

    def _payload(self, place: TimerPlace) -> bytes:
        table = self._system.wall_timers if place.is_wall else self._system.timers
        return table[place.deadline_ns, place.order].payload
