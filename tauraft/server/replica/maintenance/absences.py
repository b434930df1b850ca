"""Measures, on the leader, for how long each member has been dead (docs/internals/changing-members.md).

A member is dead while it does not answer. A voter is also dead while it answers but stores no entries. The leader times
this with its own clock. It also logs when an absence began, so that the next leader need not start again.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from tauraft.core import Member, Raft
from tauraft.limits import SECOND_NS
from tauraft.protocol.system import NoteAbsence
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.health.states import HealthState, ObservedHealth
from tauraft.server.state_machine import Machine

STOPPED_NS: Final = 5 * SECOND_NS  # if this process was paused for this long, it restarts timing the members' silence


class Absences:
    """What one leader knows about dead members. Call ``look`` at each tick, and ``reset`` at the start of a term.

    The leader neither writes nor trusts a record until it has itself missed the member for ``confirm_ns``.
    ``cluster_now_ns`` returns the cluster time.
    """

    def __init__(
        self, raft: Raft, machine: Machine, health: HealthMonitor, confirm_ns: int, cluster_now_ns: Callable[[], int]
    ) -> None:
        self._raft, self._machine, self._health = raft, machine, health
        self._confirm_ns, self._cluster_now_ns = confirm_ns, cluster_now_ns
        self._looked_ns: int | None = None
        self._heard_ns: dict[Member, int] = {}  # by this leader; at first, when it began to watch the member
        self._has_answered: set[Member] = set()  # the members whose record is older than their last sign of life
        self._dead_ns: dict[Member, int] = {}
        self._due: list[NoteAbsence] = []

    def reset(self) -> None:
        self._looked_ns = None
        self._heard_ns, self._has_answered, self._dead_ns, self._due = {}, set(), {}, []

    @property
    def has_records(self) -> bool:
        return bool(self._machine.system.absences.rows)

    def dead_for(self, duration_ns: int) -> list[Member]:
        """Return the members that have been dead for at least ``duration_ns``, the longest first."""
        dead = sorted((-dead_ns, member) for member, dead_ns in self._dead_ns.items() if dead_ns >= duration_ns)
        return [member for _, member in dead]

    def commands(self) -> list[NoteAbsence]:
        """Return the commands that bring the records up to date with the last ``look``."""
        return self._due

    def look(self, health: Mapping[Member, ObservedHealth], now_ns: int) -> None:
        """Update the durations from the members' present ``health``."""
        if self._looked_ns is not None and now_ns - self._looked_ns > STOPPED_NS:
            self.reset()
        self._looked_ns, self._dead_ns, self._due = now_ns, {}, []
        self._heard_ns = {member: self._heard_ns.get(member, now_ns) for member in health}
        self._has_answered.intersection_update(health)
        for member, seen in health.items():
            if self._is_alive(member, seen):
                self._note_presence(member)
            else:
                self._time_absence(member, now_ns)

    def _is_alive(self, member: Member, seen: ObservedHealth) -> bool:
        if member == self._raft.me:
            return True
        if seen.state in (HealthState.UNKNOWN, HealthState.UNREACHABLE):
            return False
        return seen.is_progressing or member in self._raft.membership.learners

    def _note_presence(self, member: Member) -> None:
        self._heard_ns[member] = max(self._heard_ns[member], self._health.last_heard_ns(member))
        if member.peer_id in self._machine.system.absences.rows:
            self._has_answered.add(member)
            self._due.append(NoteAbsence(member.peer_id, member.incarnation, is_over=True))

    def _time_absence(self, member: Member, now_ns: int) -> None:
        self._dead_ns[member] = dead_ns = now_ns - self._heard_ns[member]
        since_ns = self._machine.system.absent_since_ns(member.peer_id, member.incarnation)
        if dead_ns < self._confirm_ns:
            return
        if since_ns is None:
            self._has_answered.discard(member)
            self._due.append(NoteAbsence(member.peer_id, member.incarnation, is_over=False))
        elif member in self._has_answered:
            self._due.append(NoteAbsence(member.peer_id, member.incarnation, is_over=True))
        else:
            self._dead_ns[member] = max(dead_ns, self._cluster_now_ns() - since_ns)
