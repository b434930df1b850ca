"""A benchmark process that runs a member or a remote client, and is controlled through lines of JSON.

    python -m benchmarks.worker member DIRECTORY [--blocking]
    python -m benchmarks.worker client ADDRESS...

The process first prints ``{"event": "ready", ...}``. It then prints one line in reply to each request, until its input
is closed. A request is ``{"run": workload, "tasks": n, "seconds": s}`` or ``{"ask": "state"}``.

With ``--blocking``, the member uses the blocking ``Cluster`` class, and every workload is sequential puts.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from typing import Any

import psutil

from benchmarks.workloads import WORKLOADS, puts_blocking
from tauraft import Cluster
from tauraft.facade.cluster import AsyncClient, AsyncCluster

NAMESPACE = "/raft/bench"


async def serve(cluster: AsyncCluster | AsyncClient) -> None:
    loop = asyncio.get_running_loop()
    process = psutil.Process()
    async with cluster:
        say({"event": "ready", "pid": os.getpid(), "addresses": list(getattr(cluster, "addresses", ()))})
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            order = json.loads(line)
            if "run" in order:
                say(await WORKLOADS[order["run"]](cluster, order["tasks"], order["seconds"]))
            else:
                say(
                    {
                        "is_leader": getattr(cluster, "is_leader", False),
                        "members": len(await cluster.members()),
                        "voters": sum(member.role == "voter" for member in await cluster.members()),
                        "cpu_s": sum(process.cpu_times()[:2]),
                        "rss_bytes": process.memory_info().rss,
                    }
                )


def serve_blocking(cluster: Cluster) -> None:
    with cluster:
        say({"event": "ready", "pid": os.getpid(), "addresses": list(cluster.addresses)})
        for line in sys.stdin:
            order = json.loads(line)
            if "run" in order:
                say(puts_blocking(cluster, order["seconds"]))
            else:
                voters = sum(member.role == "voter" for member in cluster.members())
                say({"is_leader": cluster.is_leader, "voters": voters})


def say(what: dict[str, Any]) -> None:
    print(json.dumps(what), flush=True)


def main() -> None:
    kind, *rest = sys.argv[1:]
    if "--profile" in rest:
        rest.remove("--profile")
        _profile_engine()
    if "--marks" in rest:
        from benchmarks.timeline import note_until_exit

        rest.remove("--marks")
        note_until_exit(os.environ["TAURAFT_STATE_DIR"])
    if kind == "client":
        asyncio.run(serve(AsyncClient(NAMESPACE, rest)))
        return
    if "--blocking" in rest:
        serve_blocking(Cluster(NAMESPACE, data_dir=rest[0], preset="local", expect=3))
        return
    asyncio.run(serve(AsyncCluster(NAMESPACE, data_dir=rest[0], preset="local", expect=3)))


def _profile_engine() -> None:
    """Profile the engine's thread with cProfile, and print the result to standard error when the engine stops."""
    import cProfile
    import pstats

    import trio

    plain = trio.run

    def profiled(*arguments: Any, **options: Any) -> Any:
        profile = cProfile.Profile(time.thread_time)  # processor time, so that waiting is not counted
        try:
            return profile.runcall(plain, *arguments, **options)
        finally:
            pstats.Stats(profile, stream=sys.stderr).sort_stats("tottime").print_stats(45)

    trio.run = profiled


if __name__ == "__main__":
    main()
