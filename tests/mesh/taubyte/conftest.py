from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest


@pytest.fixture(scope="module")
def peer() -> Iterator[Any]:
    """A stock py-libp2p host that sends Taubyte's commands."""
    from tests.mesh.hosts import host_in_thread
    from tests.mesh.taubyte.peer import Peer

    with host_in_thread("taubyte client") as (host, portal):
        yield Peer(host, portal)
