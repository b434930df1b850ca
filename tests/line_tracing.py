"""Runs a block under a trace function, for the tests that count or interrupt lines of code."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def traced_by(tracer: Callable[[FrameType, str, Any], Any]) -> Iterator[None]:
    """Trace the calls that the block makes in this thread.

    The garbage collector is paused meanwhile, because it would finalize the objects and generators that earlier tests
    left. The tracer would see their lines, and Python would discard any error that it raises there.
    """
    previous, was_collecting = sys.gettrace(), gc.isenabled()
    gc.disable()
    sys.settrace(tracer)
    try:
        yield
    finally:
        sys.settrace(previous)
        if was_collecting:
            gc.enable()
