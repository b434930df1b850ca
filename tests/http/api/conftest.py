from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.http.api.served import Served, new_cluster, serving


@pytest.fixture(scope="module")
def api() -> Iterator[Served]:
    """One server for all tests of a file. Each test uses names of its own."""
    with new_cluster() as cluster, serving(cluster) as served:
        yield served
