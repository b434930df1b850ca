"""Checks that an operator never causes a loss of quorum, against the simulator's own knowledge of the faults.

An operator cannot be blamed for a fault that strikes after its decision. Each ``Action`` therefore has the time at which
the operator asked the product, and only the faults that were *evident* by then count against it. Two rules are checked:

1. **The action leaves a quorum.** When it takes effect, a quorum must exist with the action if one exists without it.
   Members that any operator has stopped, or has permission to stop, always count as down.
2. **Writes go on.** If commits stop with the action, they must resume within ``STALL_S``, unless a fault that was not
   evident has been active since the request. This rule finds voters that run but are too far behind or too slow.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from tauraft.core import Membership

STALL_S: Final = 6.0  # enough for an election that has to be repeated twice
SLOW_STALL_S: Final = 12.0  # replaces STALL_S if a disk is slow, because every vote is synced
ONSET_S: Final = 3.0  # a stall that begins later than this after an action has another cause


class QuorumLost(AssertionError):
    """An operator's action has stopped the cluster."""


class HarmfulAdvice(AssertionError):
    """``doctor`` has advised removing a member that is at worst slow."""


class Effect(Enum):
    DOWN = auto()  # the host stores nothing
    CUT = auto()  # the two hosts cannot exchange messages
    CANNOT_LEAD = auto()
    SLOW = auto()


@dataclass(slots=True)
class Fault:
    """A fault and its times. From ``evident_s`` on, the product has had the evidence that it needs to know of it."""

    name: str
    effect: Effect
    hosts: tuple[str, ...]
    began_s: float
    evident_s: float = math.inf
    ended_s: float = math.inf

    def __str__(self) -> str:
        return f"{self.name} of {' and '.join(self.hosts)} since {self.began_s:.2f} s"


@dataclass(frozen=True, slots=True)
class Action:
    """A step of an operator. ``asked_s`` is the start of the request that allowed it."""

    name: str
    host: str
    asked_s: float

    def __str__(self) -> str:
        return f"{self.name} of {self.host}, requested at {self.asked_s:.2f} s"


@dataclass(frozen=True, slots=True)
class Arrangement:
    """What operators control: the membership, and which hosts they have stopped."""

    membership: Membership
    stopped: frozenset[str]


def has_quorum(arrangement: Arrangement, faults: Collection[Fault]) -> bool:
    """Return whether some voter can lead, and can exchange messages with a majority of voters that store entries."""

    def hosts_with(effect: Effect) -> set[str]:
        return {host for fault in faults if fault.effect is effect for host in fault.hosts}

    down = arrangement.stopped | hosts_with(Effect.DOWN)
    cuts = [set(fault.hosts) for fault in faults if fault.effect is Effect.CUT]
    membership = arrangement.membership
    halves = [{voter.peer_id for voter in half} for half in (membership.voters, membership.outgoing) if half]
    return any(
        all(sum({leader, voter} not in cuts for voter in half - down) > len(half) // 2 for half in halves)
        for leader in set().union(*halves) - down - hosts_with(Effect.CANNOT_LEAD)
    )


class QuorumChecker:
    """Applies both rules. The run adds to ``faults``, reports each action, and calls ``observe`` regularly."""

    def __init__(self) -> None:
        self.faults: list[Fault] = []
        self._watched: list[tuple[Action, float]] = []  # each action, with the time at which it took effect
        self._commit, self._committed_s = 0, 0.0

    def evident_faults(self, asked_s: float, now_s: float) -> list[Fault]:
        """Return the faults that were evident at ``asked_s`` and still last."""
        return [fault for fault in self.faults if fault.evident_s <= asked_s and fault.ended_s > now_s]

    def took_effect(self, action: Action, before: Arrangement, after: Arrangement, now_s: float) -> None:
        faults = self.evident_faults(action.asked_s, now_s)
        if has_quorum(before, faults) and not has_quorum(after, faults):
            voters = sorted(voter.peer_id for voter in after.membership.voters)
            raise QuorumLost(
                f"the {action}, leaves no quorum among {voters}; stopped: {sorted(after.stopped)}; {_listed(faults)}"
            )
        self.watch(action, now_s)

    def removal_advised(self, host: str, asked_s: float, last_down_s: float) -> None:
        """Check the advice to remove ``host``, which was last down or cut off at ``last_down_s``."""
        if last_down_s < asked_s - ONSET_S:
            raise HarmfulAdvice(f"at {asked_s:.2f} s, doctor advised removing {host}, which is alive and reachable")

    def watch(self, action: Action, now_s: float) -> None:
        """Apply the second rule to ``action``, from now on."""
        self._watched.append((action, now_s))

    @property
    def is_watching(self) -> bool:
        """Whether the verdict on an action is open. The run must then keep proposing entries."""
        return bool(self._watched)

    def observe(self, commit: int, now_s: float) -> None:
        """Record the highest commit index of any member."""
        if commit > self._commit:
            self._commit, self._committed_s = commit, now_s
        self._watched = [one for one in self._watched if self._is_open(*one, now_s)]

    def _is_open(self, action: Action, effect_s: float, now_s: float) -> bool:
        if self._committed_s > effect_s + ONSET_S:
            return False
        faults = [fault for fault in self.faults if fault.ended_s >= action.asked_s]
        if any(fault.evident_s > action.asked_s for fault in faults):
            return False
        limit_s = SLOW_STALL_S if any(fault.effect is Effect.SLOW for fault in faults) else STALL_S
        if now_s - max(self._committed_s, effect_s) < limit_s:
            return True
        if self._committed_s < action.asked_s:
            return False  # the cluster had already stopped
        raise QuorumLost(f"nothing has been committed for {limit_s:g} s after the {action}; {_listed(faults)}")


def _listed(faults: Iterable[Fault]) -> str:
    return f"faults: {', '.join(map(str, faults)) or 'none'}"
