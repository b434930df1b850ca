"""The revision at which a cluster continues after a restore, a recovery or a heal."""

from random import Random

import pytest

from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import choose_floor

NOW_NS = 1_800_000_000 * SECOND_NS
HOUR_NS = 3_600 * SECOND_NS


@pytest.mark.parametrize("seed", range(20))
def test_any_sequence_of_restores_continues_above_all_that_was_issued(seed):
    """Each restore loads a random earlier backup on a fresh host whose clock is slightly wrong."""
    random, now_ns = Random(seed), NOW_NS
    revision = random.choice([0, 3 << 40])  # an older tauraft version may have restored this cluster before
    backups = [(revision, now_ns)]
    for _ in range(50):
        seconds = random.choice([5, 600, 86_400 * 400])
        now_ns += seconds * SECOND_NS
        revision += random.randrange(seconds * 100_000)
        if random.random() < 0.5:
            backups.append((revision, now_ns))
            continue
        stored, written_ns = random.choice(backups)
        floor = choose_floor(stored, now_ns + random.randint(-SECOND_NS, SECOND_NS), written_ns)
        assert floor.is_certain and revision < floor.revision < 1 << 53
        revision = floor.revision


def test_a_clock_behind_the_last_write_is_reported_and_not_used():
    floor = choose_floor(100, NOW_NS - HOUR_NS, NOW_NS)
    assert (floor.revision, floor.is_certain) == (NOW_NS // 1_000, False)


def test_a_revision_ahead_of_the_clock_is_reported_and_still_exceeded_by_far():
    ahead = (NOW_NS + HOUR_NS) // 1_000
    floor = choose_floor(ahead, NOW_NS, NOW_NS)
    assert floor.revision > ahead + 10**12 and not floor.is_certain
