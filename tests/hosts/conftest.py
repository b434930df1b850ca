"""Provides three test hosts, and removes them even if the test fails."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts import network


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[network.Hosts]:
    if network.why_not():
        pytest.skip(network.why_not())
    made = network.Hosts(tmp_path, 3)
    try:
        made.switch_on()
        yield made
    finally:
        made.end()
