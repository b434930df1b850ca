"""Compares ``WatchIndex`` with a search that tests every range, and counts its comparisons of keys."""

from __future__ import annotations

from collections.abc import Callable
from functools import total_ordering
from random import Random
from typing import Any

import pytest

from tauraft.server.service.watch_index import KeyRange, WatchIndex
from tests.server.service.leaks import count_objects

KEY_TYPES: dict[str, Callable[[Random], Any]] = {
    "int": lambda random: random.randrange(-30, 30),
    "str": lambda random: "".join(random.choices("ab/", k=random.randrange(5))),
    "tuple": lambda random: (random.choice("abc"), random.randrange(8)),
    "tuple of any length": lambda random: tuple(random.choices(range(3), k=random.randrange(4))),
}


def draw_range(random: Random, draw: Callable[[Random], Any]) -> KeyRange:
    low, high, kind = draw(random), draw(random), random.random()
    if kind < 0.15:
        return KeyRange(low, low, is_exact=True)
    if kind < 0.85:
        return KeyRange(*sorted([low, high]))
    return KeyRange(random.choice([None, low]), random.choice([None, high]))  # the range may be open or reversed


@pytest.mark.parametrize("key_type", KEY_TYPES)
@pytest.mark.parametrize("seed", range(3))
def test_the_index_finds_the_same_watchers_as_testing_every_range(key_type: str, seed: int) -> None:
    random, draw = Random(seed), KEY_TYPES[key_type]
    index, ranges = WatchIndex[int](), dict[int, KeyRange]()
    for step in range(600):
        if ranges and random.random() < (0.25 if step % 300 < 150 else 0.75):
            del ranges[gone := random.choice(list(ranges))]
            index.remove(gone)
        else:
            ranges[step] = draw_range(random, draw)
            index.add(step, ranges[step])
        keys = dict.fromkeys(draw(random) for _ in range(random.choice([0, 1, 1, 1, 2, 6])))
        assert sorted(index.find(keys)) == [one for one, watched in ranges.items() if any(map(watched.holds, keys))]
        assert list(index) == list(ranges)


def test_the_index_finds_the_watchers_of_a_table_with_a_single_row() -> None:
    index = WatchIndex[str]()
    index.add("all", KeyRange(None, None))
    index.add("exact", KeyRange(None, None, is_exact=True))
    assert sorted(index.find([None])) == ["all", "exact"]


@total_ordering
class Key:
    """A key that counts how often keys are compared."""

    comparisons = 0

    def __init__(self, number: float) -> None:
        self.number = number

    def __hash__(self) -> int:
        return hash(self.number)

    def __eq__(self, other: Any) -> bool:
        Key.comparisons += 1
        return bool(self.number == other.number)

    def __lt__(self, other: Key) -> bool:
        Key.comparisons += 1
        return self.number < other.number


# Each function returns the range number n. None of these ranges holds the key 0.
BYSTANDERS: dict[str, Callable[[int], KeyRange]] = {
    "disjoint below": lambda n: KeyRange(Key(-n - 1), Key(-n)),
    "disjoint on both sides": lambda n: KeyRange(Key(n * (-1) ** n), Key(n * (-1) ** n + 1)),
    "nested below": lambda n: KeyRange(Key(-9_000 - n), Key(-9_000 + n)),
    "nested above": lambda n: KeyRange(Key(9_000 - n), Key(9_000 + n)),
    "open-ended": lambda n: KeyRange(Key(n), None) if n % 2 else KeyRange(None, Key(-n)),
    "equal": lambda n: KeyRange(Key(1), Key(2)),
}


@pytest.mark.parametrize("shape", BYSTANDERS)
def test_adding_finding_and_removing_cost_little_more_beside_ten_times_as_many_ranges(shape: str) -> None:
    def comparisons(count: int) -> int:
        index = WatchIndex[int]()
        index.add(0, KeyRange(Key(-1e9), Key(1e9)))
        for number in range(1, count):
            index.add(number, BYSTANDERS[shape](number))
        before = Key.comparisons
        index.add(-1, KeyRange(Key(0), Key(0.5)))
        assert sorted(index.find([Key(0)])) == [-1, 0]
        index.remove(-1)
        index.remove(count // 2)
        assert index.find([Key(0)]) == [0]
        return Key.comparisons - before

    assert comparisons(1_000) < 2 * comparisons(100)


def test_a_range_takes_no_memory_after_its_last_watcher_is_removed() -> None:
    index, counts = WatchIndex[str](), []
    for low in range(3):
        index.add("watcher", KeyRange(low, low + 10, is_exact=False))
        index.remove("watcher")
        counts.append(count_objects(index))
    assert counts[-1] == counts[0]
