"""Tests that a replica's notes about members stay bounded while members come and go under one leader."""

from __future__ import annotations

import pytest

from tauraft.core import Member
from tauraft.server.replica.disk_trust import Finding, Watch
from tauraft.server.replica.heartbeats import MemberSays, Rounds
from tauraft.util import recent_map

LIMIT = 4
LASTING = Member("lasting", 1)


@pytest.fixture(autouse=True)
def few_known_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_map, "MAX_KNOWN_PEERS", LIMIT)


def reply(round_number: int, boot: int = 1) -> MemberSays:
    return MemberSays(round_number, 0, 0, boot, last_index=0, is_tail_suspect=False)


def test_a_leader_forgets_the_processes_of_former_members_and_suspects_nobody() -> None:
    watch = Watch()
    for number in range(2, 10 * LIMIT):
        watch.start_round(number, {})
        assert watch.heard(LASTING, reply(number)) is Finding.SOUND
        # Each of the other members restarts once, and then leaves.
        assert watch.heard(Member("passing", number // 2), reply(number, boot=number)) is Finding.SOUND
        assert watch.last_answered(LASTING) == number
    assert len(watch._answered) == len(watch._present) == len(watch._former) == LIMIT


def test_a_leader_forgets_the_clocks_of_former_voters_only() -> None:
    rounds = Rounds()
    for number in range(1, 3 * LIMIT):
        rounds.start(0)
        voters = [LASTING, Member("passing", number)]
        for voter in voters:
            rounds.answered(voter, reply(number), voters)
        assert rounds.have_answered(voters, number)
    assert rounds.boot_of(Member("passing", 1)) is None
