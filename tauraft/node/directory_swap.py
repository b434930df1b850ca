"""Replaces a directory atomically, even across a crash or a power failure.

    <path>.making   is being filled. After a crash, the next attempt removes it.
    <path>.ready    is complete and durable, and is about to become <path>. After a crash, ``finish`` renames it.
    <path>.old-N    is the previous directory. Nothing reads or removes it.

Call ``finish`` before each use of <path>.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager

from tauraft.storage.file_system import FileSystem, remove_tree


@contextmanager
def making(files: FileSystem, path: str) -> Iterator[str]:
    """Yield an empty directory to fill. Sync its contents and call ``put_in_place`` inside the block, or it is removed
    on exit.
    """
    finish(files, path)
    made = f"{path}.making"
    remove_tree(files, made)
    files.make_directory(made)
    try:
        yield made
    finally:
        remove_tree(files, made)


def put_in_place(files: FileSystem, path: str) -> str:
    """Rename the directory from ``making`` to ``path``. Return the old directory's new path, or "" if there was none."""
    files.sync_directory(f"{path}.making")
    files.rename(f"{path}.making", f"{path}.ready")
    files.sync_directory(posixpath.dirname(path))
    return finish(files, path)


def set_aside(files: FileSystem, path: str) -> str:
    """Rename the directory to the first free ``<path>.old-N``, and return that path."""
    number = 1
    while files.exists(aside := f"{path}.old-{number}"):
        number += 1
    files.rename(path, aside)
    files.sync_directory(posixpath.dirname(path))
    return aside


def finish(files: FileSystem, path: str) -> str:
    """Complete a ``put_in_place`` that a crash interrupted, if any. Return the old directory's new path, or an empty
    string.
    """
    ready, aside = f"{path}.ready", ""
    if files.exists(ready):
        if files.exists(path):
            aside = set_aside(files, path)
        files.rename(ready, path)
        files.sync_directory(posixpath.dirname(path))
    return aside
