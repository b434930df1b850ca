"""Makes tauraft take its code paths for macOS, together with ``shim.c``. This cannot show how macOS itself behaves."""

from __future__ import annotations

import ctypes.util
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from types import ModuleType

MISSING = {
    os: "eventfd memfd_create pidfd_open pipe2 fdatasync posix_fallocate posix_fadvise sched_getaffinity O_PATH O_DIRECT",
    resource: "prlimit",
    select: "POLLRDHUP",
    signal: "sigtimedwait sigwaitinfo",
    socket: "SO_PEERCRED TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK MSG_NOSIGNAL SOCK_CLOEXEC SOCK_NONBLOCK",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}


def install() -> None:
    _disguise(sys, "platform", lambda: "darwin")
    _disguise(select, "epoll", lambda: select.no_epoll)  # raises AttributeError
    _disguise(ctypes.util, "find_library", lambda: lambda name: None)  # so that gethostuuid is found in the shim
    fcntl.F_FULLFSYNC = 51
    for module, names in MISSING.items():
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)


def _disguise(module: ModuleType, name: str, fake: Callable[[], object]) -> None:
    """Replace an attribute for tauraft's modules only, because trio and the standard library still run on Linux."""

    real = vars(module).pop(name)

    def get(wanted: str) -> object:
        if wanted != name:
            raise AttributeError(f"module {module.__name__!r} has no attribute {wanted!r}")
        is_ours = sys._getframe(1).f_globals.get("__name__", "").startswith("tauraft")
        return fake() if is_ours else real

    module.__getattr__ = get
