"""Keeps tauraft's own threads running while the application rests at a breakpoint.

The debuggers of VS Code and PyCharm are built on pydevd, which suspends every thread at a breakpoint, except those that
have the attributes below. It also ignores breakpoints in such a thread, so the application's callbacks must not run there.
"""

from __future__ import annotations


def hide_from_debuggers[T](thread: T) -> T:
    """Exempt a thread that has not started yet from being suspended, and return it."""
    # pydevd reads the first attribute if it uses ``sys.settrace``, and the second if it uses ``sys.monitoring``.
    vars(thread).update(pydev_do_not_trace=True, is_pydev_daemon_thread=True)
    return thread
