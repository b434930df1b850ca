"""Counts executed lines of tauraft, so that a test sees each round of a loop without depending on timing."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import tauraft

_PACKAGE = str(Path(tauraft.__file__).parent)


def lines_of(*steps: Callable[[], object]) -> int:
    """Call each of ``steps`` in this thread, and return how many lines of the ``tauraft`` package they executed."""
    lines = 0

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return trace if frame.f_code.co_filename.startswith(_PACKAGE) else None

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        for step in steps:
            step()
    finally:
        sys.settrace(before)
    return lines
