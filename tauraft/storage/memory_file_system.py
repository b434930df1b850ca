"""An in-memory ``FileSystem`` that simulates power cuts and disk faults, for ``storage="memory"`` and for tests.

``MemoryFileSystem`` simulates the worst behaviour that the guarantees in ``file_system`` allow a real disk to have. A
power cut loses or tears unsynced data sector by sector, and undoes unsynced directory changes. A failed sync loses its
data, although the file still reads as if the data were there.
"""

from __future__ import annotations

import errno
import os
import posixpath
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from random import Random

from tauraft.records import dataclass
from tauraft.storage.file_system import SECTOR_BYTES, File


class PowerLost(Exception):
    """The simulated machine has lost power.

    The operation that the power cut interrupts raises this error. So does every later operation, until ``reboot`` is
    called.
    """


@dataclass(frozen=True, slots=True, order=True)
class Sector:
    """One disk sector of a file: the ``SECTOR_BYTES`` bytes that start at offset ``number * SECTOR_BYTES``."""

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
        """Mark the sectors that overlap ``[start, end)`` as written but not synced."""
        start -= start % SECTOR_BYTES
        end += -end % SECTOR_BYTES
        if self.dirty and self.dirty[-1][0] <= start <= self.dirty[-1][1]:
            start, end = self.dirty[-1][0], max(end, self.dirty[-1][1])
            self.dirty.pop()
        self.dirty.append((start, end))

    def write_back(self, start: int, end: int) -> None:
        """Make the current content of the byte range ``[start, end)`` durable."""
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
    """An in-memory file system that behaves like a real disk in a crash, for the simulator and for tests.

    Power is lost at ``reboot``, or during an operation chosen with ``lose_power_after``. There are three ways to decide
    which unsynced writes survive:

    - ``reboot()`` loses all of them.
    - ``reboot(random)`` either cuts them off at a random byte, or loses, keeps or half-writes each sector at random.
    - ``unsynced_sectors()`` lists the sectors at risk, ``write_back(sector)`` saves one of them, and ``reboot()`` loses
      the rest. ``write_back_names`` does the same for directory changes. A test can use this to try every possible
      outcome of a power cut, each on a ``copy()`` of the disk::

          for kept in subsets(files.unsynced_sectors()):
              disk = files.copy()
              for sector in kept:
                  disk.write_back(sector)
              disk.reboot()

    All three ways of choosing the surviving writes also work after ``lose_power_after`` has cut the power.
    ``fail_syncs``, ``slow_syncs``, ``fill_up_after``, ``set_capacity`` and ``flip`` simulate other faults.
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
        self._wait_for_sync: Callable[[], object] | None = None

    # -- faults

    @property
    def operations(self) -> int:
        """Return the number of modifying operations (write, sync, create, rename and so on) performed so far."""
        return self._operations

    def lose_power_after(self, operations: int) -> None:
        """Let ``operations`` more modifying operations succeed, and simulate a power cut during the next one."""
        self._power_until = self._operations + operations

    def lose_power_in_sync_of(self, size_bytes: int) -> None:
        """Simulate a power cut during the next sync that has at least ``size_bytes`` to write."""
        self._fatal_sync_bytes = size_bytes

    def unsynced_sectors(self) -> Sequence[Sector]:
        """Return the sectors written since their file was last synced, which a power cut may lose.

        The result is sorted by path and sector number.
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
        """Make one sector durable without a sync, as a real disk may.

        If ``size`` is less than a sector, only the first ``size`` bytes of the sector become durable.
        """
        start = sector.number * SECTOR_BYTES
        self._look_up(sector.path).write_back(start, start + size)

    def write_back_names(self, directory: str) -> None:
        """Simulate the operating system writing a directory's entries to disk, although nobody called ``fsync``."""
        inode = self._look_up(directory)
        inode.durable_children = dict(inode.children)
        inode.unsynced_children.clear()

    def copy(self) -> MemoryFileSystem:
        """Return an independent copy of this file system, including its unsynced data. The copy has no open files."""
        copy = deepcopy(self)
        copy.restart_process()
        return copy

    def reboot(self, random: Random | None = None) -> None:
        """Simulate a power cut and a restart.

        All unsynced data is lost. If ``random`` is passed, a random part of that data survives instead.
        """
        self._boot += 1
        self._is_off = False
        self._power_until = self._fatal_sync_bytes = None
        self._used = 0
        seen: set[int] = set()
        self._settle(self._root, random, seen)

    def restart_process(self) -> None:
        """Simulate a process crash: all written data remains, synced or not, and open files are closed."""
        self._boot += 1
        self._is_off = False
        self._power_until = self._fatal_sync_bytes = None

    def fail_syncs(self, count: int | None = 1, *, prefix: str = "") -> None:
        """Make the next ``count`` syncs of paths under ``prefix`` raise EIO and lose their data.

        If ``count`` is None, all such syncs fail.
        """
        self._failing_syncs = -1 if count is None else count
        self._failing_prefix = prefix

    def slow_syncs(self, wait: Callable[[], object] | None) -> None:
        """Call ``wait`` during each sync, so that it can let simulated time pass. None makes syncs instant again."""
        self._wait_for_sync = wait

    def fill_up_after(self, operations: int, written: int = 0) -> None:
        """Simulate a full disk after ``operations`` more modifying operations, until ``make_room`` is called.

        Every modifying operation except a sync then fails with ENOSPC. This includes overwriting and deleting, which
        also need space on a copy-on-write file system. The first failing write leaves ``written`` bytes in the file.
        """
        self._full_from = self._operations + operations
        self._written_when_full = written

    def make_room(self) -> None:
        self._full_from = None

    def set_capacity(self, capacity_bytes: int) -> None:
        """Set the size of the disk. An operation that would make the files' total size exceed it fails with ENOSPC."""
        self._capacity = capacity_bytes

    @property
    def used_bytes(self) -> int:
        return self._used

    def flip(self, path: str, offset: int, mask: int = 1) -> None:
        """Simulate silent corruption by flipping the bits in ``mask`` of one byte, both in the cache and on disk."""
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
            raise OSError(errno.EXDEV, "cannot rename across directories", source)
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
            self._inject_sync_faults(path)
            inode.durable_children = dict(inode.children)
            inode.unsynced_children.clear()

    # -- methods for open files

    def write_inode(self, inode: _MemoryInode, offset: int, data: bytes, path: str) -> None:
        with self._changing(path, takes_space=False):
            # As on a real disk, the part that still fits is written.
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
                self._inject_sync_faults(path)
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

    # -- helpers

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

    def _inject_sync_faults(self, path: str) -> None:
        if self._wait_for_sync is not None:
            self._wait_for_sync()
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
            # A file system's journal keeps directory changes in order, so some prefix of them survives.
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
