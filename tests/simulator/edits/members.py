"""Provides simulated members whose plugin can be edited between two starts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tauraft.config import ClusterOptions
from tauraft.discovery.discovery import Discoverer
from tauraft.discovery.static import StaticDiscoverer
from tauraft.node import participant as product
from tauraft.simulator.world import World
from tests.simulator.chaos import pods
from tests.simulator.edits.bookings import Code, bookings


class Member(pods.Pod):
    """A permanent member, which runs the product's whole ``Namespace``. Use it inside ``assembling_members``."""

    def __init__(self, world: World, number: int, expect: int) -> None:
        super().__init__(world, number, expect)
        self._options = ClusterOptions(world.namespace, expect=expect, history_bytes=0)  # history needs real files

    def start_with(self, code: Code) -> None:
        """Start with ``code``. In their first lives all members draw the same values, so that only replays differ."""
        self.plugins = (bookings(code, self.world.random.getrandbits(32) if self.lives else self.world.seed),)
        self.start()

    async def close(self) -> None:
        await self.stop_without_leaving()

    async def _stop(self) -> None:
        """Discard what the cancelled tasks write while they clean up, because a killed process does not clean up."""
        disk = self.disk.copy()
        await super()._stop()
        self.disk = disk

    def discoverers(self) -> list[Discoverer]:
        return [StaticDiscoverer([f"/memory/{node.peer_id}" for node in self.world.nodes if node is not self])]


@contextmanager
def assembling_members() -> Iterator[None]:
    """Assemble members as pods, but without backups."""
    with (
        pods.assembling_pods(),
        patch.object(pods._Participant, "_restorer", product.Participant._restorer),
    ):
        yield
