"""Fits the traceback of a failed run into the run's stored output, and tells different tracebacks apart.

This works on text, because the traceback of a child process arrives as text.
"""

from __future__ import annotations

import os
import re
import sys
from traceback import format_exception
from typing import Final

from tauraft_primitives.cron.messages import MAX_OUTPUT_BYTES

_HEADER: Final = "Traceback (most recent call last):\n"
_GAP: Final = "\n  [...]\n"
_CARETS: Final = re.compile(r"^ +[~^]+\n", re.MULTILINE)
_PLACE: Final = re.compile(r'^[ |]+File (".*", line \d+)', re.MULTILINE)
# The frames through which the runner calls a job's function.
_CALLERS: Final = re.compile(
    f"(?<={re.escape(_HEADER)})"
    r'(?:  File "(?:tauraft|tauraft_primitives|anyio|asyncio|concurrent|outcome|trio)[/\\].*\n(?:    .*\n)*)+'
)


def traceback_of(error: Exception) -> str:
    """Return the shortened traceback of ``error``."""
    return shortened(whole_traceback_of(error))


def whole_traceback_of(error: BaseException) -> str:
    """Return the traceback of ``error``, or "" if the exception's own code keeps it from being formatted."""
    try:
        return "".join(format_exception(error))
    except Exception:
        return ""


def places_in(trace: str) -> frozenset[str]:
    """Return the files and lines that a traceback passes. They depend neither on messages nor on a recursion's depth."""
    return frozenset(_PLACE.findall(trace))


def shortened(trace: str) -> str:
    """Return at most ``MAX_OUTPUT_BYTES`` of a traceback, with file names relative to ``sys.path``.

    A traceback that is too long loses the middle of its chained causes and the middle of its last part, and each gap is
    marked. That keeps the cause, the job's own frames and the exception.
    """
    for folder in sorted(map(str, filter(None, sys.path)), key=len, reverse=True):
        trace = trace.replace(f'File "{os.path.join(folder, "")}', 'File "')
    data = _CALLERS.sub("", _CARETS.sub("", trace)).rstrip().encode(errors="replace")
    start = data.rfind(f"\n{_HEADER}".encode()) + 1
    causes = _without_middle(data[:start], max(MAX_OUTPUT_BYTES // 2, MAX_OUTPUT_BYTES - len(data) + start))
    return (causes + _without_middle(data[start:], MAX_OUTPUT_BYTES - len(causes))).decode(errors="ignore")


def _without_middle(data: bytes, most_bytes: int) -> bytes:
    if len(data) <= most_bytes:
        return data
    half = (most_bytes - len(_GAP)) // 2
    head, tail = data[:half], data[-half:]
    return (head.rpartition(b"\n")[0] or head) + _GAP.encode() + (tail.partition(b"\n")[2] or tail)
