"""Starts members that know only a kubo DHT server: ``python -m tests.mesh.staggered_starts --count 20``.

Each seed starts three new members in a new namespace, with random pauses between them. The command needs kubo's
``ipfs`` program, and exits with 1 unless the members of every seed form one cluster.
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import trio
from libp2p.kad_dht.kad_dht import DHTMode, KadDHT
from libp2p.peer.peerinfo import info_from_p2p_addr
from libp2p.tools.anyio_service import background_trio_service
from multiaddr import Multiaddr

import tauraft
from tests.mesh.hosts import stock_host
from tests.mesh.kubo import Kubo, running_kubo

TIMEOUT_S = 60
PAUSES_S = (0, 0.05, 0.5, 1.5, 3)  # the longest exceeds the time for which a node waits for discovery
KEY = bytes(range(32))


@asynccontextmanager
async def on_the_dht(name: str, kubo: Kubo) -> AsyncIterator[dict[str, Any]]:
    """Run a host that is connected only to ``kubo``, and yield the options that make tauraft use it."""
    async with stock_host(name) as host:
        await host.connect(info_from_p2p_addr(Multiaddr(kubo.address)))
        dht = KadDHT(host, DHTMode.CLIENT)
        async with background_trio_service(dht):
            yield {"host": host, "host_discovery": dht, "encryption_key": KEY}


async def start_staggered(kubo: Kubo, directory: Path, seed: int) -> None:
    """Raise ``AssertionError`` or ``TauraftError`` unless three members form one cluster, which a client then finds."""
    random = Random(seed)
    # Every fourth namespace is too long to be a key in Go's DHT.
    namespace = f"/raft/start{seed}" + "x" * (80 if seed % 4 == 3 else 0)
    expect = 3 - seed % 2  # with 2, the last member may have to join a cluster that exists
    async with AsyncExitStack() as stack:
        clusters = []
        for name in f"{seed}a", f"{seed}b", f"{seed}c":
            options = await stack.enter_async_context(on_the_dht(name, kubo))
            clusters.append(
                tauraft.AsyncCluster(namespace, data_dir=directory / name, expect=expect, timeout=TIMEOUT_S, **options)
            )
        for cluster in clusters:
            stack.push_async_callback(cluster.close)
        async with trio.open_nursery() as nursery:
            for cluster in clusters:
                await trio.sleep(random.choice(PAUSES_S))
                nursery.start_soon(cluster.start, TIMEOUT_S)
        assert [await cluster.counter("starts").add(1) for cluster in clusters] == [1, 2, 3]

        options = await stack.enter_async_context(on_the_dht(f"{seed}client", kubo))
        client = await tauraft.AsyncClient(namespace, timeout=TIMEOUT_S, **options).start(TIMEOUT_S)
        stack.push_async_callback(client.close)
        assert {one.peer_id for one in await client.members()} == {cluster.peer_id for cluster in clusters}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=20)
    count, formed = parser.parse_args().count, 0
    logging.disable(logging.CRITICAL)
    with tempfile.TemporaryDirectory() as directory, running_kubo(Path(directory, "kubo")) as kubo:
        for seed in range(count):
            began_s = time.monotonic()
            try:
                trio.run(start_staggered, kubo, Path(directory), seed)
            except Exception as error:
                print(f"seed {seed}: {error!r}", flush=True)
            else:
                print(f"seed {seed}: one cluster, {time.monotonic() - began_s:.0f} s in all", flush=True)
                formed += 1
    print(f"{formed} of {count} staggered starts formed one cluster")
    return int(formed < count)


if __name__ == "__main__":
    sys.exit(main())
