"""Decides which of two clusters with the same namespace dissolves into the other when they meet (SAFETY 9).

Only a *pristine* cluster, which has never been written to, dissolves automatically. If both are pristine, the one with
the greater cluster id dissolves. Each cluster calls ``meet`` to decide for itself.

A cluster may wrongly believe that the other one is still pristine. The worst result is that each cluster expects the
other to dissolve, so nothing happens until they meet again. The opposite mistake is impossible, because a cluster that
has been written to never becomes pristine again.

A write may also arrive after the decision. The dissolving cluster therefore checks again that it is pristine when it
applies the ``Dissolve`` log entry. See docs/internals/forming.md.
"""

from __future__ import annotations

from enum import Enum

from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class Side:
    cluster_id: bytes
    is_pristine: bool  # the cluster has never been written to


class Outcome(Enum):
    DISSOLVE = "the own cluster dissolves into the other one"
    STAY = "the other one dissolves"
    SPLIT = "both stay, and people decide"


def meet(own: Side, other: Side) -> Outcome:
    if not own.is_pristine and not other.is_pristine:
        return Outcome.SPLIT
    if own.is_pristine != other.is_pristine:
        return Outcome.DISSOLVE if own.is_pristine else Outcome.STAY
    return Outcome.DISSOLVE if own.cluster_id > other.cluster_id else Outcome.STAY
