"""Shows where the time of a single call is spent.

    python -m benchmarks.timeline [--calls 300]

Three members and a client run in separate processes, and the client makes one call at a time. Each process records when
it enters or leaves selected functions. For each of these points, the benchmark prints the median time at which a call
first reaches it, in microseconds from the start of the call.

The benchmark measures ``--calls`` calls of each kind: a put, a get, a ``with lock`` block, and a lock handover. A
handover lasts from one holder's release until the next of 16 competing clients has the lock.
"""

from __future__ import annotations

import argparse
import asyncio
import atexit
import functools
import importlib
import json
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from benchmarks.bench_cluster import bench_cluster

# The functions to trace: the module, the function, the label for entering it, and the label for leaving it (if any).
POINTS: Final = (
    ("tauraft.client.session", "Session.submit", "the engine takes the command", ""),
    ("tauraft.client.session", "Session.ask", "the engine takes the query", ""),
    ("tauraft.client.session", "Session.received", "an answer arrives", ""),
    ("tauraft.server.service.command_service", "CommandService._heard", "hears the client", ""),
    ("tauraft.server.replica.outbox", "Outbox.send", "sends to members", "has sent"),
    ("tauraft.server.replica.replica", "Replica.frames_received", "hears a member", ""),
    ("tauraft.server.service.command_service", "CommandService.applied", "has applied", ""),
    ("tauraft.transport.libp2p.message_stream", "Libp2pMessageStream.send", "sends a message", ""),
    ("tauraft.server.replica.applying", "Applying.apply", "applies", ""),
    ("os", "fdatasync", "begins to write to the disk", "has written"),
)
WARMING_UP: Final = 100  # calls that are not counted
CONTENDERS: Final = 16
marks: list[tuple[int, str]] = []


def note() -> None:
    """Patch the functions in ``POINTS``, so that this process appends a timestamp to ``marks`` at each point."""
    for module, path, begins, ends in POINTS:
        *owners, name = path.split(".")
        owner = functools.reduce(getattr, owners, importlib.import_module(module))
        setattr(owner, name, _noting(getattr(owner, name), begins, ends))


def note_until_exit(directory: str) -> None:
    """Start tracing, and write the timestamps to a file in ``directory`` when this process exits."""
    note()
    atexit.register(lambda: Path(directory, f"marks-{os.getpid()}").write_text(json.dumps(marks)))


def _noting(function: Callable[..., Any], begins: str, ends: str) -> Callable[..., Any]:
    def noting(*arguments: Any, **options: Any) -> Any:
        marks.append((time.monotonic_ns(), begins))
        result = function(*arguments, **options)
        if ends:
            marks.append((time.monotonic_ns(), ends))
        return result

    return noting


def _points(calls: list[tuple[int, int]], processes: dict[str, list[tuple[int, str]]]) -> dict[str, float]:
    """Return the median microseconds until a call first reaches each point. Omit points that most calls never reach."""
    found = defaultdict[str, list[int]](list)
    for process, noted in processes.items():
        position = 0
        for began, ended in calls:
            while position < len(noted) and noted[position][0] < began:
                position += 1
            seen = set[str]()
            while position < len(noted) and noted[position][0] < ended:
                when, what = noted[position]
                if what not in seen:
                    seen.add(what)
                    found[f"{process} {what}"].append(when - began)
                position += 1
    found["the call returns"] = [ended - began for began, ended in calls]
    return {what: statistics.median(times) / 1e3 for what, times in found.items() if len(times) > len(calls) / 2}


async def _hand_overs(addresses: list[str], count: int) -> list[tuple[int, int]]:
    import tauraft

    granted: list[int] = []

    async def contend(client: tauraft.AsyncClient) -> None:
        lock = client.lock("contended")
        while len(granted) < WARMING_UP + count:
            hold = await lock.acquire()
            granted.append(time.monotonic_ns())
            await hold.release()

    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(tauraft.AsyncClient("/raft/bench", addresses)) for _ in range(CONTENDERS)
        ]
        await asyncio.gather(*map(contend, clients))
    return list(pairwise(granted[WARMING_UP : WARMING_UP + count]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=300, help="the number of calls of each kind")
    options = parser.parse_args()
    calls: dict[str, list[tuple[int, int]]] = {}
    with bench_cluster("--marks") as cluster:
        import tauraft

        os.environ["TAURAFT_STATE_DIR"] = cluster.directory
        note()
        with tauraft.Client("/raft/bench", cluster.addresses) as client:

            def block() -> None:
                with client.lock("x"):
                    pass

            for kind, call in {
                "put": lambda: client.kv.put("x", b"1"),
                "get": lambda: client.kv.get("x"),
                "with lock": block,
            }.items():
                calls[kind] = []
                for _ in range(options.calls + WARMING_UP):
                    began = time.monotonic_ns()
                    call()
                    calls[kind].append((began, time.monotonic_ns()))
                del calls[kind][:WARMING_UP]
        calls["hand-over"] = asyncio.run(_hand_overs(cluster.addresses, options.calls))
        leading = [member.ask(ask="state")["is_leader"] for member in cluster.members]
        for member in cluster.members:
            member.close()
        processes = {"client": list(marks)}
        for number, (member, leads) in enumerate(zip(cluster.members, leading, strict=True)):
            file = Path(cluster.directory, f"marks-{member.process.pid}")
            processes["leader" if leads else f"follower {number}"] = json.loads(file.read_text())
    for kind, those in calls.items():
        print(f"\n{kind}")
        for what, us in sorted(_points(those, processes).items(), key=lambda item: item[1]):
            print(f"{us:8.0f} us  {what}")


if __name__ == "__main__":
    main()
