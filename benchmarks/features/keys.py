"""Times puts from async code, and a command that only reads. etcd's client ``aetcd`` runs on asyncio in both rows."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

from anyio.from_thread import BlockingPortal, start_blocking_portal

from benchmarks.features.meter import Meter
from benchmarks.features.side import BODY, NAMESPACE
from benchmarks.peer_servers import etcd_server

_LOOPS = ("asyncio", "trio")
_PUTS = 20


def of_tauraft(meter: Meter) -> None:
    import tauraft

    for loop in _LOOPS:
        with (
            start_blocking_portal(loop) as portal,
            portal.wrap_async_context_manager(tauraft.AsyncCluster(NAMESPACE)) as cluster,
        ):
            _measure_puts(meter, loop, portal, cluster.kv.put)
    with tauraft.Cluster(NAMESPACE) as member:
        member.queue("bench").put(BODY)
        _measure_command(meter, sys.executable, "-m", "tauraft", "-n", NAMESPACE, "queue", "list")


def of_peer(meter: Meter) -> None:
    import aetcd

    with etcd_server(Path("etcd")) as port:
        with (
            start_blocking_portal() as portal,
            portal.wrap_async_context_manager(aetcd.Client("127.0.0.1", port)) as client,
        ):
            for loop in _LOOPS:
                _measure_puts(meter, loop, portal, lambda key, value: client.put(key.encode(), value))
        _measure_command(meter, "etcdctl", f"--endpoints=127.0.0.1:{port}", "get", "small")


def _measure_puts(
    meter: Meter, loop: str, portal: BlockingPortal, put: Callable[[str, bytes], Awaitable[object]]
) -> None:
    async def write(key: str, value: bytes) -> None:
        for number in range(_PUTS):
            await put(key, value + b"%d" % number)

    meter.repeat(f"Put of 100 bytes, {loop}", lambda: portal.call(write, "small", BODY.encode()), 25, items=_PUTS)
    kilobytes = meter.size(500)
    large = os.urandom(1_000 * kilobytes)
    meter.repeat(f"Put of {kilobytes} kB, {loop}", lambda: portal.call(write, "large", large), 2, items=_PUTS)


def _measure_command(meter: Meter, *command: str) -> None:
    meter.repeat("`tauraft queue list`", lambda: subprocess.run(command, check=True, capture_output=True), 20)
