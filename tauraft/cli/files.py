"""Opens the files that commands read and write: local paths, stdout (``-``), or URLs that fsspec supports."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

import click


@contextmanager
def written(file: str) -> Iterator[BinaryIO]:
    """Open a path, a URL or ``-`` (stdout) for writing.

    A file appears under its name only if the block exits without an error. A local file is also synced to disk.
    """
    if file == "-":
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
    elif "://" in file:
        files, path = _elsewhere(file)
        with files.transaction, files.open(path, "wb") as out:  # after an error, the transaction leaves no partial file
            yield out
    else:
        partial = f"{file}.partial"
        try:
            with open(partial, "wb", opener=lambda path, flags: os.open(path, flags | os.O_NOFOLLOW, 0o600)) as out:
                yield out
                out.flush()
                os.fsync(out.fileno())
            os.replace(partial, file)
            directory = os.open(os.path.dirname(os.path.abspath(file)), os.O_RDONLY)
            os.fsync(directory)
            os.close(directory)
        except BaseException:
            with suppress(FileNotFoundError):
                os.unlink(partial)
            raise


@contextmanager
def on_this_host(file: str) -> Iterator[str]:
    """Yield a local path for ``file``. A URL is first downloaded to a temporary file."""
    if "://" not in file:
        yield file
        return
    files, path = _elsewhere(file)
    with tempfile.TemporaryDirectory() as directory:
        files.get_file(path, f"{directory}/backup")
        yield f"{directory}/backup"


def _elsewhere(url: str) -> tuple[Any, str]:
    """Return the fsspec file system for a URL, and the path within it."""
    try:
        import fsspec
    except ImportError as missing:
        raise click.UsageError(
            f"to use a URL such as {url}, install fsspec and the package for its scheme (s3fs for s3://)"
        ) from missing
    files, path = fsspec.core.url_to_fs(url)
    return files, path
