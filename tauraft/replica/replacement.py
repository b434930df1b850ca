"""Decides which learner replaces a dead voter (SAFETY 26).

The decision uses the time at which each member was last heard from, the learners that have caught up, and each member's
machine and disk. This module yields at most one ``Replacement`` per ``DEAD_AFTER_NS``. A replacement swaps two roles,
so the number of voters stays the same. The dead voter becomes a learner, and catches up if it returns.

The leader uses only what it has heard during its own term. A replacement is safe if the leader can reach a majority of
both the old and the new voters. It reaches an old majority because it is the leader, and a new majority because it also
reaches the learner. If the leader is not sure of this contact, it replaces no voter.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from typing import Final, TypeAlias

from tauraft.core import Member
from tauraft.records import dataclass

DEAD_AFTER_NS: Final = 30_000_000_000

Domain: TypeAlias = tuple[str, str]  # (machine id, id of a disk on that machine)


@dataclass(frozen=True, slots=True)
class Replacement:
    dead: Member
    by: Member


class DeadVoters:
    """Tracks when a leader last heard from each member, and chooses replacements for dead voters.

    The leader creates a new instance for each term.
    """

    def __init__(self, now_ns: int) -> None:
        self._since_ns = now_ns
        self._heard_ns: dict[Member, int] = {}
        self._replaced_ns: int | None = None

    def heard(self, member: Member, at_ns: int) -> None:
        self._heard_ns[member] = max(at_ns, self._since_ns)

    def heard_ns(self, member: Member) -> int:
        """Return when ``member`` was last heard from, or the start of this leadership if it has been silent."""
        return self._heard_ns.get(member, self._since_ns)

    def replaced(self, now_ns: int) -> None:
        self._replaced_ns = now_ns

    def choose(
        self,
        now_ns: int,
        me: Member,
        voters: Collection[Member],
        caught_up: Collection[Member],
        domain_of: Callable[[Member], Domain],
    ) -> Replacement | None:
        """Choose a dead voter and the learner to replace it, or return None if none is needed or none is safe.

        ``caught_up`` lists the learners that have caught up with the log and were heard from just now.
        """
        if self._replaced_ns is not None and now_ns - self._replaced_ns < DEAD_AFTER_NS:
            return None
        last = {member: self.heard_ns(member) for member in voters if member != me}
        dead = sorted((heard, member) for member, heard in last.items() if now_ns - heard >= DEAD_AFTER_NS)
        if not dead or not caught_up or len(voters) - len(dead) <= len(voters) // 2:
            return None
        _, victim = dead[0]
        others = [domain_of(member) for member in voters if member != victim]
        disks, machines = Counter(others), Counter(machine for machine, _ in others)

        def company(member: Member) -> tuple[int, int, Member]:
            """Return a sort key that prefers learners on a disk with few voters, then on a machine with few voters."""
            domain = domain_of(member)
            return disks[domain], machines[domain[0]], member

        return Replacement(victim, min(caught_up, key=company))
