"""Helpers for the Unix socket in a data directory that need no event loop: peer credentials and long paths.

A path that exceeds the kernel's limit (107 bytes on Linux) is reached through a descriptor of its directory on Linux,
and through a symbolic link in a private directory elsewhere.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

SERVED: Final = 0  # the first field of the node's reply to a greeting, if the node accepts the client
_MAX_PATH_BYTES: Final = 107 if sys.platform == "linux" else 103


def peer_credentials(sock: socket.socket) -> tuple[int, int]:
    """Ask the kernel for the (user id, process id) of the process on the other side of a Unix socket."""
    if sys.platform == "linux":
        pid, uid, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
        return uid, pid
    # On macOS, SOL_LOCAL is 0, LOCAL_PEERCRED is 1 and returns (version, uid, ...), and LOCAL_PEERPID is 2.
    _, uid = struct.unpack("Ii", sock.getsockopt(0, 1, 76)[:8])
    (pid,) = struct.unpack("i", sock.getsockopt(0, 2, 4))
    return uid, pid


@contextmanager
def short_path(path: str) -> Iterator[str]:
    """Yield an equivalent of ``path`` that is short enough to be a Unix socket address."""
    if len(os.fsencode(path)) <= _MAX_PATH_BYTES:
        yield path
        return
    directory, name = os.path.split(path)
    if sys.platform == "linux":
        descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield f"/proc/self/fd/{descriptor}/{name}"
        finally:
            os.close(descriptor)
    else:
        with tempfile.TemporaryDirectory(prefix="tauraft-") as private:
            link = os.path.join(private, "d")
            os.symlink(directory, link)
            yield os.path.join(link, name)
