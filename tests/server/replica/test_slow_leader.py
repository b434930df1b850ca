"""Tests when a leader with a slow disk transfers leadership, and to which member.

tests/simulator/test_slow_disks.py tests the same with whole clusters.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from tauraft.core import Member
from tauraft.server.replica.health import slow_leader
from tauraft.server.replica.health.disk_speed import DiskSpeed
from tauraft.server.replica.health.slow_leader import Decision, SlowLeaderPolicy, Voter

MS = 1_000_000
B, C, D, E = (Voter(Member(name, 1), (number + 1) * MS, is_ready=True) for number, name in enumerate("bcde"))
SLOW = [1_000] * 10


class Leader:
    """A leader that writes once a second. ``as_follower_ms`` lists the durations of its writes before the election."""

    def __init__(self, *others: Voter, as_follower_ms: Iterable[int] = (1,) * 16) -> None:
        self.others, self.disk, self.now_ns = others, DiskSpeed(), 0
        for duration_ms in as_follower_ms:
            self._write(duration_ms)
        self.policy = SlowLeaderPolicy(self.disk, self.now_ns)

    def _write(self, duration_ms: int | None) -> None:
        self.now_ns += max(1_000, duration_ms or 0) * MS
        if duration_ms is not None:
            self.disk.wrote(self.now_ns - duration_ms * MS, self.now_ns)

    def writes(self, durations_ms: Iterable[int | None]) -> list[Decision]:
        """Return the decisions that follow these writes. None is a second without a write."""
        decisions = []
        for duration_ms in durations_ms:
            self._write(duration_ms)
            if self.policy.is_disk_slow(self.now_ns) and (decision := self.policy.decide(self.others, self.now_ns)):
                decisions.append(decision)
        return decisions


def test_the_successor_is_the_voter_with_the_fastest_disk() -> None:
    assert Leader(C, B).writes(SLOW)[0] == Decision(B.member)


@pytest.mark.parametrize("durations_ms", [[60_000, *[1] * 30], [1_500] * 4 + [None] * 60, [1_500] * 4 + [1] * 30])
def test_a_stall_that_passes_causes_no_handover(durations_ms: list[int | None]) -> None:
    assert Leader(B, C).writes(durations_ms) == []


def test_no_handover_happens_if_all_disks_are_slow() -> None:
    assert Leader(replace(B, sync_ns=300 * MS), replace(C, sync_ns=900 * MS)).writes(SLOW * 5) == []


def test_no_handover_happens_if_no_voter_reports_its_sync_time() -> None:
    assert Leader(Voter(B.member), Voter(C.member)).writes(SLOW * 5) == []


@pytest.mark.parametrize(
    "others", [(B,), (B, Voter(C.member)), (B, replace(C, is_ready=False)), (B, C, Voter(D.member), Voter(E.member))]
)
def test_a_slow_leader_stays_if_the_others_have_no_fast_majority(others: tuple[Voter, ...]) -> None:
    assert set(Leader(*others).writes(SLOW * 5)) == {Decision(obstacle=slow_leader.NO_FAST_MAJORITY)}


def test_a_voter_that_is_not_ready_is_no_successor_however_fast_its_disk() -> None:
    assert Leader(replace(B, is_ready=False), C, D, E).writes(SLOW)[0] == Decision(C.member)


def test_a_leader_that_is_slow_from_the_start_after_a_slow_predecessor_stays() -> None:
    decisions = Leader(replace(B, was_slow_leader=True), C).writes(SLOW * 5)
    assert set(decisions) == {Decision(obstacle=slow_leader.FOLLOWS_LEADERSHIP)}


def test_a_leader_whose_disk_fails_later_hands_over_but_not_to_the_former_slow_leader() -> None:
    assert Leader(replace(B, was_slow_leader=True), C).writes([1] * 10 + SLOW)[0] == Decision(C.member)


def test_a_leader_whose_disk_fails_after_an_idle_time_without_ticks_hands_over() -> None:
    leader = Leader(replace(B, was_slow_leader=True), C)
    leader.now_ns += 30_000 * MS
    assert leader.writes(SLOW)[0] == Decision(C.member)


def test_a_leader_that_was_already_slow_as_a_follower_hands_over() -> None:
    leader = Leader(replace(B, was_slow_leader=True), C, as_follower_ms=SLOW)
    assert leader.writes(SLOW)[0] == Decision(C.member)


def test_a_slow_leader_does_not_hand_over_to_former_slow_leaders() -> None:
    leader = Leader(replace(B, was_slow_leader=True), replace(C, was_slow_leader=True))
    assert set(leader.writes([1] * 10 + SLOW * 5)) == {Decision(obstacle=slow_leader.ALL_WERE_SLOW)}


def test_failed_transfers_are_retried_with_backoff_on_each_voter_in_turn() -> None:
    decisions = Leader(B, C).writes(SLOW * 10)
    attempts = [(second, one.successor) for second, one in enumerate(decisions) if one.successor]
    assert attempts == [(0, B.member), (10, C.member), (30, B.member), (70, C.member)]
