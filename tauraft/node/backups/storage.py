"""Reads and writes the files of one namespace's backup folder.

``BackupStorage`` is the interface, and ``FsspecStorage`` implements it for a URL. fsspec's calls block, and may hang for
minutes. Each call therefore runs in a worker thread, which is abandoned if the caller is cancelled or the call stalls.
"""

from __future__ import annotations

import errno
import ftplib
import os
import posixpath
import traceback
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, Protocol, TypeAlias, TypeVar

import trio

from tauraft.backup_stores import sftp, webdav
from tauraft.backup_stores.opening import described, is_webdav, settings_of
from tauraft.config.backup_url import shown_url
from tauraft.engine.worker_threads import run_in_thread
from tauraft.limits import BACKUP_PIECE_BYTES
from tauraft.node.backups.catalog import SIGN_FILE, Listing
from tauraft.node.backups.connections import Connections
from tauraft.storage.data_dir import encode_namespace
from tauraft.storage.file_system import open_private
from tauraft.util.backup_errors import is_missing_bucket

R = TypeVar("R")
InLoop: TypeAlias = Callable[[Callable[[], Any]], Any]  # lets a worker thread call a function in the event loop

STALL_S: Final = 60.0  # a transfer fails if it makes no progress for this long
SHORT_STALL_S: Final = 10.0  # the same for listings and the sign of life
BLOCK_BYTES: Final = 8 << 20  # the size of one request; S3 needs at least 5 MiB
LISTING_ATTEMPTS: Final = 5
REREAD_PAUSES_S: Final = (0.05, 0.25)  # before each further attempt to read the sign of life
MOST_THREADS: Final = 8  # including the abandoned ones


class StorageProblem(Exception):
    """Raised when an operation on the storage has failed. It may still have taken effect, wholly or in part."""


class BackupStorage(Protocol):
    """One folder. The methods are called in the engine's event loop, may be cancelled, and raise ``StorageProblem``."""

    @property
    def url(self) -> str:
        """The folder's URL for messages, without credentials."""

    @property
    def location(self) -> str:
        """The URL in its standard spelling, as of the last listing. One folder may still have two locations."""

    async def list(self) -> Listing:
        """Return the files. A folder that does not exist has none, so an empty result does not prove much."""

    async def read(self, name: str, sink: Callable[[bytes], object]) -> bool:
        """Pass a file to ``sink`` in pieces. Return False if there is no such file."""

    async def write(self, name: str, pieces: Iterable[bytes]) -> None:
        """Create or replace a file, which is durable when this returns."""

    async def delete(self, name: str) -> None:
        """Delete a file, if it exists."""

    def hurry(self) -> None:
        """Look for new credentials at once after the next failure, because the process is about to end."""


async def read_sign(storage: BackupStorage) -> bytes | None:
    """Return the encoded sign of life, or None if there is none."""
    pieces: list[bytes] = []
    return b"".join(pieces) if await storage.read(SIGN_FILE, pieces.append) else None


