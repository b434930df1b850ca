"""Measures the CPU time of this process and its children."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

_IDLE_S = 0.1  # the processes are idle if they use less than a twentieth of a processor for this long


class Meter:
    """Collects the figures of one side, in CPU seconds for each unit of work."""

    def __init__(self, scale: float) -> None:
        self.figures: dict[str, float] = {}
        self._scale = scale

    def size(self, usual: int) -> int:
        return max(1, round(usual * self._scale))

    def repeat(self, row: str, call: Callable[[], object], times: int, *, threads: int = 1, items: int = 1) -> None:
        """Let each thread make the call once to warm up, and then ``times`` times. A call handles ``items`` units."""

        def work(count: int) -> None:
            for _ in range(count):
                call()

        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(work, [1] * threads))
            before_s = _cpu_when_idle_s()
            list(pool.map(work, [times] * threads))
            self.figures[row] = (_cpu_when_idle_s() - before_s) / (times * threads * items)


def _cpu_when_idle_s() -> float:
    family = [psutil.Process(), *psutil.Process().children(recursive=True)]
    used_s = _cpu_s(family)
    while True:
        time.sleep(_IDLE_S)
        if (later_s := _cpu_s(family)) - used_s < _IDLE_S / 20:
            return used_s
        used_s = later_s


def _cpu_s(family: list[psutil.Process]) -> float:
    used_s = 0.0
    for process in family:
        with suppress(psutil.NoSuchProcess, OSError):  # a child that has ended counts among its parent's children
            times = process.cpu_times()
            # This is the clock that clock_getcpuclockid returns. The figures of psutil advance in steps of 10 ms.
            used_s += time.clock_gettime(~process.pid << 3 | 2) + times.children_user + times.children_system
    return used_s
