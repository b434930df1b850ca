"""Tests how linearizable reads request a read index and wait for it."""

from __future__ import annotations

from functools import partial
from typing import cast

import pytest

from tauraft.core.messages import Member
from tauraft.core.raft import Raft
from tauraft.server.replica.reads import Reads
from tests.server.replica.cluster import ManualClock


class Core:
    """A fake Raft core with only the parts that ``Reads`` uses."""

    def __init__(self) -> None:
        self.leader: Member | None = Member("a", 1)
        self.term = 1
        self.asked: list[int] = []

    def read_index(self, context: int) -> None:
        self.asked.append(context)


class Callers:
    def __init__(self) -> None:
        self.core, self.clock = Core(), ManualClock()
        self.reads = Reads(cast(Raft, self.core), self.clock, 100, timeout_ns=10)
        self.told: list[tuple[str, int | None]] = []

    def read(self, *names: str) -> None:
        for name in names:
            self.reads.add(partial(self._tell, name))

    def _tell(self, name: str, index: int | None) -> None:
        self.told.append((name, index))

    def ask(self) -> int:
        self.reads.ask()
        return self.core.asked[-1]

    def answer(self, context: int, index: int) -> None:
        for done in self.reads.answered(context):
            done(index)


def test_concurrent_reads_share_one_read_index_request() -> None:
    callers = Callers()
    callers.read("a", "b")
    first = callers.ask()
    assert callers.ask() == first, "nobody waits to be asked about"
    callers.read("c")
    second = callers.ask()
    callers.answer(second, 8)
    callers.answer(first, 7)
    callers.answer(first, 9)  # a duplicate answer
    assert callers.told == [("c", 8), ("a", 7), ("b", 7)]


def test_a_lost_read_index_request_is_retried_and_its_late_reply_ignored() -> None:
    callers = Callers()
    callers.read("a")
    lost = callers.ask()
    callers.clock.now_ns += 10
    callers.reads.tick()
    assert callers.ask() == lost, "not as old as that"
    callers.clock.now_ns += 1
    callers.reads.tick()
    again = callers.ask()
    callers.answer(lost, 5)
    assert callers.told == []
    callers.answer(again, 6)
    assert callers.told == [("a", 6)]


def test_losing_the_leader_fails_queued_reads_but_not_those_in_flight() -> None:
    callers = Callers()
    callers.read("a")
    asked = callers.ask()
    callers.core.leader = None
    callers.read("b")
    assert callers.ask() == asked, "there is nobody to ask"
    callers.reads.tick()
    assert callers.told == [("b", None)]
    callers.answer(asked, 5)
    assert callers.told == [("b", None), ("a", 5)]


@pytest.mark.parametrize("next_leader", [Member("b", 2), Member("a", 1)], ids=["another", "the same, elected again"])
def test_pending_reads_are_resent_to_a_new_leader_at_once(next_leader: Member) -> None:
    callers = Callers()
    callers.read("a")
    lost = callers.ask()
    callers.core.leader = None
    callers.reads.ask()
    callers.core.leader, callers.core.term = next_leader, 2
    again = callers.ask()
    assert again != lost and callers.ask() == again
    callers.answer(lost, 5)
    assert callers.told == []
    callers.answer(again, 6)
    assert callers.told == [("a", 6)]


def test_give_up_fails_each_pending_read_once() -> None:
    callers = Callers()
    callers.read("a")
    asked = callers.ask()
    callers.read("b")
    callers.reads.give_up()
    callers.answer(asked, 5)
    assert sorted(callers.told) == [("a", None), ("b", None)]