class FsspecStorage:
    """The ``BackupStorage`` of ``namespace`` under ``url``.

    The bucket or directory that ``url`` names is never created, so a typo or a missing volume is an error.
    """

    def __init__(self, url: str, namespace: str) -> None:
        self._url, self._folder_name = url, encode_namespace(namespace)
        self.url = self.location = f"{shown_url(url).rstrip('/')}/{self._folder_name}"
        self._is_local = url.startswith("file://")
        self._threads = trio.CapacityLimiter(MOST_THREADS)
        self._connections = Connections(url)

    async def list(self) -> Listing:
        def work(files: Any, folder: str, in_loop: InLoop) -> tuple[Listing, str]:
            scheme = files.protocol if isinstance(files.protocol, str) else files.protocol[0]
            place = os.path.realpath(folder) if self._is_local else self.url.partition("://")[2]
            return _listing(files, folder), f"{scheme}://{place}"

        listing, self.location = await self._run("list", work, SHORT_STALL_S)
        return listing

    async def read(self, name: str, sink: Callable[[bytes], object]) -> bool:
        def work(files: Any, folder: str, in_loop: InLoop, *, may_repeat: bool = False) -> bool | None:
            """Return whether the file exists, or None if the read should be repeated."""
            path = f"{folder}/{name}"
            try:
                if name == SIGN_FILE:
                    in_loop(partial(sink, _read_at_once(files, path)))
                elif _is_ftp(files):
                    files.ftp.retrbinary(
                        f"RETR {path}", lambda piece: in_loop(partial(sink, piece)), BACKUP_PIECE_BYTES
                    )
                else:
                    # webdav4 streams the file, but returns nothing, and so shows no progress, until it has a block.
                    block_bytes = BACKUP_PIECE_BYTES if is_webdav(files) else BLOCK_BYTES
                    with files.open(path, "rb", block_size=block_bytes) as file:
                        while piece := file.read(BACKUP_PIECE_BYTES):
                            in_loop(partial(sink, piece))
            except Exception as error:
                if _is_missing(error, files, path):
                    return False
                if may_repeat and not files.async_impl:  # s3fs and its like have already repeated the request
                    return None
                raise
            return True

        # A server that overwrites the sign in place can break off a concurrent read. Each backend reports that with its
        # own error, so any error leads to another attempt.
        for pause_s in REREAD_PAUSES_S if name == SIGN_FILE else ():
            exists = await self._run("read from", partial(work, may_repeat=True), self._stall_s(name))
            if exists is not None:
                return exists
            await trio.sleep(pause_s)
        return bool(await self._run("read from", work, self._stall_s(name)))

    async def write(self, name: str, pieces: Iterable[bytes]) -> None:
        next_piece = partial(next, filter(None, pieces), None)

        def work(files: Any, folder: str, in_loop: InLoop) -> None:
            create = partial(self._create, files, f"{folder}/{name}", in_loop)
            # FTP, SMB and WebDAV do not notice a missing folder in ``create``.
            if not self._is_local and not files.async_impl and not files.isdir(folder):
                with suppress(Exception):  # the write fails too if the folder is needed
                    files.mkdir(folder, create_parents=False)
            if _is_ftp(files):
                files.ftp.storbinary(f"STOR {folder}/{name}", SimpleNamespace(read=lambda size: in_loop(next_piece)))
                return
            with ExitStack() as opened:
                try:
                    file = opened.enter_context(create())
                except FileNotFoundError:  # only a storage with real directories needs the folder
                    with suppress(FileExistsError):
                        files.mkdir(folder, create_parents=False, **({"mode": 0o700} if self._is_local else {}))
                    file = opened.enter_context(create())
                while (piece := in_loop(next_piece)) is not None:
                    file.write(piece)
            if self._is_local:
                for path in (f"{folder}/{name}", folder, posixpath.dirname(folder)):
                    _sync(path)

        await self._run("write to", work, self._stall_s(name))

    async def delete(self, name: str) -> None:
        def work(files: Any, folder: str, in_loop: InLoop) -> None:
            try:
                files.rm_file(f"{folder}/{name}")
            except Exception as error:
                if not _is_missing(error, files, f"{folder}/{name}"):
                    raise

        await self._run("delete from", work, SHORT_STALL_S)

    def hurry(self) -> None:
        self._connections.shared.is_urgent = True

    def _create(self, files: Any, path: str, in_loop: InLoop) -> Any:
        """Return a context manager for a new file. The file is private if the storage has modes."""
        if self._is_local:  # fsspec would leave the mode to the umask
            return open(path, "wb", opener=open_private)
        if sftp.uses_paramiko(files):
            return sftp.private_file(files, path)
        if is_webdav(files):
            return webdav.uploaded_file(files, path, lambda size_bytes: in_loop(lambda: None))
        return files.open(path, "wb", block_size=BLOCK_BYTES)

    def _stall_s(self, name: str) -> float:
        if not name.endswith(".tar"):
            return SHORT_STALL_S
        if self._url.partition("://")[0] in webdav.SCHEMES:  # the user may have allowed a slow server more time
            return max(STALL_S, webdav.chosen_timeout_s(settings_of(*webdav.SCHEMES)) or 0)
        return STALL_S

    async def _run(self, verb: str, work: Callable[[Any, str, InLoop], R], stall_s: float) -> R:
        scope, is_over = trio.move_on_after(stall_s), False
        connection, now_s = self._connections.acquire(), trio.current_time()

        def step(call: Callable[[], Any]) -> Any:
            # An abandoned thread must not touch the caller's files, which may have been closed.
            if is_over:
                raise StorageProblem("the transfer was abandoned")
            scope.deadline = trio.current_time() + stall_s
            return call()

        token = trio.lowlevel.current_trio_token()

        def report_step(call: Callable[[], Any]) -> Any:
            return trio.from_thread.run_sync(step, call, trio_token=token)

        def in_thread() -> R:
            files, path = connection.open(now_s)
            return work(files, f"{path.rstrip('/')}/{self._folder_name}", report_step)

        why = f"(no answer within {stall_s:g} s)"
        try:
            with scope:
                result = await run_in_thread(in_thread, abandon_on_cancel=True, limiter=self._threads)
                self._connections.release(connection, has_failed=False)
                return result
        except Exception as error:  # each of fsspec's backends raises its own types
            why = described(error, self._url)
            _clear_frames(error)
        finally:
            is_over = True
        self._connections.release(connection, has_failed=True)
        # The error is not chained, because its cause may have secrets.
        raise StorageProblem(f"could not {verb} {self.url} {why}")


