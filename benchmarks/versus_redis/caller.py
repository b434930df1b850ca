"""A process with one blocking caller, which the benchmark controls through lines of JSON.

    python -m benchmarks.versus_redis.caller member DIRECTORY VOTERS
    python -m benchmarks.versus_redis.caller redis PORT

The process prints one line when it is ready, and then one line in reply to each request, until its input is closed. A
request is ``{"workload": name, "seconds": s, "is_busy": bool, "switch_interval_s": s}``. A member also answers
``{"ask": "state"}``.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

_BODY = "x" * 100
_WARM_UP_CYCLES = 3


def main() -> None:
    # Each process imports only its own system, as an application would.
    if sys.argv[1] == "redis":
        from benchmarks.versus_redis import of_redis

        _serve(of_redis.workloads(int(sys.argv[2]), _BODY), dict)
        return
    import tauraft
    from benchmarks.versus_redis import of_tauraft

    # Each request sets the switch interval, in the same way for both systems.
    with tauraft.Cluster("/raft/bench", data_dir=sys.argv[2], expect=int(sys.argv[3]), switch_interval=None) as cluster:

        def state() -> dict[str, Any]:
            voters = sum(member.role == "voter" for member in cluster.members())
            return {"is_leader": cluster.is_leader, "voters": voters}

        _serve(of_tauraft.workloads(cluster, _BODY), state)


def _serve(workloads: Mapping[str, Callable[[], None]], state: Callable[[], dict[str, Any]]) -> None:
    print(json.dumps({"event": "ready"}), flush=True)
    for line in sys.stdin:
        request = json.loads(line)
        reply = _measure(workloads[request.pop("workload")], **request) if "workload" in request else state()
        print(json.dumps(reply), flush=True)


def _measure(cycle: Callable[[], None], *, seconds: float, is_busy: bool, switch_interval_s: float) -> dict[str, float]:
    """Repeat ``cycle``, and return its rate and the CPU time that the whole process used for each cycle."""
    sys.setswitchinterval(switch_interval_s)
    for _ in range(_WARM_UP_CYCLES):
        cycle()
    with _busy_thread() if is_busy else nullcontext():
        count, began_s, cpu_before_s = 0, time.perf_counter(), time.process_time()
        while (elapsed_s := time.perf_counter() - began_s) < seconds:
            cycle()
            count += 1
        return {"per_second": count / elapsed_s, "cpu_ms": 1000 * (time.process_time() - cpu_before_s) / count}


@contextmanager
def _busy_thread() -> Iterator[None]:
    """Run a thread that computes in Python, and never releases the GIL of its own accord."""
    stop = threading.Event()

    def compute() -> None:
        while not stop.is_set():
            sum(number * number for number in range(1_000))

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


if __name__ == "__main__":
    main()
