"""The file operations that storage uses, and an implementation in memory that can lose power.

Everything durable in tauraft is written by these few operations, so that tests can simulate the disk:
``RealFileSystem`` calls the operating system, and ``MemoryFileSystem`` keeps what a disk would have kept. Both promise
this, and no more:

- bytes written are durable after ``File.sync_data`` returned, not before; without it any part of a write may be
  missing after a crash;
- a name created, renamed or removed is durable after ``sync_directory`` of its directory returned, and only then;
- a rename within one directory is atomic: after a crash the old state or the new one, never a mixture;
- a ``sync_data`` that raised leaves it unknown what is durable, for good: a later one that succeeds proves nothing.

``MemoryFileSystem`` keeps exactly these promises: a power cut loses or tears what was not synced, sector by sector, and
undoes changes of names that no directory sync covered. A failed sync loses its data, while the file still reads as if
it were there. Neither is more thread-safe than the operating system: use a file from one thread at a time.
"""

from __future__ import annotations

import errno
import fcntl
import os
import posixpath
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from random import Random
from typing import Protocol
from zlib import crc32

from tauraft.records import dataclass

SECTOR_BYTES = 512
_ZEROS = bytes(1 << 20)
_NOT_SUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})
_TRY_AGAIN = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EINTR, errno.EAGAIN})


class File(Protocol):
    """One open file. Raises ``OSError`` as the operating system does."""

    def read(self, offset: int, size: int) -> bytes:
        """Up to ``size`` bytes at ``offset``; fewer only at the end of the file."""

    def write(self, offset: int, data: bytes) -> None:
        """All of ``data`` at ``offset``. After an error any part of it may be in the file."""

    def sync_data(self) -> None:
        """Returns when all written so far, and the size, would survive a power cut.

        Never call it again after it raised.
        """

    def size(self) -> int: ...

    def truncate(self, size: int) -> None: ...

    def close(self) -> None: ...


class FileSystem(Protocol):
    """Paths are absolute strings with ``/``. Symbolic links are never followed at the last component."""

    def open(self, path: str, *, create: bool = False, exclusive: bool = False, writable: bool = True) -> File: ...

    def rename(self, source: str, target: str) -> None:
        """Rename within one directory; an existing ``target`` is replaced."""

    def unlink(self, path: str) -> None: ...

    def make_directory(self, path: str) -> None:
        """Make a directory with mode 0700. It may exist; its parent must exist."""

    def remove_directory(self, path: str) -> None:
        """It must be empty."""

    def list_directory(self, path: str) -> list[str]:
        """The names in it, sorted."""

    def exists(self, path: str) -> bool: ...

    def is_directory(self, path: str) -> bool: ...

    def sync_directory(self, path: str) -> None: ...


def is_transient(error: BaseException | None) -> bool:
    """Does the error say "try again", and nothing of the disk? (A failed sync is final whatever it says: SAFETY 32.)"""
    return isinstance(error, OSError) and error.errno in _TRY_AGAIN


