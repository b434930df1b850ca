"""Recognises what the first release (816798e) has written. ``tauraft migrate`` reads it (``tauraft.node.first_release``).

Its small records have no check sum, and its log segments no marks, so that nothing here may go on from them. The identity of the node
remains as it is: this release reads it, and the first one still could.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import Final

import msgpack

from tauraft.errors import DataDirectoryError
from tauraft.storage.file_system import FileSystem, read_checked, read_whole

IDENTITY_BYTES: Final = 32
INCARNATION_BYTES: Final = 8  # with a check sum there are 12


def read_identity(files: FileSystem, path: str) -> bytes:
    """Read the record with the node's identity, with a check sum or without. Raises ``ValueError`` if it is damaged."""
    try:
        return read_checked(files, path)
    except ValueError as damaged:
        whole = read_whole(files, path)
        with suppress(ValueError, TypeError):
            _, _, identity = msgpack.unpackb(whole)
            # One wrong bit in its length could make the check sum a part of it.
            if len(identity) == IDENTITY_BYTES:
                return whole
        raise damaged from None


def has_written(files: FileSystem, folder: str) -> bool:
    """Is this namespace's folder one of the first release? Its incarnation is the first thing that each release writes there."""
    path = f"{folder}/incarnation"
    return files.exists(path) and len(read_whole(files, path)) == INCARNATION_BYTES


def refuse(files: FileSystem, folder: str, namespace: str, data_dir: str) -> None:
    """Raises ``DataDirectoryError`` if the first release has written this folder."""
    if has_written(files, folder):
        target = f"-n {shlex.quote(namespace)} --data-dir {shlex.quote(data_dir)}"
        raise DataDirectoryError(
            f"{folder} was written by the first release of tauraft, in formats that this one does not go on with, and nothing in it was "
            f"touched: run `tauraft {target} migrate`, and start again. If the cluster has several members, the command says with which "
            "of them to begin",
            path=folder,
        )
