"""Tests that a long-lived session keeps nothing in its process for the blocks that it has left."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

import pytest

from tauraft.testing import AsyncMemoryCluster

BLOCKS: Final[dict[str, Callable[[AsyncMemoryCluster], AbstractAsyncContextManager[object]]]] = {
    "lock": lambda cluster: cluster.lock("x", ttl=5),
    "several locks": lambda cluster: cluster.lock_all(["x", "y"]),
    "permit": lambda cluster: cluster.semaphore("x", 2),
    "read lock": lambda cluster: cluster.rwlock("x").read,
    "leadership": lambda cluster: cluster.leadership("x"),
    "membership": lambda cluster: cluster.group("x").join(),
    "partitioner": lambda cluster: cluster.partitioner("x", 2),
}


@pytest.mark.parametrize("kind", BLOCKS)
async def test_a_session_forgets_a_hold_when_its_block_exits(kind: str) -> None:
    async with AsyncMemoryCluster() as cluster:
        life, counts = cluster._caller.life, []
        for _ in range(3):
            async with BLOCKS[kind](cluster):
                pass
            counts.append((len(life.holds_ended._hooks), len(life.lost._hooks), len(life.commands.holds)))
        assert counts[2] == counts[1]


async def test_a_reentrant_hold_forgets_its_inner_blocks() -> None:
    async with AsyncMemoryCluster() as cluster:
        lock = cluster.lock("x", reentrant="task")
        async with lock as hold:
            before = list(hold._tenure.state._hooks)
            async with lock:
                pass
            assert list(hold._tenure.state._hooks) == before
