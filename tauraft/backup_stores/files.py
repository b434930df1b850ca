"""Writes and reads the file of a manual backup, for ``Cluster.backup`` and the command line.

A file is named by a local path or by a URL that fsspec supports. The functions block, and their errors have no secrets.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, BinaryIO, Final

from tauraft.backup_stores.local_files import written_here
from tauraft.backup_stores.opening import closer_of, described, open_store, protocols_of
from tauraft.backup_stores.uploads import uploaded
from tauraft.config.backup_url import shown_url
from tauraft.errors import InvalidArgument, TauraftError

_INSTALL: Final = "install fsspec and the package for its scheme (the extra `s3` has both for s3://)"


@contextmanager
def written(file: str) -> Iterator[BinaryIO]:
    """Open a path or a URL for writing. The file appears under its name only if the block exits without an error."""
    if "://" not in file:
        with written_here(file) as out:
            yield out
        return
    with (
        _opened(file) as (files, path),
        written_here(path) if "file" in protocols_of(files) else uploaded(files, path) as out,
    ):
        yield out


@contextmanager
def on_this_host(file: str) -> Iterator[str]:
    """Yield a local path for ``file``. A URL is first downloaded to a temporary file."""
    if "://" not in file:
        yield file
        return
    with tempfile.TemporaryDirectory() as directory:
        with _opened(file) as (files, path):
            files.get_file(path, f"{directory}/backup")
        yield f"{directory}/backup"


@contextmanager
def _opened(url: str) -> Iterator[tuple[Any, str]]:
    """Yield the file system for ``url`` and the path within it, and turn the backend's errors into one line."""
    try:
        import fsspec  # noqa: F401
    except ImportError as missing:
        raise InvalidArgument(f"to use a URL such as {shown_url(url)}, {_INSTALL}", option="path") from missing
    try:
        files, path = open_store(url)
        try:
            yield files, path
        finally:
            closer_of(files)()
    except TauraftError:
        raise
    except Exception as error:  # each backend raises its own types
        advice = f"; {_INSTALL}" if isinstance(error, ImportError) else ""
        is_bad_url = isinstance(error, ValueError | TypeError) and shown_url(url) == url
        kind = ValueError if is_bad_url else OSError
        raise kind(f"could not use {shown_url(url)} {described(error, url)}{advice}") from None