def _clear_frames(error: BaseException | None) -> None:
    """Free the blocks of a failed upload, which reference cycles in the tracebacks would leave to the garbage collector."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        traceback.clear_frames(error.__traceback__)
        error = error.__cause__ or error.__context__


def _read_at_once(files: Any, path: str) -> bytes:
    """Return the content of a small file. This takes one request, because the file may be replaced at any moment."""
    if not _is_ftp(files):
        return bytes(files.cat_file(path))
    pieces: list[bytes] = []
    files.ftp.retrbinary(f"RETR {path}", pieces.append)
    return b"".join(pieces)


def _listing(files: Any, folder: str, attempts: int = LISTING_ATTEMPTS) -> Listing:
    try:
        found = files.ls(folder, detail=True)
    except OSError as error:
        # Older versions of fsspec fail if a file is deleted during the listing. The folder is not missing then.
        if posixpath.dirname(str(error.filename)) == folder:
            if attempts > 1:
                return _listing(files, folder, attempts - 1)
        elif _is_missing(error, files, folder):
            return {}
        raise
    return {posixpath.basename(one["name"]): one["size"] for one in found if one["type"] == "file"}


def _is_ftp(files: Any) -> bool:
    """Return whether transfers must use the FTP client of ``files`` directly.

    fsspec reports every refused download as a missing file. It also sends each block as a resumed upload, which some
    servers append to the old file.
    """
    return isinstance(getattr(files, "ftp", None), ftplib.FTP)


def _is_missing(error: Exception, files: Any, path: str) -> bool:
    """Return whether ``error`` means that ``path`` does not exist. A backend may have its own kind of ``OSError``."""
    if is_missing_bucket(error):  # the caller must not go on to write, because some stores would then create the bucket
        return False
    if isinstance(error, ftplib.error_perm):  # FTP has one code for a missing file and a forbidden one
        folder, name = posixpath.split(path)
        return name not in _listing(files, folder)
    return isinstance(error, FileNotFoundError) or getattr(error, "errno", None) == errno.ENOENT


def _sync(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
