"""Writes a local file atomically and durably, so that only its owner can read it."""

from __future__ import annotations

import errno
import glob
import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from tauraft.errors import InvalidArgument
from tauraft.storage.file_system import open_private
from tauraft.util import system


@contextmanager
def written_here(path: str) -> Iterator[BinaryIO]:
    """Open ``path`` for writing. An existing file stays as it is unless the block succeeds."""
    _require_replaceable(path)
    _delete_leftovers(path)
    partial = partial_name(path)
    try:
        with open(partial, "xb", opener=open_private) as out:
            _try_lock(out)
            yield out
            out.flush()
            os.fsync(out.fileno())
        os.replace(partial, path)
        system.sync_name(path)
    except BaseException as error:
        with suppress(FileNotFoundError):
            os.unlink(partial)
        if isinstance(error, OSError) and error.filename == partial:  # the user did not name that file
            raise OSError(error.errno, error.strerror, path) from None
        raise


def partial_name(path: str) -> str:
    """Return a new name for an incomplete version of ``path``, because overlapping backups must not share a file."""
    return f"{path}.{secrets.token_hex(4)}.partial"


def link_refused(link: str, target: str) -> InvalidArgument:
    """Return the error for a backup to a symbolic link.

    Either way to write it can lose a backup. Replacing the link leaves a stale file on the volume that it led to.
    Following a link such as ``latest.tar`` overwrites the earlier backup that it names.
    """
    return InvalidArgument(
        f"expected a regular file, but {link} is a symbolic link; nothing was written: name {target} to replace that "
        "file, or delete the link",
        option="path",
    )


def _require_replaceable(path: str) -> None:
    """Refuse a path that is anything but a regular file or nothing, because renaming a file would destroy it."""
    if os.path.isdir(path):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
    if os.path.exists(path) and not os.path.isfile(path):
        raise InvalidArgument(
            f"expected a regular file, but {path} is a device, a pipe or another stream; pass - to `tauraft backup` and "
            "redirect its stdout, or call backup() without a path",
            option="path",
        )
    if os.path.islink(path):
        raise link_refused(path, os.path.realpath(path))


def _delete_leftovers(path: str) -> None:
    """Delete the partial files of killed commands, which would otherwise fill the disk.

    A running command has locked its file. If it loses the file all the same, it fails and replaces nothing.
    """
    for partial in (f"{path}.partial", *glob.glob(f"{glob.escape(path)}.{'[0-9a-f]' * 8}.partial")):
        is_abandoned = True
        with suppress(OSError), open(partial, "r+b") as file:  # another user may own it
            is_abandoned = _try_lock(file)
        if is_abandoned:
            with suppress(OSError):
                os.unlink(partial)


def _try_lock(file: BinaryIO) -> bool:
    """Lock ``file`` until it is closed, if the file system has locks. Return False only if it is already locked."""
    try:
        if sys.platform != "win32":  # Windows refuses to delete an open file anyway
            system.fcntl.flock(file, system.fcntl.LOCK_EX | system.fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True
