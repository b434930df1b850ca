"""Measures this machine's baselines: a small durable write, round trips between processes, and Python's speed."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import trio

from benchmarks import round_trips


def fdatasync_us(count: int = 1_000) -> float:
    """Return the median time to write and sync 200 bytes. The file is prefilled with zeros, like a log segment."""
    with tempfile.TemporaryFile() as file:
        descriptor = file.fileno()
        os.pwrite(descriptor, bytes(count * 256), 0)
        os.fsync(descriptor)
        times = []
        for turn in range(count):
            began = time.perf_counter_ns()
            os.pwrite(descriptor, bytes(200), turn * 256)
            os.fdatasync(descriptor)
            times.append(time.perf_counter_ns() - began)
    return statistics.median(times) / 1000


def round_trip_us(kind: str, count: int = 2_000) -> float:
    """Return the median round trip time of 200 bytes. ``benchmarks.round_trips`` describes the values of ``kind``."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, str(Path(round_trips.__file__)), "serve", kind, os.path.join(directory, "socket")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            assert process.stdin is not None
            where = process.stdout.readline().strip()
            p50, _ = trio.run(round_trips.measure, kind, where, count)
            process.stdin.close()
            process.wait(10)
    return p50


def python_us(turns: int = 1_000) -> float:
    """Return the median processor time of a fixed piece of Python code, to compare machines and interpreter builds."""
    return statistics.median(_work_us() for _ in range(turns))


def cold_factor(pause_s: float = 0.1, turns: int = 30) -> float:
    """Return how many times slower the same code runs right after a sleep, as it does in an idle node.

    After a sleep, the processor's caches are cold, and a hypervisor may have given the core to another guest.
    """
    cold = []
    for _ in range(turns):
        time.sleep(pause_s)
        cold.append(_work_us())
    return statistics.median(cold) / python_us()


_NUMBERS = {number: str(number) for number in range(2_000)}


def _work_us() -> float:
    began = time.thread_time_ns()
    json.dumps(sum(len(_NUMBERS[number * 37 % 2_000]) for number in range(300)))
    return (time.thread_time_ns() - began) / 1000
