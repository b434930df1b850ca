"""Counts the calls and the executed lines of tauraft's Python functions.

These calls account for most of the CPU time, and unlike a time, their number is the same on every machine.

A test that limits a count passes the measured count to ``budget``. A test of growth compares two counts of the same code
instead, so a call that is added to both does not fail it.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import tauraft
from tests.line_tracing import traced_by

_MARGIN = 0.2
_PACKAGE = Path(tauraft.__file__).parent
_GENERATED = "<string>"  # the methods of dataclasses and named tuples
_OURS = (_GENERATED, *(str(_PACKAGE.parent / folder) for folder in ("tauraft", "plugins", "primitives")))
# These modules simulate sockets, disks and time in tests.
_STAND_INS = tuple(
    str(_PACKAGE / name)
    for name in ("testing", "simulator", "transport/memory", "storage/file_system", "storage/memory_file_system")
)


def budget(measured: float) -> float:
    """Return the limit for a count or a ratio that was ``measured`` when the test was last updated.

    The margin lets ordinary changes pass, so that nobody makes code less clear to save a call. If a count exceeds its
    limit, look for a regression with the benchmarks. If there is none, record the new count.
    """
    return measured * (1 + _MARGIN)


class Counter:
    """Counts calls of tauraft's functions, and ignores those of libraries.

    Pass an instance to ``sys.setprofile`` in each thread whose calls should be counted.
    """

    def __init__(self) -> None:
        self.calls = 0
        self._is_ours: dict[str, bool] = {}

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        if event != "call":
            return
        path = frame.f_code.co_filename
        is_ours = self._is_ours.get(path)
        if is_ours is None:
            is_ours = self._is_ours[path] = path.startswith(_OURS) and not path.startswith(_STAND_INS)
        self.calls += is_ours


class _LineCounter:
    """Counts the executed lines of tauraft's functions, so that each round of a loop counts even if it makes no call.

    Pass an instance to ``sys.settrace``.
    """

    def __init__(self) -> None:
        self.lines = 0

    def __call__(self, frame: FrameType, event: str, argument: object) -> Any:
        return self._count if frame.f_code.co_filename.startswith(_OURS) else None

    def _count(self, frame: FrameType, event: str, argument: object) -> Any:
        self.lines += event == "line"
        return self._count


def lines_of(*steps: Callable[[], object]) -> int:
    """Call each of ``steps`` in this thread, and return how many lines of tauraft they executed."""
    counter = _LineCounter()
    with traced_by(counter):
        for step in steps:
            step()
    return counter.lines
