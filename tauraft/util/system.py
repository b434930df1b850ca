"""Holds the differences between Windows and the POSIX systems, Linux and macOS.

Windows runs clients, in-memory clusters and ``tauraft.testing``. The code for those takes from this module whatever
Windows lacks or does differently. The choice is made once, on import, and on POSIX the frequently called names are the
standard library's own functions.

Every other feature calls ``require_posix`` before it has any effect, and may then use POSIX freely. ``tests/windows``
checks both rules.
"""

from __future__ import annotations

import io
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

IS_POSIX: Final = sys.platform != "win32"
# SIGTERMs within this time count as one, because a wrapper such as `uv run` forwards one that the whole service got.
SAME_SIGTERM_S: Final = 1.0


def require_posix(what: str, instead: str, *, option: str = "") -> None:
    """On Windows, raise ``InvalidOption`` to refuse the feature ``what``. ``instead`` names the alternatives."""
    if not IS_POSIX:
        from tauraft.errors import InvalidOption

        raise InvalidOption(f"{what} is not available on Windows; {instead}", option=option)


if sys.platform != "win32":
    import fcntl as fcntl
    import resource as resource

    O_NOFOLLOW: Final = os.O_NOFOLLOW
    # This clock keeps counting while the machine is suspended (SAFETY 17). On macOS, the monotonic clock is the closest.
    BOOT_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    boottime_ns = partial(time.clock_gettime_ns, BOOT_CLOCK)
    monotonic_ns = time.monotonic_ns
    yield_processor = os.sched_yield
    set_mode = os.fchmod

    def after_fork(in_child: Callable[[], object]) -> None:
        """Make Python call ``in_child`` in each child that it forks."""
        os.register_at_fork(after_in_child=in_child)

    def around_fork(before: Callable[[], object], after: Callable[[], object]) -> None:
        """Make Python call these functions in the parent, before and after each fork."""
        os.register_at_fork(before=before, after_in_parent=after)

    def c_library() -> Any:
        """Return this process's C library. Check with ``hasattr`` that it has a function before you call that."""
        import ctypes

        return ctypes.CDLL(None)

    def descriptor_limit() -> int:
        """Return how many files and sockets this process may have open."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return sys.maxsize if limit == resource.RLIM_INFINITY else limit

    def host_memory_bytes() -> Iterator[int]:
        """Yield the size of the host's memory, if it is known."""
        with suppress(ValueError, OSError):
            pages = os.sysconf("SC_PHYS_PAGES")
            if pages > 0:
                yield pages * os.sysconf("SC_PAGE_SIZE")

    def process_memory_bytes() -> Iterator[int]:
        """Yield the resource limits on this process's memory."""
        # Libraries and the allocator's arenas take much more address space than memory, so only half of the address
        # space limit (RLIMIT_AS) counts.
        for kind, divisor in ((resource.RLIMIT_DATA, 1), (resource.RLIMIT_AS, 2)):
            soft, _ = resource.getrlimit(kind)
            if soft != resource.RLIM_INFINITY and soft > 0:
                yield soft // divisor

    def sync_name(path: str) -> None:
        """Write the name of a new or renamed file to disk."""
        directory = os.open(os.path.dirname(os.path.abspath(path)), os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)

    def prepare_output() -> None:
        """Prepare stdout and stderr for the command line. On POSIX, the user's locale has chosen their encoding."""

else:
    fcntl = resource = None  # any module may import these, but may use them only after ``require_posix``

    O_NOFOLLOW: Final = 0
    # This is QueryPerformanceCounter, which counts sleep and hibernation (SAFETY 17). ``time.monotonic`` advances in
    # steps of 16 ms before Python 3.13. ``partial`` hides the clock from freezegun, which replaces module attributes.
    boottime_ns = monotonic_ns = partial(time.perf_counter_ns)
    yield_processor = partial(time.sleep, 0)

    def set_mode(descriptor: int, mode: int) -> None:
        """Do nothing, because a file has no mode. It inherits the access control list of its folder."""

    def after_fork(in_child: Callable[[], object]) -> None:
        """Do nothing, because processes cannot fork."""

    def around_fork(before: Callable[[], object], after: Callable[[], object]) -> None:
        """Do nothing, because processes cannot fork."""

    def c_library() -> Any:
        return None

    def descriptor_limit() -> int:
        return sys.maxsize  # sockets are handles, which have no configurable limit

    def host_memory_bytes() -> Iterator[int]:
        return iter(())

    def process_memory_bytes() -> Iterator[int]:
        return iter(())

    def sync_name(path: str) -> None:
        with open(path, "r+b") as file:  # Python cannot open a directory, so flush the file's own metadata
            os.fsync(file.fileno())

    def prepare_output() -> None:
        """Write UTF-8 to pipes and files, because the default code page cannot encode every name and value."""
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and not os.environ.get("PYTHONIOENCODING"):
                stream.reconfigure(encoding="utf-8", errors=stream.errors)
