"""Resets tauraft's state in a forked child, even if Python was not told about the fork (SAFETY 6).

A child inherits copies of its parent's locks, sockets and engine, but not the engine thread. Each module that owns such
a resource registers a callback here that discards the copy. Python runs the callbacks after ``os.fork`` and everything
built on it. A C program that forks by itself, as uWSGI does, does not notify Python. In that case, the callbacks run
when the child first uses tauraft, which detects the fork by the changed process id.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from tauraft.util import system

_sockets: WeakSet[Any] = WeakSet()
_calls: list[Callable[[], object]] = []
_process = os.getpid()


def in_child(call: Callable[[], object]) -> None:
    """Register ``call`` to run in each forked child.

    Callbacks run in registration order and must not block or raise.
    """
    _calls.append(call)


def notice() -> None:
    """Run the fork callbacks if this process is a forked child in which they have not run yet.

    Call this before using anything that a child may have inherited, and before acquiring a lock that another thread may
    have held during the fork.
    """
    if os.getpid() != _process:
        _begin_child()


def keep_from_children[S](sock: S) -> S:
    """Make every forked child close its copy of this socket. Call this where the socket is created.

    A child's copy would keep the connection open after this process dies, so the peer would not notice the death. A
    killed client's locks would then be held until its session expires, a dead leader would be replaced only after an
    election timeout, and the port would stay in use.
    """
    _sockets.add(sock)
    return sock


def _close_sockets() -> None:
    for sock in list(_sockets):
        # Detach first, so that the socket object cannot later close another file that reuses the descriptor number.
        with suppress(OSError):
            descriptor = sock.detach()
            if descriptor >= 0:
                os.close(descriptor)
    _sockets.clear()


def _begin_child() -> None:
    global _process
    _process = os.getpid()  # set first, because the callbacks may call ``notice`` again
    for call in _calls:
        call()


in_child(_close_sockets)
system.after_fork(_begin_child)
