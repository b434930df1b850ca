"""Runs a few rounds of the fault injection in ``faults.py``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.hosts import network
from tests.hosts.faults import Faulty

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [1])
def test_five_clients_see_one_history_whatever_fails_among_three_hosts(tmp_path: Path, seed: int) -> None:
    if network.why_not():
        pytest.skip(network.why_not())
    here = Faulty(tmp_path, seed)
    try:
        here.begin()
        for _ in range(4):
            here.round()
    finally:
        here.end()
    here.check()
