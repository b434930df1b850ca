"""Provides simulated members whose plugin can be edited between two starts."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import trio

from tauraft.config import ClusterOptions
from tauraft.discovery.discovery import Discoverer
from tauraft.discovery.static import StaticDiscoverer
from tauraft.node import participant as product
from tauraft.node.replay.quiet_snapshots import QuietSnapshots
from tauraft.simulator.world import World
from tauraft.storage.memory_file_system import MemoryFileSystem
from tests.simulator.chaos import pods
from tests.simulator.edits.bookings import Code, bookings


class Member(pods.Pod):
    """A permanent member, which runs the product's whole ``Namespace``. Use it inside ``assembling_members``."""

    def __init__(self, world: World, number: int, expect: int) -> None:
        super().__init__(world, number, expect)
        self._options = ClusterOptions(world.namespace, expect=expect, history_bytes=0)  # history needs real files
        self.interrupted_disk: MemoryFileSystem | None = None

    def start_with(self, code: Code) -> None:
        """Start with ``code``. In their first lives all members draw the same values, so that only replays differ."""
        self.plugins = (bookings(code, self.world.random.getrandbits(32) if self.lives else self.world.seed),)
        self.start()

    async def close(self) -> None:
        await self.stop_without_leaving()

    async def until_snapshot_step(self, step: int) -> None:
        """Wait until the next early snapshot is about to change the disk for the ``step``-th time, counted from 0.

        The next stop leaves the disk as it was at that moment. A larger ``step`` ends with the snapshot.
        """
        reached, first = trio.Event(), math.inf
        take, changing = QuietSnapshots._take, MemoryFileSystem._changing

        async def watched_take(snapshots: QuietSnapshots) -> int:
            nonlocal first
            first = self.disk.operations
            try:
                return await take(snapshots)
            finally:
                reached.set()

        def watched_change(disk: MemoryFileSystem, *arguments: Any, **options: Any) -> Any:
            if disk is self.disk and disk.operations == first + step:
                self.interrupted_disk = disk.copy()
                reached.set()
            return changing(disk, *arguments, **options)

        with (
            patch.object(QuietSnapshots, "_take", watched_take),
            patch.object(MemoryFileSystem, "_changing", watched_change),
            trio.fail_after(10),
        ):
            await reached.wait()

    async def _stop(self) -> None:
        """Discard what the cancelled tasks write while they clean up, because a killed process does not clean up."""
        disk, self.interrupted_disk = self.interrupted_disk or self.disk.copy(), None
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
