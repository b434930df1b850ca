"""What the id of a restored or recovered cluster says about its origin. Covers: SAFETY 111."""

from __future__ import annotations

from itertools import combinations
from random import Random

from tauraft.formation import CLUSTER_ID_BYTES
from tauraft.formation.lineage import began_ns, derived_id, is_derived, is_older_relative

NOW_NS = 1_800_000_000 * 10**9
ORIGINAL, STRANGER = (Random(seed).randbytes(CLUSTER_ID_BYTES) for seed in (1, 2))


def derive(source: bytes, later_s: int = 0, seed: int = 3) -> bytes:
    return derived_id(source, NOW_NS + later_s * 10**9, Random(seed).randbytes)


def test_a_derived_id_has_the_usual_size_and_tells_when_it_was_made() -> None:
    made = derive(ORIGINAL)
    assert (len(made), is_derived(made), began_ns(made)) == (CLUSTER_ID_BYTES, True, NOW_NS)
    assert not is_derived(ORIGINAL)


def test_of_any_two_relatives_exactly_the_earlier_one_is_older() -> None:
    twins = sorted(derive(ORIGINAL, seed=seed) for seed in (3, 4))
    family = [ORIGINAL, *twins, derive(twins[1], 60), derive(ORIGINAL, 120)]
    for earlier, later in combinations(family, 2):
        assert is_older_relative(earlier, later) and not is_older_relative(later, earlier)


def test_a_copy_is_younger_than_its_source_even_if_the_clock_is_behind() -> None:
    source = derive(ORIGINAL)
    assert is_older_relative(source, derive(source, -3600))


def test_clusters_of_other_families_are_no_relatives() -> None:
    for other in (STRANGER, derive(STRANGER, -60), derive(b"", -60), b"short"):
        assert not is_older_relative(other, derive(ORIGINAL))
