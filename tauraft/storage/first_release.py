"""Detects data written by the first release (0.1.0), which must be converted with ``tauraft migrate``.

The conversion itself is in ``tauraft.node.first_release``.

The current code must not run on unconverted data, because version 0.1.0 used other file formats. It stored records such
as the Raft vote without checksums, and wrote log segments without the marker bytes of ``marked_file``.

The conversion leaves the node's identity file unchanged, so that both versions can read it.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import Final

import msgpack

from tauraft.errors import DataDirectoryError
from tauraft.storage.file_system import FileSystem, read_checked, read_whole

IDENTITY_BYTES: Final = 32
INCARNATION_BYTES: Final = 8  # the size of the ``incarnation`` file without a checksum; with one, it is 12


def read_identity(files: FileSystem, path: str) -> bytes:
    """Read the node's identity record, with or without a checksum. Raise ``ValueError`` if it is damaged."""
    try:
        return read_checked(files, path)
    except ValueError as damaged:
        whole = read_whole(files, path)
        with suppress(ValueError, TypeError):
            _, _, identity = msgpack.unpackb(whole)
            # Check the length: one flipped bit in the length field could make the checksum part of the identity.
            if len(identity) == IDENTITY_BYTES:
                return whole
        raise damaged from None


def has_written(files: FileSystem, folder: str) -> bool:
    """Return whether a namespace's folder was written by the first release of tauraft.

    The check uses the ``incarnation`` file. Every tauraft version writes that file before any other, and only the first
    version wrote it without a checksum.
    """
    path = f"{folder}/incarnation"
    return files.exists(path) and len(read_whole(files, path)) == INCARNATION_BYTES


def refuse(files: FileSystem, folder: str, namespace: str, data_dir: str) -> None:
    """Raise ``DataDirectoryError`` if ``folder`` was written by tauraft 0.1.0 and must be migrated."""
    if has_written(files, folder):
        target = f"-n {shlex.quote(namespace)} --data-dir {shlex.quote(data_dir)}"
        raise DataDirectoryError(
            f"{folder} was written by tauraft 0.1.0 and must be converted; nothing in it was touched. "
            f"Run `tauraft {target} migrate`, and start again. If the cluster has several members, that command says "
            "which one to migrate first",
            path=folder,
        )
