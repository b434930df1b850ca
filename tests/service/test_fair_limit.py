"""Tests ``FairLimit``, which keeps one client from using up a limit that all clients share."""

from __future__ import annotations

from tauraft.service.fair_limit import FairLimit


def test_each_takes_at_most_as_many_as_it_leaves_free() -> None:
    places = FairLimit(100)
    taken = [sum(places.try_acquire(name) for _ in range(200)) for name in "abcdef"]
    assert taken == [50, 25, 13, 6, 3, 2]
    assert places.try_acquire("somebody new")


def test_what_is_given_back_is_there_for_all() -> None:
    places = FairLimit(10)
    while places.try_acquire("greedy"):
        pass
    for _ in range(5):
        places.release("greedy")
    assert places.free == 10 and places.of("greedy") == 0
    assert sum(places.try_acquire("other") for _ in range(20)) == 5


def test_bytes_are_shared_alike() -> None:
    places = FairLimit(100, 1_000)
    assert sum(places.try_acquire("greedy", 100) for _ in range(20)) == 5
    assert not places.try_acquire("greedy", 1) and places.try_acquire("other", 250)
    places.release("greedy", 100)
    assert not places.try_acquire("greedy", 50) and places.try_acquire("other", 50)
