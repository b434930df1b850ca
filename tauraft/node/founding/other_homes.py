"""Finds this host's clusters of the same name that local discovery misses, because they have another state directory.

A process that may read other users' home directories finds their data even while their nodes are stopped. Any other
process finds only running nodes, and only on Linux. There each node binds an abstract Unix socket whose name every user
can list. The socket accepts no connections, and disappears with its process.

Neither source is authenticated. A local user can therefore make a first start without options fail, as by taking a port.
"""

from __future__ import annotations

import os
import re
import socket
import stat
import sys
from contextlib import suppress
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import Final

from tauraft.storage.data_dir import encode_namespace
from tauraft.storage.member_record import has_member
from tauraft.util.forks import keep_from_children
from tauraft.util.mounts import parse_mounts

MAX_HOMES: Final = 1_000  # from each source, so that a start stays quick on a host with very many users
_STATE_IN_HOME: Final = "Library/Application Support/tauraft" if sys.platform == "darwin" else ".local/state/tauraft"
# A lookup in these file systems can hang, and the data in them may belong to another host.
_REMOTE: Final = ("nfs", "cifs", "smb", "autofs", "afs", "ceph", "lustre", "gpfs", "fuse.")


def announce(namespace: str, data_dir: str) -> socket.socket | None:
    """Show all users that this process runs ``namespace``, until the caller closes the socket that is returned."""
    if sys.platform != "linux":
        return None
    announcement = None
    with suppress(OSError):  # a sandbox may forbid it
        announcement = keep_from_children(socket.socket(socket.AF_UNIX))
        # Processes in two containers may share a network and have the same pid.
        announcement.bind(f"\0{_prefix(namespace)}-{_place(data_dir)}-{os.getpid()}-{os.urandom(4).hex()}")
    return announcement


def other_process(namespace: str, data_dir: str) -> int | None:
    """Return the pid of a process that has announced ``namespace`` in another directory than ``data_dir``."""
    found = re.findall(rf"@{_prefix(namespace)}-([\d.]+)-(\d+)-", _read("/proc/self/net/unix"))
    return next((int(pid) for place, pid in found if place != _place(data_dir)), None)


def other_directory(namespace: str, accounts: str = "/etc/passwd") -> str:
    """Return a default data directory under any home that has a member of ``namespace``, or "" if none is readable."""
    mounts = parse_mounts(_read("/proc/self/mountinfo"))
    remote = tuple(f"{mount.mount_point}/" for mount in mounts if mount.file_system.startswith(_REMOTE))
    own = os.path.expanduser("~")
    # The file is read directly, because ``pwd.getpwall`` may download a whole directory service.
    listed = [line.split(":")[5] for line in _read(accounts).splitlines()[:MAX_HOMES] if line.count(":") == 6]
    beside = [] if f"{os.path.dirname(own)}/".startswith(remote) else _homes_beside(own)
    for home in dict.fromkeys([own, *listed, *beside]):
        data_dir = os.path.join(home, _STATE_IN_HOME, encode_namespace(namespace))
        if os.path.isabs(home) and not data_dir.startswith(remote) and has_member(data_dir, namespace):
            return data_dir
    return ""


def _homes_beside(home: str) -> list[str]:
    """Return the entries beside ``home``, which include the homes of accounts that ``/etc/passwd`` does not list."""
    parent = os.path.dirname(os.path.normpath(home))
    with suppress(OSError):
        # A home in a directory such as /tmp was made to keep one run apart from the others.
        if parent != "/" and not os.stat(parent).st_mode & stat.S_IWOTH:
            with os.scandir(parent) as entries:
                return sorted(entry.path for entry in islice(entries, MAX_HOMES))
    return []


def _prefix(namespace: str) -> str:
    return f"tauraft-{sha256(namespace.encode()).hexdigest()[:24]}"


def _place(data_dir: str) -> str:
    status = os.stat(data_dir)
    return f"{status.st_dev}.{status.st_ino}"


def _read(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except FileNotFoundError, PermissionError:
        return ""
