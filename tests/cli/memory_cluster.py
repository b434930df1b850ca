"""Provides the `cluster` fixture: an in-memory cluster that the commands connect to."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tauraft.cli import Target
from tauraft.testing import MemoryCluster


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    with MemoryCluster() as made:

        @contextmanager
        def client(self: Target, **_: Any) -> Iterator[MemoryCluster]:
            yield made

        monkeypatch.setattr(Target, "client", client)
        yield made
