"""Writes the chunks of a backup to a file, for ``cluster.backup(path)``.

``tauraft.backup_stores.files`` does the I/O, which blocks. ``AsyncBackupWriter`` therefore runs each step in a thread,
and ``BackupWriter`` is its sync counterpart.
"""

from __future__ import annotations

import os
import threading
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import BinaryIO, Final

from tauraft.engine.background import run_in_daemon_thread
from tauraft.errors import InvalidArgument

CLEANUP_WAIT_S: Final = 5.0  # a storage that hangs delays a cancellation by at most this long


class BackupWriter:
    """Writes one file, which appears at ``path`` only when it is complete."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._file = _checked(path)

    def write(self, chunks: Iterator[bytes]) -> int:
        """Write ``chunks``, and return the file's size in bytes."""
        size_bytes = 0
        with _written(self._file) as out:
            for chunk in chunks:
                out.write(chunk)
                size_bytes += len(chunk)
        return size_bytes


class AsyncBackupWriter:
    """Writes one file without blocking the event loop. A cancellation discards the file, unless it is complete."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._receiver = _receiver(_checked(path))
        self._stepping = threading.Lock()  # the thread of a cancelled step runs on, so the cleanup must wait for it

    async def write(self, chunks: AsyncIterator[bytes]) -> int:
        """Write ``chunks``, and return the file's size in bytes."""
        import anyio

        size_bytes = 0
        try:
            await run_in_daemon_thread(partial(self._send, None))  # opens the file
            async for chunk in chunks:
                await run_in_daemon_thread(partial(self._send, chunk))
                size_bytes += len(chunk)
            await run_in_daemon_thread(partial(self._send, None))  # completes it
        except GeneratorExit:  # the event loop has ended, so the garbage collector closes the receiver
            raise
        except BaseException:
            with anyio.move_on_after(CLEANUP_WAIT_S, shield=True):
                await run_in_daemon_thread(self._discard)
            raise
        return size_bytes

    def _send(self, chunk: bytes | None) -> None:
        with self._stepping, suppress(StopIteration):
            self._receiver.send(chunk)

    def _discard(self) -> None:
        with self._stepping, suppress(OSError, ValueError):  # the caller gets the error that ended the backup
            self._receiver.close()


def _receiver(file: str) -> Generator[None, bytes | None]:
    """Write the chunks that are sent to this generator, until it gets None. Closing it earlier discards the file."""
    with _written(file) as out:
        while (chunk := (yield)) is not None:
            out.write(chunk)


def _written(file: str) -> AbstractContextManager[BinaryIO]:
    from tauraft.backup_stores.files import written  # few programs need it, and every program would start later

    return written(file)


def _checked(path: object) -> str:
    file = os.fspath(path) if isinstance(path, os.PathLike) else path
    if not isinstance(file, str):
        raise TypeError(f"path must be a str or a path, got {type(file).__name__}")
    if not file:
        raise InvalidArgument("expected a path or a URL for the backup, got an empty string", option="path")
    if "://" in file and "::" in file:  # only a change of the whole process's umask could keep such a file private
        raise InvalidArgument(
            'a chained URL may leave a copy that other users can read; use a URL without "::"', option="path"
        )
    return file
