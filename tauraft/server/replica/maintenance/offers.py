"""Works out which plugin versions this member offers, and which versions and level the members have in common.

It also decides whether a member that is dead or silent counts (SAFETY 27, 93).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final, TypeAlias

from tauraft.core import Member, Raft
from tauraft.errors import InvalidOption
from tauraft.limits import LOWEST_LEVEL, SECOND_NS
from tauraft.server.replica.maintenance.absences import Absences
from tauraft.server.state_machine import Machine, ReplicaRow, levels
from tauraft.util.names import SYSTEM, is_bundled

DEAD_LEARNER_NS: Final = 30 * SECOND_NS  # This is longer than a restart, so that a rollout does not overlook a learner.
SILENT_NS: Final = 5 * SECOND_NS  # how long a member whose last announcement is too old may fail to answer
Offer: TypeAlias = tuple[str, int, bytes]  # the name, version and digest of a plugin


class Offers:
    """Reads the members' announcements. Only the leader knows which learners are dead, so a follower counts them all."""

    def __init__(
        self, raft: Raft, machine: Machine, absences: Absences, max_versions: Iterable[tuple[str, int]]
    ) -> None:
        self.max_versions = dict(max_versions)
        self._raft, self._machine, self._absences = raft, machine, absences
        self._system, self._registry = machine.system, machine.registry
        self._check_names()

    def _check_names(self) -> None:
        """Refuse a hold on an unknown plugin if it may be a misspelling, which would let another plugin upgrade for good."""
        installed = Counter(name for name, _, _ in self._registry.supported() if not is_bundled(name))
        unknown = [name for name, version in self.max_versions.items() if version and name not in installed]
        free = [name for name, count in installed.items() if count > 1 and name not in self.max_versions]
        if unknown and free:
            raise InvalidOption(
                f"max_versions names {unknown[0]}, which is not installed; did you mean {' or '.join(free)}?",
                option="max_versions",
            )

    @property
    def voters(self) -> frozenset[Member]:
        membership = self._raft.membership
        return membership.voters | membership.outgoing

    def limits(self) -> dict[str, int]:
        """Return the highest version that this member offers of each held plugin. A hold never undoes an upgrade."""
        return {name: max(version, self._active_version(name)) for name, version in self.max_versions.items()}

    def own(self) -> tuple[Offer, ...]:
        limits = self.limits()
        return tuple(one for one in self._registry.supported() if one[1] <= limits.get(one[0], one[1]))

    def row_of(self, member: Member) -> ReplicaRow | None:
        """Return what ``member`` has announced, or None if it has not announced itself."""
        return self._system.announcement_of(member.peer_id, member.incarnation)

    def absent(self) -> frozenset[Member]:
        """Return the members that may have stopped counting. Unlike the announcements, they change without a log entry."""
        return self._dead_learners() | self._old_and_dead()

    def is_declined(self, offer: Offer) -> bool:
        """Return whether a member that counts is known to lack this version, or to hold it back."""
        # This member's own row may be that of an earlier process.
        rows = map(self.row_of, self._deciders(offer[0]) - {self._raft.me})
        return offer not in self.own() or any(row is not None and offer not in row.supported for row in rows)

    def is_held(self, name: str) -> bool:
        """Return whether a member's ``max_versions`` keeps a plugin at its active version."""
        # This member's own row may be that of an earlier process.
        rows = map(self.row_of, self._raft.membership.all_members() - {self._raft.me})
        holds = [self.max_versions, *(dict(row.max_versions) for row in rows if row is not None)]
        return any(name in hold and hold[name] <= self._active_version(name) for hold in holds)

    def candidates(self, name: str) -> list[tuple[int, bytes]]:
        """Return the (version, digest) pairs of a plugin that nobody has declined so far, in ascending order."""
        active = self._active_version(name)
        later = [one for one in self.own() if one[0] == name and one[1] > active and name not in self._system.retired]
        return [one[1:] for one in later if one[:2] not in self._registry.flaws and not self.is_declined(one)]

    def agreed_level(self, has_waited: bool) -> int:
        """Return the highest cluster level that all members which count have announced.

        Dead learners count too, because a learner that could not run the level would stop serving its clients.
        """
        members = self._level_deciders()
        rows = self._announcements(members, may_skip_silent=has_waited and self._machine.state.level < LOWEST_LEVEL)
        return min((levels.newest_of(row.supported) for row in rows), default=levels.OLDEST)

    def members_below(self, level: int) -> list[Member]:
        """Return the members which count, and which have not announced ``level`` or a higher one."""
        return [
            member
            for member in sorted(self._level_deciders())
            if (row := self.row_of(member)) is None or levels.newest_of(row.supported) < level
        ]

    def _level_deciders(self) -> frozenset[Member]:
        members = self._raft.membership.all_members()
        if self._is_new:
            members -= {learner for learner in members - self.voters if self.row_of(learner) is None}
        return members

    def agreed(self, has_waited: bool) -> dict[str, list[tuple[int, bytes]]]:
        """Return the candidates of each plugin that all members which count have announced."""
        found = {}
        for name in dict.fromkeys(name for name, version, _ in self.own() if version > self._active_version(name)):
            rows = self._announcements(self._deciders(name), may_skip_silent=has_waited and self._is_new)
            versions = [one for one in self.candidates(name) if all((name, *one) in row.supported for row in rows)]
            if rows and versions:
                found[name] = versions
        return found

    def _announcements(self, members: frozenset[Member], *, may_skip_silent: bool) -> list[ReplicaRow]:
        """Return the announcements of ``members``, or none at all while a silent member must be waited for."""
        heard = members - self._old_and_dead()
        rows = {member: row for member in heard if (row := self.row_of(member)) is not None}
        has_majority = len(self.voters & rows.keys()) > len(self.voters) // 2
        return list(rows.values()) if len(rows) == len(members) or (may_skip_silent and has_majority) else []

    def _old_and_dead(self) -> frozenset[Member]:
        dead = (
            self._absences.dead_for(SILENT_NS)
            if self._raft.is_leader and self._machine.state.level < LOWEST_LEVEL
            else ()
        )
        return frozenset(
            one for one in dead if (row := self.row_of(one)) and levels.newest_of(row.supported) < LOWEST_LEVEL
        )

    def _dead_learners(self) -> frozenset[Member]:
        learners = self._raft.membership.learners
        return learners.intersection(self._absences.dead_for(DEAD_LEARNER_NS) if self._raft.is_leader else ())

    def _deciders(self, name: str) -> frozenset[Member]:
        members = self._raft.membership.all_members()
        ignored = members - self.voters if self._is_new else self._dead_learners()
        return members - {member for member in ignored if not self._holds(member, name)}

    def _holds(self, member: Member, name: str) -> bool:
        row = self.row_of(member)
        return row is not None and name in dict(row.max_versions)

    @property
    def _is_new(self) -> bool:
        return all(name == SYSTEM for name in self._system.manifest)

    def _active_version(self, name: str) -> int:
        active = self._system.manifest.get(name)
        return 0 if active is None else active.version