def preallocate(file: File, start: int, size: int) -> None:
    """Fill ``[start, start + size)`` with zeros.

    They are written, not reserved with ``fallocate``: a write into reserved space changes metadata, and then each sync
    of it costs a commit of the file system's journal.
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
    """Replace the file at ``path`` so that after a crash it holds its old content or ``data``, durable on return."""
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
    """``write_atomically`` with a checksum, for small records that a node depends on, such as its vote: ``read_checked`` notices damage."""
    write_atomically(files, path, data + crc32(data).to_bytes(4, "big"))


def read_checked(files: FileSystem, path: str) -> bytes:
    """Read what ``write_checked`` wrote. Raises ``ValueError`` for anything else."""
    whole = read_whole(files, path)
    data = whole[:-4]
    if whole[-4:] != crc32(data).to_bytes(4, "big"):
        raise ValueError("its check sum does not fit")
    return data


def remove_tree(files: FileSystem, path: str) -> None:
    """Remove a directory and all in it, if it exists. Durable only when its parent is synced."""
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
    """For macOS, where ``fsync`` stops at the drive's cache, and ``command`` (F_FULLFSYNC) does not. Some file systems, most of them on a
    network, lack it: there ``fsync`` is all that can be had.
    """
    try:
        fcntl.fcntl(descriptor, command)
    except OSError as error:
        if error.errno not in _NOT_SUPPORTED:
            raise
        os.fsync(descriptor)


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
    """The files of the operating system. Files get mode 0600 and directories 0700, whatever the umask would allow."""

    def open(self, path: str, *, create: bool = False, exclusive: bool = False, writable: bool = True) -> File:
        flags = os.O_CLOEXEC | os.O_NOFOLLOW | (os.O_RDWR if writable else os.O_RDONLY)
        if create:
            flags |= os.O_CREAT | (os.O_EXCL if exclusive else 0)
        return RealFile(os.open(path, flags, 0o600))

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
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            if sys.platform == "darwin":
                sync_fully(descriptor, fcntl.F_FULLFSYNC)
            else:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)


class PowerLost(Exception):
    """The simulated machine is off. Raised by the operation during which the power was lost, and by all others until
    ``reboot``.
    """


@dataclass(frozen=True, slots=True, order=True)
class Sector:
    """``SECTOR_BYTES`` of a file, from byte ``number * SECTOR_BYTES`` on."""

    path: str
    number: int


class _MemoryInode:
    __slots__ = ("children", "content", "dirty", "durable", "durable_children", "is_directory", "unsynced_children")

    def __init__(self, is_directory: bool) -> None:
        self.is_directory = is_directory
        self.content = bytearray()
        self.durable = bytearray()
        # The ranges ``[start, end)`` written since the last sync, in whole sectors, in order.
        self.dirty: list[tuple[int, int]] = []
        self.children: dict[str, _MemoryInode] = {}
        self.durable_children: dict[str, _MemoryInode] = {}
        # The states of ``children`` after each change since the last directory sync.
        self.unsynced_children: list[dict[str, _MemoryInode]] = []

    def touch(self, start: int, end: int) -> None:
        """Note that the sectors of ``[start, end)`` are written and not synced."""
        start -= start % SECTOR_BYTES
        end += -end % SECTOR_BYTES
        if self.dirty and self.dirty[-1][0] <= start <= self.dirty[-1][1]:
            start, end = self.dirty[-1][0], max(end, self.dirty[-1][1])
            self.dirty.pop()
        self.dirty.append((start, end))

    def write_back(self, start: int, end: int) -> None:
        """The disk writes ``[start, end)`` as it reads now."""
        if start < len(self.content):
            _overwrite(self.durable, start, self.content[start:end])


def _overwrite(content: bytearray, offset: int, data: bytes | bytearray) -> None:
    if offset > len(content):
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _resize(content: bytearray, size: int) -> None:
    if size < len(content):
        del content[size:]
    else:
        content.extend(bytes(size - len(content)))


class MemoryFileSystem:
    """A file system in memory with the crash behaviour of a disk, for the simulator and for tests.

    Power is lost at ``reboot``, or in the middle of an operation after ``lose_power_after``. What then remains of
    writes that no sync covered is decided

    - by ``reboot()``: nothing remains;
    - by ``reboot(random)``: they end at some byte, or each sector is lost, kept, or half written (its beginning is new,
      the rest is old);
    - sector by sector: ``unsynced_sectors()`` lists the sectors that may be lost, ``write_back(sector)`` has the disk
      write one of them before the power is lost, and ``reboot()`` loses the others. ``write_back_names`` does the same
      for names created, renamed or removed. This gives every possible result of a power cut, each on a ``copy()`` of
      the disk::

          for kept in subsets(files.unsynced_sectors()):
              disk = files.copy()
              for sector in kept:
                  disk.write_back(sector)
              disk.reboot()

    All three also work after ``lose_power_after`` has taken effect. The methods up to ``flip`` simulate other faults.
    """

    def __init__(self, capacity_bytes: int = 1 << 40) -> None:
        self._root = _MemoryInode(True)
        self._capacity = capacity_bytes
        self._used = 0
        self._boot = 0
        self._operations = 0
        self._power_until: int | None = None
        self._fatal_sync_bytes: int | None = None
        self._is_off = False
        self._full_from: int | None = None
        self._written_when_full = 0
        self._failing_syncs = 0
        self._failing_prefix = ""

    # -- faults

    @property
    def operations(self) -> int:
        """How many changing operations (write, sync, create, rename...) were done so far."""
        return self._operations

    def lose_power_after(self, operations: int) -> None:
        """After ``operations`` more changing operations, the next one loses power instead of taking effect."""
        self._power_until = self._operations + operations

    def lose_power_in_sync_of(self, size_bytes: int) -> None:
        """The next sync that has ``size_bytes`` or more to write loses power instead."""
        self._fatal_sync_bytes = size_bytes

    def unsynced_sectors(self) -> Sequence[Sector]:
        """The sectors that a power cut may lose, because they were written after the last sync of their file. Sorted by
        path and number.
        """
        return sorted(
            {
                Sector(path, number)
                for path, inode in _files_below("", self._root)
                for start, end in inode.dirty
                for number in range(
                    start // SECTOR_BYTES, min(end, len(inode.content) + SECTOR_BYTES - 1) // SECTOR_BYTES
                )
            }
        )

    def write_back(self, sector: Sector, size: int = SECTOR_BYTES) -> None:
        """The disk writes a sector before any sync; with ``size``, at most that many bytes of it."""
        start = sector.number * SECTOR_BYTES
        self._look_up(sector.path).write_back(start, start + size)

    def write_back_names(self, directory: str) -> None:
        """The disk writes the names in a directory before any sync."""
        inode = self._look_up(directory)
        inode.durable_children = dict(inode.children)
        inode.unsynced_children.clear()

    def copy(self) -> MemoryFileSystem:
        """Another disk in the same state, synced or not. No files are open on it."""
        copy = deepcopy(self)
        copy.restart_process()
        return copy

    def reboot(self, random: Random | None = None) -> None:
        """Switch the power off and on: what was not durable is lost, or ``random`` decides."""
        self._boot += 1
        self._is_off = False
        self._power_until = self._fatal_sync_bytes = None
        self._used = 0
        seen: set[int] = set()
        self._settle(self._root, random, seen)

    def restart_process(self) -> None:
        """The process has ended, but not the machine: all that was written is still there, durable or not, and open
        files are closed.
        """
        self._boot += 1
        self._is_off = False
        self._power_until = self._fatal_sync_bytes = None

    def fail_syncs(self, count: int | None = 1, *, prefix: str = "") -> None:
        """The next ``count`` syncs (None: all) of paths starting with ``prefix`` raise EIO, and lose what they should keep."""
        self._failing_syncs = -1 if count is None else count
        self._failing_prefix = prefix

    def fill_up_after(self, operations: int, written: int = 0) -> None:
        """After ``operations`` more changing operations, all further ones fail with ENOSPC until ``make_room``, except syncs.

        That is how file systems with copy-on-write behave: there, overwriting data and removing names take space, too. The first write that
        fails leaves ``written`` bytes in the file.
        """
        self._full_from = self._operations + operations
        self._written_when_full = written

    def make_room(self) -> None:
        self._full_from = None

    def set_capacity(self, capacity_bytes: int) -> None:
        """From now on, an operation that would make all files together larger than this fails with ENOSPC."""
        self._capacity = capacity_bytes

    @property
    def used_bytes(self) -> int:
        return self._used

    def flip(self, path: str, offset: int, mask: int = 1) -> None:
        """Silently change one byte, on disk and as read."""
        inode = self._find(path)
        inode.content[offset] ^= mask
        if offset < len(inode.durable):
            inode.durable[offset] ^= mask

    # -- FileSystem

    def open(self, path: str, *, create: bool = False, exclusive: bool = False, writable: bool = True) -> File:
        directory, name = self._parent(path)
        inode = directory.children.get(name)
        if inode is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            with self._changing(path):
                inode = _MemoryInode(False)
                self._change_children(directory, {**directory.children, name: inode})
        elif create and exclusive:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        if inode.is_directory:
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return _MemoryFile(self, inode, path, self._boot, writable)

    def rename(self, source: str, target: str) -> None:
        directory, name = self._parent(source)
        target_directory, target_name = self._parent(target)
        if directory is not target_directory:
            raise OSError(errno.EXDEV, "only within one directory", source)
        if name not in directory.children:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), source)
        with self._changing(source):
            replaced = directory.children.get(target_name)
            if replaced is not None and replaced.is_directory and replaced.children:
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), target)
            children = dict(directory.children)
            children[target_name] = children.pop(name)
            self._change_children(directory, children)
            if replaced is not None:
                self._used -= len(replaced.content)

    def unlink(self, path: str) -> None:
        directory, name = self._parent(path)
        inode = self._find(path)
        if inode.is_directory:
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        self._remove(directory, name, inode)

    def make_directory(self, path: str) -> None:
        directory, name = self._parent(path)
        existing = directory.children.get(name)
        if existing is not None:
            if not existing.is_directory:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            return
        with self._changing(path):
            self._change_children(directory, {**directory.children, name: _MemoryInode(True)})

    def remove_directory(self, path: str) -> None:
        directory, name = self._parent(path)
        inode = self._find(path)
        if not inode.is_directory:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        if inode.children:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self._remove(directory, name, inode)

    def list_directory(self, path: str) -> list[str]:
        inode = self._find(path)
        if not inode.is_directory:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return sorted(inode.children)

    def exists(self, path: str) -> bool:
        try:
            self._find(path)
        except FileNotFoundError:
            return False
        return True

    def is_directory(self, path: str) -> bool:
        try:
            return self._find(path).is_directory
        except FileNotFoundError:
            return False

    def sync_directory(self, path: str) -> None:
        inode = self._find(path)
        with self._changing(path, takes_space=False):
            self._maybe_fail_sync(path)
            inode.durable_children = dict(inode.children)
            inode.unsynced_children.clear()

    # -- what the files call

    def write_inode(self, inode: _MemoryInode, offset: int, data: bytes, path: str) -> None:
        with self._changing(path, takes_space=False):
            # As on a disk, the part that still fitted is written.
            fitting = self._capacity - self._used + len(inode.content) - offset
            if is_full := self._is_full:
                fitting, self._written_when_full = min(fitting, self._written_when_full), 0
            is_refused = is_full or fitting < len(data)
            data = data[: max(0, fitting)]
            self._used += max(0, offset + len(data) - len(inode.content))
            _overwrite(inode.content, offset, data)
            inode.touch(offset, offset + len(data))
            if is_refused:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    def truncate_inode(self, inode: _MemoryInode, size: int, path: str) -> None:
        with self._changing(path):
            self._used += size - len(inode.content)
            inode.touch(min(size, len(inode.content)), max(size, len(inode.content)))
            _resize(inode.content, size)

    def sync_inode(self, inode: _MemoryInode, path: str) -> None:
        if self._fatal_sync_bytes is not None:
            self._is_off = self._is_off or sum(end - start for start, end in inode.dirty) >= self._fatal_sync_bytes
        with self._changing(path, takes_space=False):
            try:
                self._maybe_fail_sync(path)
            except OSError:
                # The kernel now considers these pages written, although they never reached the disk.
                inode.dirty.clear()
                raise
            for start, end in inode.dirty:
                inode.write_back(start, end)
            _resize(inode.durable, len(inode.content))
            inode.dirty.clear()

    def check_power(self, boot: int) -> None:
        if self._is_off or boot != self._boot:
            raise PowerLost("the simulated machine lost power")

    # -- the rest

    @contextmanager
    def _changing(self, path: str, *, takes_space: bool = True) -> Iterator[None]:
        if self._power_until is not None and self._operations >= self._power_until:
            self._is_off = True
        self.check_power(self._boot)
        self._operations += 1
        if takes_space and self._is_full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        yield

    @property
    def _is_full(self) -> bool:
        return self._full_from is not None and self._operations > self._full_from

    def _maybe_fail_sync(self, path: str) -> None:
        if self._failing_syncs and path.startswith(self._failing_prefix):
            self._failing_syncs -= 1 if self._failing_syncs > 0 else 0
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)

    def _parent(self, path: str) -> tuple[_MemoryInode, str]:
        head, name = posixpath.split(path)
        directory = self._find(head)
        if not directory.is_directory:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return directory, name

    def _find(self, path: str) -> _MemoryInode:
        self.check_power(self._boot)
        return self._look_up(path)

    def _look_up(self, path: str) -> _MemoryInode:
        inode = self._root
        for part in path.split("/"):
            if part:
                child = inode.children.get(part)
                if child is None:
                    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
                inode = child
        return inode

    def _change_children(self, directory: _MemoryInode, children: dict[str, _MemoryInode]) -> None:
        directory.children = children
        directory.unsynced_children.append(children)

    def _remove(self, directory: _MemoryInode, name: str, inode: _MemoryInode) -> None:
        with self._changing(name):
            children = dict(directory.children)
            del children[name]
            self._change_children(directory, children)
            self._used -= len(inode.content)

    def _settle(self, inode: _MemoryInode, random: Random | None, seen: set[int]) -> None:
        if id(inode) in seen:
            return
        seen.add(id(inode))
        if not inode.is_directory:
            self._settle_content(inode, random)
            self._used += len(inode.content)
            return
        if random is not None and inode.unsynced_children:
            # The journal of a file system keeps changes to a directory in order: those up to some point remain.
            inode.durable_children = random.choice([inode.durable_children, *inode.unsynced_children])
        inode.children = dict(inode.durable_children)
        inode.unsynced_children.clear()
        for child in inode.children.values():
            self._settle(child, random, seen)

    def _settle_content(self, inode: _MemoryInode, random: Random | None) -> None:
        if random is not None and inode.dirty:
            if random.random() < 0.5:
                _keep_a_prefix(inode, random)
            else:
                _keep_some_sectors(inode, random)
            if len(inode.content) < len(inode.durable) and random.random() < 0.5:
                _resize(inode.durable, len(inode.content))
        inode.content = bytearray(inode.durable)
        inode.dirty.clear()


def _keep_a_prefix(inode: _MemoryInode, random: Random) -> None:
    budget = random.randint(0, sum(end - start for start, end in inode.dirty))
    for start, end in inode.dirty:
        inode.write_back(start, min(end, start + budget))
        budget -= end - start
        if budget <= 0:
            return


def _keep_some_sectors(inode: _MemoryInode, random: Random) -> None:
    for start, end in inode.dirty:
        for sector in range(start, end, SECTOR_BYTES):
            fate = random.random()
            if fate < 0.4:
                inode.write_back(sector, sector + SECTOR_BYTES)
            elif fate < 0.6:
                inode.write_back(sector, sector + random.randrange(SECTOR_BYTES))


def _files_below(path: str, inode: _MemoryInode) -> Iterator[tuple[str, _MemoryInode]]:
    if not inode.is_directory:
        yield path, inode
    for name, child in inode.children.items():
        yield from _files_below(f"{path}/{name}", child)


class _MemoryFile:
    __slots__ = ("_boot", "_files", "_inode", "_is_closed", "_path", "_writable")

    def __init__(self, files: MemoryFileSystem, inode: _MemoryInode, path: str, boot: int, writable: bool) -> None:
        self._files = files
        self._inode = inode
        self._path = path
        self._boot = boot
        self._writable = writable
        self._is_closed = False

    def read(self, offset: int, size: int) -> bytes:
        self._check(False)
        return bytes(self._inode.content[offset : offset + size])

    def write(self, offset: int, data: bytes) -> None:
        self._check(True)
        self._files.write_inode(self._inode, offset, data, self._path)

    def sync_data(self) -> None:
        self._check(False)
        self._files.sync_inode(self._inode, self._path)

    def size(self) -> int:
        self._check(False)
        return len(self._inode.content)

    def truncate(self, size: int) -> None:
        self._check(True)
        self._files.truncate_inode(self._inode, size, self._path)

    def close(self) -> None:
        self._is_closed = True

    def _check(self, writes: bool) -> None:
        if self._is_closed or (writes and not self._writable):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF), self._path)
        self._files.check_power(self._boot)
