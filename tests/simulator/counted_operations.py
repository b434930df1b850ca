"""Provides the operations and the uniform links with which tests count the work of a request."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count, permutations
from typing import Any, TypeAlias

from tauraft.testing import SimulatedCluster

Operation: TypeAlias = Callable[[], object]
ONE_WAY_S = 0.0002  # the same delay on every link, so that each operation takes the same path


def putting(client: Any) -> Operation:
    numbers = count()
    return lambda: client.kv.put(f"k{next(numbers) % 10}", bytes(100))


def getting(client: Any) -> Operation:
    return lambda: client.kv.get("k0")


def make_links_alike(cluster: SimulatedCluster) -> None:
    async def set_delays() -> None:
        names = [*(node.peer_id for node in cluster.world.nodes), "client-0"]
        for one, other in permutations(names, 2):
            cluster.world.network.set_faults(one, other, delay_s=(ONE_WAY_S, ONE_WAY_S))

    cluster._do(set_delays)
