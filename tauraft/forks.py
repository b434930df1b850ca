"""What a forked child has to do before it uses anything of tauraft, also where Python does not know of the fork (SAFETY 6).

A child has copies of its parent's locks, sockets and engine, without the engine's thread. Each module that owns such a thing gives a function here
that drops the copy. Python calls them after ``os.fork`` and all that is built on it. A program in C that forks by itself, as uWSGI does, tells Python
nothing: there the first use notices that the process id is another one, and calls them then.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar
from weakref import WeakSet

S = TypeVar("S")  # a socket of the standard library or of trio: what can be detached from its descriptor

_sockets: WeakSet[Any] = WeakSet()
_calls: list[Callable[[], object]] = []
_process = os.getpid()


def in_child(call: Callable[[], object]) -> None:
    """Run ``call`` in each forked child, in the order in which they were given. It must not wait, nor raise."""
    _calls.append(call)


def notice() -> None:
    """Call it before the use of anything that a child may have a copy of, and before a lock that another thread may have had."""
    if os.getpid() != _process:
        _begin_child()


def keep_from_children(sock: S) -> S:
    """Have each child close its copy of this socket. Call it where the socket is made.

    A copy holds the connection open when this process dies: the peer then sees no end, a killed client's locks wait for their session to run
    out, a dead leader for an election time-out, and its port stays taken.
    """
    _sockets.add(sock)
    return sock


def _close_sockets() -> None:
    for sock in list(_sockets):
        # Detached, so that the object, which is the child's copy, closes nothing else by that number later.
        with suppress(OSError):
            descriptor = sock.detach()
            if descriptor >= 0:
                os.close(descriptor)
    _sockets.clear()


def _begin_child() -> None:
    global _process
    _process = os.getpid()  # first, since the calls may come here again
    for call in _calls:
        call()


in_child(_close_sockets)
os.register_at_fork(after_in_child=_begin_child)
