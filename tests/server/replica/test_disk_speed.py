"""How a replica summarizes the durations of its log writes."""

from __future__ import annotations

import pytest

from tauraft.server.replica.health.disk_speed import RECENT_NS, DiskSpeed, is_much_slower

MS = 1_000_000


def after(*durations_ms: int, idle_ns: int = 0) -> int:
    """Return the sync time of a disk that has done these writes back to back, and was then idle."""
    speed, now_ns = DiskSpeed(), 0
    for duration_ms in durations_ms:
        speed.wrote(now_ns, now_ns := now_ns + duration_ms * MS)
    return speed.sync_ns(now_ns + idle_ns)


def test_two_long_stalls_do_not_change_the_sync_time() -> None:
    assert after(1, 1, 9_000, 1, 9_000) == MS


def test_a_disk_that_stalls_on_every_fourth_write_is_slow() -> None:
    assert is_much_slower(after(*[1, 1, 1, 1_000] * 10), MS)


def test_a_disk_that_has_recovered_is_fast() -> None:
    assert after(*[1_000] * 20, *[1] * 14) == MS


def test_the_sync_time_is_unknown_without_enough_recent_writes() -> None:
    assert after(500, 500, 500) == 0
    assert after(*[500] * 10, idle_ns=RECENT_NS) == 0


def test_writes_that_take_no_measurable_time_are_fast_and_not_unknown() -> None:
    assert after(0, 0, 0, 0) > 0


@pytest.mark.parametrize(
    ("own_ms", "other_ms", "expected"),
    [(100, 20, True), (99, 1, False), (400, 100, False), (1_000, 0, False), (0, 1, False)],
)
def test_a_disk_is_much_slower_only_if_it_is_slow_and_the_other_is_known_to_be_far_faster(
    own_ms: int, other_ms: int, expected: bool
) -> None:
    assert is_much_slower(own_ms * MS, other_ms * MS) is expected
