"""Saves processor time that a test process would spend on nothing that it checks.

``tests/conftest.py`` loads this module as a pytest plugin.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from functools import cache
from importlib import metadata
from pathlib import Path

import pytest

GC_THRESHOLD = 50_000
# No test installs a package in these folders.
UNCHANGING = (str(Path(__file__).parents[1]), sys.prefix, sys.base_prefix)


@pytest.fixture(autouse=True, scope="session")
def _rare_collections() -> Iterator[None]:
    """Collect garbage rarely. With the default threshold, each cluster is scanned several times while it is built."""
    before = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD)
    yield
    gc.set_threshold(*before)


@pytest.fixture(autouse=True, scope="session")
def _cached_entry_points() -> Iterator[None]:
    """Read the metadata of the environment's packages once. Each node would otherwise spend 20 ms on finding plugins.

    A test that installs a plugin adds a folder to ``sys.path``, and so bypasses the cache.
    """
    search, first_path = metadata.entry_points, set(sys.path)

    @cache
    def search_once(path: tuple[str, ...], **selection: str) -> metadata.EntryPoints:
        return search(**selection)

    def entry_points(**selection: str) -> metadata.EntryPoints:
        if all(folder in first_path or folder.startswith(UNCHANGING) for folder in map(str, sys.path)):
            return search_once(tuple(sys.path), **selection)
        return search(**selection)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(metadata, "entry_points", entry_points)
        yield
