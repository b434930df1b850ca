"""Checks two of Raft's safety properties while a simulation runs. ``World.observe`` supplies the observations.

State machine safety: replicas that have applied the same index have the same state (Raft thesis, section 3.6.3).
Election safety: each term has at most one leader.
"""

from __future__ import annotations


class Diverged(AssertionError):
    """Two replicas applied the same entries and hold different states."""


class Agreement:
    """Raises ``Diverged`` if replicas report different revisions or state digests for the same log index."""

    def __init__(self) -> None:
        self._seen: dict[int, tuple[str, int, int]] = {}

    def report(self, replica: str, index: int, revision: int, digest: int) -> None:
        known = self._seen.setdefault(index, (replica, revision, digest))
        if known[1:] != (revision, digest):
            raise Diverged(
                f"at index {index}, {known[0]} has revision {known[1]} and digest {known[2]:032x}, "
                f"{replica} has revision {revision} and digest {digest:032x}"
            )


class TwoLeaders(AssertionError):
    """Two replicas led in one term."""


class ElectionSafety:
    """Raises ``TwoLeaders`` if two replicas are reported as the leader of the same term."""

    def __init__(self) -> None:
        self._leaders: dict[int, str] = {}

    def leads(self, replica: str, term: int) -> None:
        known = self._leaders.setdefault(term, replica)
        if known != replica:
            raise TwoLeaders(f"{known} and {replica} both led in term {term}")
