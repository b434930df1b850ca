"""Builds watch requests, and waits until simulated nodes have caught up."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tauraft.client.watch import WatchRequest, watch_request
from tauraft.simulator.world import SimulatedNode, World
from tests.watch.board import NOTES


def request(**options: Any) -> WatchRequest:
    given: dict[str, Any] = {"key": None, "low": None, "high": None, "since_revision": None, "with_state": False}
    return watch_request(NOTES, **(given | options))


async def caught_up(world: World, nodes: Sequence[SimulatedNode]) -> None:
    def level() -> bool:
        indexes = {node.replica.machine.applied_index if node.replica else -1 for node in nodes}
        return len(indexes) == 1 and -1 not in indexes

    await world.wait_until(level, 60)
