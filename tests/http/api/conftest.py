from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.http.api.served import Served, new_cluster, serving


@pytest.fixture(scope="module")
def api() -> Iterator[Served]:
    """Run one server for all tests of a module. Each test must use its own names for keys, locks and queues."""
    with new_cluster() as cluster, serving(cluster) as served:
        yield served
