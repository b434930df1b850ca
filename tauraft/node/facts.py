"""Collects the facts about a node that `tauraft doctor` checks: its disk, clock, release and limits."""

from __future__ import annotations

import os
import platform
import resource
import shutil
import tempfile
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import trio

import tauraft
from tauraft.addresses import end_point, is_loopback
from tauraft.replica import Clock

if TYPE_CHECKING:
    from tauraft.node.host import NodeHost

WRITES: Final = 9
CONNECT_S: Final = 2.0


async def facts_of(node: NodeHost, others: Sequence[str]) -> dict[str, Any]:
    """Return the facts about ``node``.

    ``out_of_reach`` lists the addresses in ``others`` that accept no connection. ``sync_ms`` and ``free_bytes`` are
    present only if the node has a disk.
    """
    facts: dict[str, Any] = {
        "release": tauraft.__version__,
        "python": platform.python_version(),
        "wall_ns": node.clock.wall_ns(),
        "descriptors": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "is_open": not node.keys and not all(map(is_loopback, node.addresses)),
    }
    if not node.is_in_memory:
        facts["free_bytes"] = shutil.disk_usage(node.data_dir).free
        facts["sync_ms"] = await node.run_apart(lambda: sync_ms(node.data_dir, node.clock))
    out_of_reach: list[str] = []
    async with trio.open_nursery() as nursery:
        for address in others:
            nursery.start_soon(_try_out, address, out_of_reach)
    return {**facts, "out_of_reach": out_of_reach}


async def _try_out(address: str, out_of_reach: list[str]) -> None:
    try:
        with trio.fail_after(CONNECT_S):
            await (await trio.open_tcp_stream(*end_point(address))).aclose()
    except (OSError, ValueError, trio.TooSlowError):
        out_of_reach.append(address)


def sync_ms(directory: str, clock: Clock) -> float:
    """Measure the median time to write and sync a small block in a temporary file. Raises ``OSError``."""
    taken = []
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(WRITES):
            began_ns = clock.monotonic_ns()
            os.pwrite(file.fileno(), bytes(4_096), 0)
            os.fsync(file.fileno())
            taken.append((clock.monotonic_ns() - began_ns) / 1e6)
    return sorted(taken)[WRITES // 2]
