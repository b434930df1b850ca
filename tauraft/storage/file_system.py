"""The file operations that storage uses, and their implementation on a real disk.

All durable writes in tauraft go through these few operations, so that tests can simulate the disk. ``RealFileSystem``
calls the operating system, and the module ``memory_file_system`` simulates which data a real disk would keep in a
crash. Both give only these guarantees:

- Written bytes are durable only after ``File.sync_data`` has returned. Until then, a crash may lose any part of a
  write.
- Creating, renaming or removing a file is durable only after ``sync_directory`` on its directory has returned.
- A rename within one directory is atomic: a crash leaves either the old state or the new one.
- After ``sync_data`` has raised, it is permanently unknown what is durable. A later successful sync proves nothing.

Neither implementation adds locking, so use a file from one thread at a time.
"""

from __future__ import annotations

import errno
import os
import posixpath
import stat
import sys
from contextlib import suppress
from typing import Protocol
from zlib import crc32

from tauraft.util.system import O_NOFOLLOW, fcntl, restrict_to_owner

SECTOR_BYTES = 512
_ZEROS = bytes(1 << 20)
_NOT_SUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})


class File(Protocol):
    """An open file. Its methods raise ``OSError`` like the underlying system calls."""

    def read(self, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``, or fewer at the end of the file."""

    def write(self, offset: int, data: bytes) -> None:
        """Write all of ``data`` at ``offset``. After an error, any part of the data may be in the file."""

    def sync_data(self) -> None:
        """Block until the file's data and size would survive a power cut.

        Never call this method again after it has raised, because a later success proves nothing.
        """

    def size(self) -> int: ...

    def truncate(self, size: int) -> None: ...

    def close(self) -> None: ...


class FileSystem(Protocol):
    """The file system operations that storage uses.

    Paths are absolute and separated by ``/``. A symbolic link in the last component of a path is never followed, except
    by ``sync_directory``, which is also called on parent directories that the user chose.
    """

    def open(self, path: str, *, create: bool = False, exclusive: bool = False, writable: bool = True) -> File: ...

    def rename(self, source: str, target: str) -> None:
        """Rename a file or directory within one directory, replacing ``target`` if it exists."""

    def unlink(self, path: str) -> None: ...

    def make_directory(self, path: str) -> None:
        """Create a directory with mode 0700, unless it already exists. Its parent must exist."""

    def remove_directory(self, path: str) -> None:
        """Remove an empty directory."""

    def list_directory(self, path: str) -> list[str]:
        """Return the sorted names of the entries in a directory."""

    def exists(self, path: str) -> bool: ...

    def is_directory(self, path: str) -> bool: ...

    def sync_directory(self, path: str) -> None: ...


def preallocate(file: File, start: int, size: int) -> None:
    """Fill ``[start, start + size)`` with zeros.

    The zeros are written rather than reserved with ``fallocate``. A write into reserved space changes metadata, so each
    later sync would also cost a commit of the file system's journal.
    """
    end = start + size
    while start < end:
        step = min(len(_ZEROS), end - start)
        file.write(start, _ZEROS if step == len(_ZEROS) else _ZEROS[:step])
        start += step


def read_whole(files: FileSystem, path: str) -> bytes:
    file = files.open(path, writable=False)
    try:
        return file.read(0, file.size())
    finally:
        file.close()


def write_atomically(files: FileSystem, path: str, data: bytes) -> None:
    """Atomically and durably replace the file at ``path``.

    After a crash it holds either its old content or ``data``.
    """
    directory = posixpath.dirname(path)
    temporary = path + ".tmp"
    with suppress(FileNotFoundError):
        files.unlink(temporary)
    file = files.open(temporary, create=True, exclusive=True)
    try:
        file.write(0, data)
        file.sync_data()
    finally:
        file.close()
    files.rename(temporary, path)
    files.sync_directory(directory)


def write_checked(files: FileSystem, path: str, data: bytes) -> None:
    """Atomically write ``data`` followed by a checksum, so that ``read_checked`` can detect corruption.

    Use this for small records that a node depends on, such as its vote.
    """
    write_atomically(files, path, with_checksum(data))


def with_checksum(data: bytes) -> bytes:
    """Return ``data`` followed by its checksum, which is the format that ``read_checked`` reads."""
    return data + crc32(data).to_bytes(4, "big")


def read_checked(files: FileSystem, path: str) -> bytes:
    """Read a file written by ``write_checked``. Raise ``ValueError`` if its checksum does not match."""
    whole = read_whole(files, path)
    data = whole[:-4]
    if whole != with_checksum(data):
        raise ValueError("the file's checksum does not match its content")
    return data


def remove_tree(files: FileSystem, path: str) -> None:
    """Remove a directory and its contents, if it exists. The removal is durable only once the parent is synced."""
    if not files.exists(path):
        return
    for name in files.list_directory(path):
        child = posixpath.join(path, name)
        if files.is_directory(child):
            remove_tree(files, child)
        else:
            files.unlink(child)
    files.remove_directory(path)


def sync_fully(descriptor: int, command: int) -> None:
    """Flush a file to permanent storage on macOS, where plain ``fsync`` stops at the drive's cache.

    ``command`` is F_FULLFSYNC. File systems that lack it, mostly network ones, fall back to ``fsync``.
    """
    try:
        fcntl.fcntl(descriptor, command)
    except OSError as error:
        if error.errno not in _NOT_SUPPORTED:
            raise
        os.fsync(descriptor)


def open_private(path: str, flags: int) -> int:
    """Open a file that only its owner can access, and return the descriptor. Pass this to ``open`` as ``opener``.

    A file that already exists, such as one left by an interrupted attempt, is made private too.
    """
    descriptor = os.open(path, flags | O_NOFOLLOW, 0o600)
    make_private(descriptor)
    return descriptor


def make_private(descriptor: int) -> None:
    """Remove the permissions of the group and of other users from an open file, if it is a regular file."""
    with suppress(OSError):  # some volumes, such as FAT and SMB mounts, have fixed modes
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            restrict_to_owner(descriptor)


class RealFile:
    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def read(self, offset: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, offset)
        if len(data) in (0, size):
            return data
        pieces = [data]
        got = len(data)
        while got < size and (data := os.pread(self._descriptor, size - got, offset + got)):
            pieces.append(data)
            got += len(data)
        return b"".join(pieces)

    def write(self, offset: int, data: bytes) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        if written == len(data):
            return
        view = memoryview(data)
        while written < len(data):
            written += os.pwrite(self._descriptor, view[written:], offset + written)

    if sys.platform == "darwin":

        def sync_data(self) -> None:
            sync_fully(self._descriptor, fcntl.F_FULLFSYNC)

    else:

        def sync_data(self) -> None:
            os.fdatasync(self._descriptor)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class RealFileSystem:
    """The operating system's file system. Files get mode 0600 and directories 0700, even under a permissive umask."""

    def open(self, path: str, *, create: bool = False, exclusive: bool = False, writable: bool = True) -> File:
        flags = os.O_CLOEXEC | os.O_NOFOLLOW | (os.O_RDWR if writable else os.O_RDONLY)
        if create:
            return RealFile(open_private(path, flags | os.O_CREAT | (os.O_EXCL if exclusive else 0)))
        return RealFile(os.open(path, flags))

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def make_directory(self, path: str) -> None:
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            if not self.is_directory(path):
                raise

    def remove_directory(self, path: str) -> None:
        os.rmdir(path)

    def list_directory(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    def is_directory(self, path: str) -> bool:
        try:
            return stat.S_ISDIR(os.lstat(path).st_mode)
        except FileNotFoundError:
            return False

    def sync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECTORY)
        try:
            if sys.platform == "darwin":
                sync_fully(descriptor, fcntl.F_FULLFSYNC)
            else:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
