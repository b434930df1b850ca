"""Restores private permissions on directories that a Kubernetes volume mount has opened to a group.

At each mount, Kubernetes' ``fsGroup`` makes everything in a volume readable and writable for the volume's group, and
sets the setgid bit on its directories. The node's private files then look exposed, although only the pod has that
group. The function ``take_back`` removes the group's access again.

``take_back`` changes only directories that look like the result of such a mount: owned by this user, setgid, fully
accessible to the group, and inaccessible to others. If a directory has any other loose permissions, a person has set
them, so it is left for the caller's own permission checks.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import Final

_BY_MOUNT: Final = stat.S_ISGID | stat.S_IRWXG


def take_back(path: str) -> None:
    """Remove group access from the directory ``path`` and its contents, if a Kubernetes ``fsGroup`` mount granted it.

    Do nothing if ``path`` is missing or its permissions do not look like the result of such a mount.
    """
    with suppress(FileNotFoundError):
        status = os.lstat(path)
        if (
            stat.S_ISDIR(status.st_mode)
            and status.st_uid == os.geteuid()
            and status.st_mode & (_BY_MOUNT | stat.S_IRWXO) == _BY_MOUNT
        ):
            _close(path)


def _close(directory: str) -> None:
    """Recursively remove group access from this user's files in ``directory``.

    The directory itself is changed last, so that an interrupted run is resumed by the next ``take_back``.
    """
    with os.scandir(directory) as found:
        entries = list(found)
    for entry in entries:
        with suppress(FileNotFoundError):  # a temporary file that the node's process has just removed
            status = entry.stat(follow_symlinks=False)
            if status.st_uid != os.geteuid() or entry.is_symlink():
                continue
            if entry.is_dir(follow_symlinks=False):
                _close(entry.path)
            elif stat.S_ISREG(status.st_mode):
                os.chmod(entry.path, stat.S_IMODE(status.st_mode) & ~stat.S_IRWXG)
    os.chmod(directory, stat.S_IRWXU)
