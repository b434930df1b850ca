"""Tests how a server's limits are divided among token names."""

from __future__ import annotations

from contextlib import ExitStack, suppress

from tauraft.errors import Overloaded
from tauraft.http.api.shares import SharedLimit


def take_all(stack: ExitStack, limit: SharedLimit, name: str, amount: int = 1) -> int:
    taken = 0
    with suppress(Overloaded):
        while True:
            stack.enter_context(limit.taken_by(name, amount))
            taken += amount
    return taken


def test_each_name_may_acquire_three_quarters_of_the_free_quota_until_it_releases() -> None:
    limit = SharedLimit(192, "waits")
    for _ in range(2):
        with ExitStack() as stack:
            assert [take_all(stack, limit, name) for name in "abcde"] == [144, 36, 9, 3, 0]


def test_large_amounts_stay_within_the_quota_of_a_name() -> None:
    with ExitStack() as stack:
        assert take_all(stack, SharedLimit(100, "bytes"), "a", 20) == 60


def test_usage_charged_elsewhere_leaves_a_name_its_quota_of_the_rest() -> None:
    limit = SharedLimit(16, "requests")
    with ExitStack() as stack:
        for _ in range(12):
            stack.enter_context(limit.taken_by("a"))
            stack.enter_context(limit.charged_elsewhere("a"))
        assert take_all(stack, limit, "a") == 3
