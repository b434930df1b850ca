"""Tests that the log of each release produces the same state with the current code. Covers: SAFETY 27."""

from __future__ import annotations

from pathlib import Path

import pytest

from tauraft.machine.batch import decode_batch
from tests.released.entries import new_machine, play, read
from tests.released.releases import LEVELS

RELEASES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/entries.gz"))


@pytest.mark.parametrize("release", RELEASES)
def test_each_entry_produces_the_same_state_as_in_the_released_version(release: str) -> None:
    """If this fails, members that run the release would compute a different state from the entry.

    To fix it, make the new behaviour depend on the cluster level.
    """
    entries, digests = read(str(Path(__file__).parent / release / "entries.gz"))
    machine = new_machine()
    for data, found, expected in zip(entries, play(machine, entries), digests, strict=True):
        if found != expected:
            commands = [machine.registry.decode(payload) for _, _, _, _, payload, *_ in decode_batch(data).items]
            raise AssertionError(f"entry {machine.applied_index} makes another state than with {release}: {commands}")
    assert machine.revision > len(entries)
    assert machine.level == LEVELS[release]
