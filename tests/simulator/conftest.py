"""Speeds up the simulator tests, which allocate millions of objects and so cause many full garbage collections."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True, scope="module")
def _spared_collector() -> Iterator[None]:
    """Hide the objects of earlier tests from the garbage collector. Scanning them makes a seed take 50 % longer."""
    gc.collect()
    gc.freeze()
    yield
    gc.unfreeze()
