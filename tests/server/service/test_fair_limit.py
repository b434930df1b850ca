"""Tests ``FairLimit``, which keeps one client from using up a limit that all clients share."""

from __future__ import annotations

from tauraft.server.service.fair_limit import FairLimit


def test_fair_limit_gives_each_client_half_of_the_free_slots() -> None:
    places = FairLimit(100)
    taken = [sum(places.try_acquire(name) for _ in range(200)) for name in "abcdef"]
    assert taken == [50, 25, 13, 6, 3, 2]
    assert places.try_acquire("somebody new")


def test_fair_limit_makes_released_slots_available_to_others() -> None:
    places = FairLimit(10)
    while places.try_acquire("greedy"):
        pass
    for _ in range(5):
        places.release("greedy")
    assert places.free == 10 and places.of("greedy") == 0
    assert sum(places.try_acquire("other") for _ in range(20)) == 5


def test_fair_limit_shares_bytes_like_slots() -> None:
    places = FairLimit(100, 1_000)
    assert sum(places.try_acquire("greedy", 100) for _ in range(20)) == 5
    assert not places.try_acquire("greedy", 1) and places.try_acquire("other", 250)
    places.release("greedy", 100)
    assert not places.try_acquire("greedy", 50) and places.try_acquire("other", 50)
