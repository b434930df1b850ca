"""Decides what becomes of dead voters: a learner replaces one, or they lose their votes (SAFETY 26).

These are pure functions. A dead voter becomes a learner in both cases, and catches up if it returns.

A change is safe if the leader can reach a majority of both the old and the new voters. It reaches an old majority because
it is the leader, and a new majority because the change takes votes only from dead members, and gives one only to a learner
that it reaches. If the leader is not sure of this contact, it changes nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final, TypeAlias

from tauraft.core import Member
from tauraft.records import dataclass

DEAD_AFTER_NS: Final = 30_000_000_000
FEWEST_VOTERS: Final = 3  # fewer voters tolerate no failure, and a single one keeps a write on one disk

Domain: TypeAlias = tuple[str, str]  # (machine id, id of a disk on that machine)


@dataclass(frozen=True, slots=True)
class Replacement:
    dead: Member
    by: Member


def choose_replacement(
    voters: Collection[Member],
    dead: Sequence[Member],
    caught_up: Collection[Member],
    domain_of: Callable[[Member], Domain],
) -> Replacement | None:
    """Choose the learner that replaces the first of the ``dead`` voters, or return None if none is needed or safe.

    ``caught_up`` lists the learners that have caught up with the log and were heard from just now.
    """
    if not dead or not caught_up or len(voters) - len(dead) <= len(voters) // 2:
        return None
    victim = dead[0]
    others = [domain_of(member) for member in voters if member != victim]
    disks, machines = Counter(others), Counter(machine for machine, _ in others)

    def company(member: Member) -> tuple[int, int, Member]:
        """Return a sort key that prefers learners on a disk with few voters, then on a machine with few voters."""
        domain = domain_of(member)
        return disks[domain], machines[domain[0]], member

    return Replacement(victim, min(caught_up, key=company))


def choose_demotions(voters: int, working: int, dead: Sequence[Member], expect: int | None) -> Sequence[Member]:
    """Return those of the ``dead`` voters whose demotion lets the cluster tolerate more failures.

    ``working`` of the ``voters`` store entries now. An odd number of voters remains: at least three, and at least the
    largest odd number that does not exceed ``expect``.
    """
    fewest = max(FEWEST_VOTERS, (expect or 1) - 1)
    size = max(voters - len(dead), fewest) | 1
    return dead[: voters - size] if size // 2 < voters // 2 < working else ()
