"""Replaces a directory by a new one as a whole, whatever moment the process or the power ends at.

    <path>.making   being filled; after a crash it is removed by the next attempt
    <path>.ready    complete and durable: it takes the place of <path>, and if a crash interrupts that, ``finish`` goes on
    <path>.old-N    what was there before. Nothing reads it, and nothing removes it

Call ``finish`` before each use of <path>.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager

from tauraft.storage.file_system import FileSystem, remove_tree


@contextmanager
def making(files: FileSystem, path: str) -> Iterator[str]:
    """An empty directory to fill; everything in it must be synced before ``put_in_place``. Without that it is removed again."""
    finish(files, path)
    made = f"{path}.making"
    remove_tree(files, made)
    files.make_directory(made)
    try:
        yield made
    finally:
        remove_tree(files, made)


def put_in_place(files: FileSystem, path: str) -> str:
    """Give what is in ``making`` the name ``path``. Returns where the old directory is now; empty if there was none."""
    files.sync_directory(f"{path}.making")
    files.rename(f"{path}.making", f"{path}.ready")
    files.sync_directory(posixpath.dirname(path))
    return finish(files, path)


def set_aside(files: FileSystem, path: str) -> str:
    """Rename the directory, so that nobody finds it any more. Returns its new path."""
    number = 1
    while files.exists(aside := f"{path}.old-{number}"):
        number += 1
    files.rename(path, aside)
    files.sync_directory(posixpath.dirname(path))
    return aside


def finish(files: FileSystem, path: str) -> str:
    """Go on where a crash has interrupted ``put_in_place``. Returns as that does."""
    ready, aside = f"{path}.ready", ""
    if files.exists(ready):
        if files.exists(path):
            aside = set_aside(files, path)
        files.rename(ready, path)
        files.sync_directory(posixpath.dirname(path))
    return aside
