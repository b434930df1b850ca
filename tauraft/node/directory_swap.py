"""Replaces a directory atomically, even across a crash or a power failure.

    <path>.making   is being filled. After a crash, the next attempt removes it.
    <path>.ready    is complete and durable, and is about to become <path>. After a crash, ``finish`` renames it.
    <path>.old-N    is the previous directory. Nothing changes or removes it.

Call ``finish`` before each use of <path>.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager

from tauraft.storage.file_system import FileSystem, remove_tree


@contextmanager
def making(files: FileSystem, path: str) -> Iterator[str]:
    """Yield an empty temporary directory, for the caller to fill.

    Inside the ``with`` block, sync the directory's contents and call ``put_in_place``. Otherwise the directory is
    removed when the block exits.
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
    """Replace the directory ``path`` with the temporary directory that ``making`` yielded.

    Return the path to which the old directory was moved, or "" if there was no old directory.
    """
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
    """Complete a ``put_in_place`` that a crash interrupted, if there is one.

    Return the path to which the old directory was moved, or "" if nothing was moved.
    """
    ready, aside = f"{path}.ready", ""
    if files.exists(ready):
        if files.exists(path):
            aside = set_aside(files, path)
        files.rename(ready, path)
        files.sync_directory(posixpath.dirname(path))
    return aside
