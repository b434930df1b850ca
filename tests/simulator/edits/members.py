"""Provides simulated members that also keep the evidence file and take closing snapshots, as nodes with a disk do."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest.mock import patch

from tauraft.config import ClusterOptions
from tauraft.discovery.static import StaticDiscoverer
from tauraft.node import namespace as product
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

    def _host(self) -> Any:
        host = super()._host()
        peers = [f"/memory/{node.peer_id}" for node in self.world.nodes if node is not self]
        host.is_in_memory, host.data_dir, host.has_ended = False, "/node", self.has_ended
        host.open_discoverers = lambda name: nullcontext([StaticDiscoverer(peers)])
        return host


@contextmanager
def assembling_members() -> Iterator[None]:
    """Assemble members as pods, but without backups, and without the crash marker, which needs a real file."""
    with (
        pods.assembling_pods(),
        patch.object(pods._Namespace, "_restorer", product.Namespace._restorer),
        patch.object(product, "CrashMarker", lambda directory: None),
    ):
        yield
