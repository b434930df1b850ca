"""Tests how many backups a node serves at a time."""

from __future__ import annotations

from typing import Any

import pytest

from tauraft.errors import Overloaded
from tauraft.server.administration.backups import MAX_AT_ONCE, Backups
from tauraft.simulator.world import World
from tests.simulator.backed_up_worlds import put

pytestmark = pytest.mark.simulation(seed=1, replicas=1)


async def begin(backups: Backups) -> dict[str, Any]:
    """Begin a backup, and return the request for its only chunk."""
    told: dict[str, Any] = {}
    while "id" not in told:
        told = await backups.begin(told)
    return {"id": told["id"], "offset": 0}


async def test_only_unfinished_backups_count_towards_the_limit(world: World) -> None:
    world.start_all()
    await world.wait_for_leader()
    backups, requests = world.nodes[0].administration.backups, []
    for _ in range(MAX_AT_ONCE):
        await put(world, b"value")
        requests.append(await begin(backups))
    shared = await backups.begin({"index": 0})
    assert shared["id"] == requests[-1]["id"]
    await put(world, b"value")
    chunk = await backups.read(requests[-1])
    with pytest.raises(Overloaded):  # the second reader of that snapshot is not finished
        await begin(backups)
    for _ in range(2):  # a client may repeat its last request
        assert await backups.read(requests[-1]) == chunk
    assert await backups.read(await begin(backups))
    for request in requests[:-1]:
        assert await backups.read(request)
