"""Moves a process into a test host, with that host's network namespace, name, hosts file, resolver and machine id.

``python -m tests.hosts.entering SPACE NAME DIRECTORY COMMAND...`` runs a command in a test host.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys
from pathlib import Path
from typing import Final

_CLONE_NEWNS: Final = 0x00020000
_CLONE_NEWUTS: Final = 0x04000000
_CLONE_NEWNET: Final = 0x40000000
_MS_BIND: Final = 0x1000
_MS_REC: Final = 0x4000
_MS_PRIVATE: Final = 0x40000
_MNT_DETACH: Final = 2


def _call(function: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}{arguments}: {os.strerror(ctypes.get_errno())}")


def enter_network(space: str) -> None:
    """Move the calling thread into the network namespace ``space``. Sockets that it opens later belong there."""
    with open(f"/run/netns/{space}") as network:
        _call("setns", network.fileno(), _CLONE_NEWNET)


def enter(space: str, name: str, directory: str) -> None:
    """Move the calling process into a test host. The process must be single-threaded and run as root.

    ``directory`` contains the host's own hosts file, resolver configuration and machine id.
    """

    def replace(path: Path, by: str) -> None:
        if path.exists():  # if the machine lacks this file, there is nothing to hide
            _call("mount", os.fsencode(Path(directory, by)), os.fsencode(path), None, _MS_BIND, None)

    enter_network(space)
    _call("unshare", _CLONE_NEWNS | _CLONE_NEWUTS)
    _call("mount", None, b"/", None, _MS_REC | _MS_PRIVATE, None)
    _call("umount2", b"/sys", _MNT_DETACH)  # remount, since sysfs shows the network in which it was mounted
    _call("mount", b"sysfs", b"/sys", b"sysfs", 0, None)
    socket.sethostname(name)
    replace(Path("/etc/hosts"), "hosts")
    replace(Path("/etc/resolv.conf").resolve(), "resolver")
    replace(Path("/etc/machine-id"), "machine-id")


if __name__ == "__main__":
    enter(*sys.argv[1:4])
    os.execvp(sys.argv[4], sys.argv[4:])
