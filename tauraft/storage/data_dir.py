"""A node's data directory: one directory = one identity = one node, on one machine, held by one process (SAFETY 7).

::

    <data dir>/  0700     format      "tauraft 1": this directory is ours
                          identity    the caller's bytes, with the id of the machine they were made on; 0600
                          machine     where it was last used (``storage.machine``)
                          lock        flock: the holder runs the node; its pid is written inside
                          socket      where the other processes of the host reach the holder
                          <encoded namespace>/{log,snapshots,projection}, and the node's ``member`` record

``DataDirectory.prepare`` makes or checks a directory; every process of the host may do that. ``try_lock`` then decides which process runs
the node. A directory that is not ours, is of another format or machine, or in which another user may have put files, is refused with
``DataDirectoryError``, and nothing in it is touched. The lock ends with its process, however that ends. In a forked child the descriptor is
closed, so that the child does not keep others from taking over when the parent has ended.

This module is about the operating system (locks, modes, links) and therefore does not go through ``FileSystem``.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import re
import stat
import sys
import weakref
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

import msgpack

from tauraft import forks
from tauraft.errors import DataDirectoryError
from tauraft.records import dataclass
from tauraft.storage import first_release, machine
from tauraft.storage.file_system import RealFileSystem, is_transient, read_whole, write_atomically, write_checked
from tauraft.storage.processes import is_stopped, locks
from tauraft.storage.volume import take_back
from tauraft.typed import clean

FORMAT = 1

_MARKER = f"tauraft {FORMAT}\n".encode()
_PLAIN = frozenset("abcdefghijklmnopqrstuvwxyz0123456789")
HALTED_FILE = "halted"  # in a namespace's folder; says why the replica on this disk never runs again
ARCHIVE_FILE = "archive.tar"  # in ``<namespace's folder>.old-N``: the backup of a cluster that was dissolved
_MAX_NAME = 100
_OF_THE_DISK = "lost+found"  # is there if the data directory is the root of a file system; only root can make one
_MACHINE_ID_FILES = ("/etc/machine-id", "/var/lib/dbus/machine-id")
_ID_OF_THIS_BOOT = "/run/machine-id"  # systemd mounts it over the other one where /etc cannot be written
_files = RealFileSystem()


def encode_namespace(namespace: str) -> str:
    """The directory name of a namespace. No two namespaces have the same one, even on file systems that ignore case.

    >>> encode_namespace("/raft/Cron_1")
    'raft-_43ron_5f1'
    """
    if not namespace.startswith("/raft/"):
        raise ValueError(f"{namespace!r} is not a namespace: it must start with /raft/")
    name = "".join(
        character if character in _PLAIN else "-" if character == "/" else _escaped(character)
        for character in namespace[1:]
    )
    if len(name) <= _MAX_NAME:
        return name
    # No short name has a "=".
    return f"{name[:32]}={hashlib.sha256(namespace.encode()).hexdigest()}"


def _escaped(character: str) -> str:
    return "".join(f"_{byte:02x}" for byte in character.encode())


def state_directory(environment: Mapping[str, str] = os.environ) -> str:
    """The directory that has all default data directories and the files of the host-local discovery.

    Raises ``DataDirectoryError`` for a user without a home, if the environment names no other place.
    """
    chosen = clean(environment.get("TAURAFT_STATE_DIR", ""))
    if chosen:
        return os.path.abspath(chosen)
    try:
        import platformdirs

        found = platformdirs.user_state_dir()
    except (KeyError, RuntimeError):  # no HOME, and no entry in passwd
        found = ""
    if not os.path.isabs(found):
        raise DataDirectoryError(
            f"user {os.geteuid()} has no home directory; nothing was started: set TAURAFT_STATE_DIR"
        )
    return os.path.join(found, "tauraft")


def default_data_directory(namespace: str, environment: Mapping[str, str] = os.environ) -> str:
    """The data directory of ``Cluster(namespace)`` if none is given. The directories above it are made, with mode 0700."""
    return os.path.join(make_state_directory("give data_dir=", environment), encode_namespace(namespace))


def newest_archive(data_dir: str, namespace: str) -> str | None:
    """The backup of the dissolved cluster that this node has left last; None if there is none."""
    folder = re.compile(re.escape(encode_namespace(namespace)) + r"\.old-(\d+)")
    names = os.listdir(data_dir) if os.path.isdir(data_dir) else []
    found = [
        (int(match[1]), path)
        for match in map(folder.fullmatch, names)
        if match and os.path.isfile(path := os.path.join(data_dir, match[0], ARCHIVE_FILE))
    ]
    return max(found)[1] if found else None


def make_state_directory(instead: str, environment: Mapping[str, str] = os.environ) -> str:
    """Make ``state_directory`` if necessary, and check that only this user can write to it.

    ``instead``: for the error, what the caller could do to not need it. Raises ``DataDirectoryError``. (The users that
    services run as often have no home, and so no such directory.)
    """
    try:
        root = state_directory(environment)
    except DataDirectoryError as error:
        raise DataDirectoryError(f"{error}, or {instead}") from None
    try:
        _make_with_parents(root)
        take_back(root)
        check_private(root, os.stat(root))
    except OSError as error:
        raise _refused(root, f"cannot be made ({error.strerror}); set TAURAFT_STATE_DIR, or {instead}") from error
    return root


def _make_with_parents(path: str) -> None:
    """All with mode 0700, whatever the umask is."""
    if not os.path.isdir(path):
        _make_with_parents(os.path.dirname(path))
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            if not os.path.isdir(path):  # else another process was faster
                raise


def check_private(path: str, status: os.stat_result) -> None:
    """Raises ``DataDirectoryError`` if another user owns ``path``, or everybody may write to it: then others may have
    put something there.
    """
    if status.st_uid != os.geteuid():
        can_be_inside = stat.S_ISDIR(status.st_mode) and os.access(path, os.W_OK | os.X_OK)
        raise _refused(
            path,
            f"belongs to user {status.st_uid}, not to {os.geteuid()}; run as that user, or "
            + (
                f"give a directory in it, which is made: {os.path.join(path, 'node')}"
                if can_be_inside
                else f"give it to this one with all that is in it (`chown -R {os.geteuid()} {path}`), or use another data_dir"
            ),
        )
    # The modes of links and sockets have no meaning.
    if status.st_mode & stat.S_IWOTH and (stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)):
        raise _refused(
            path,
            "can be written by every user of this host, who may have changed what is in it; look at that, then "
            f"`chmod o-w {path}`, or give another data_dir",
        )


def read_machine_id() -> str:
    """An id that differs between this machine and its clones; "" if the system has none, and nothing can be checked."""
    if sys.platform == "darwin":
        return _mac_host_uuid()
    with suppress(OSError):
        if os.path.samefile(_MACHINE_ID_FILES[0], _ID_OF_THIS_BOOT):
            return ""
    for path in _MACHINE_ID_FILES:
        with suppress(FileNotFoundError, PermissionError, UnicodeDecodeError), _refusals(path):
            machine_id = read_whole(_files, os.path.realpath(path)).decode("ascii").strip()
            if machine_id and machine_id != "uninitialized":
                return machine_id
    return ""


def _mac_host_uuid() -> str:
    import ctypes.util

    library = ctypes.CDLL(ctypes.util.find_library("c"))
    uuid = ctypes.create_string_buffer(16)
    no_waiting = (ctypes.c_long * 2)(0, 0)
    return uuid.raw.hex() if library.gethostuuid(uuid, no_waiting) == 0 else ""


@dataclass(frozen=True, slots=True)
class NamespacePaths:
    """The paths of one namespace in a data directory. ``snapshots_at``: where its snapshots are, if elsewhere."""

    path: str
    snapshots_at: str = ""

    @property
    def log(self) -> str:
        return os.path.join(self.path, "log")

    @property
    def snapshots(self) -> str:
        return self.snapshots_at or os.path.join(self.path, "snapshots")

    @property
    def history(self) -> str:
        return os.path.join(self.path, "projection")

    def make(self) -> None:
        """Make what is missing, durably."""
        parent = os.path.dirname(self.path)
        with _refusals(parent):
            _files.make_directory(self.path)
            for path in (self.log, self.snapshots, self.history):
                _files.make_directory(path)
            _files.sync_directory(self.path)
            _files.sync_directory(parent)

    def with_snapshots_in(self, directory: str, node: str) -> NamespacePaths:
        """The same paths, but with the snapshots in ``directory``, which nodes may share: each has a folder there,
        which is made durably.

        Raises ``DataDirectoryError``, also if another user has made that folder before, or may read it.
        """
        shared = os.path.abspath(directory)
        ours = os.path.join(shared, node)
        path = os.path.join(ours, os.path.basename(self.path))
        for name in (shared, ours, path):
            with _refusals(name):
                _files.make_directory(name)
                _files.sync_directory(os.path.dirname(name))
                status = os.lstat(name)
                if name != shared:
                    take_back(name)
                    status = os.lstat(name)
            if name != shared and (status.st_uid != os.geteuid() or stat.S_IMODE(status.st_mode) & 0o077):
                raise _refused(
                    name,
                    f"belongs to another user, or is open to others; close it (`chmod -R go= {name}`) if it is this node's, or give another "
                    "snapshot_dir",
                )
        return replace(self, snapshots_at=path)


class DataDirectory:
    """A checked data directory. Made by ``prepare``; ``close`` frees the lock."""

    def __init__(self, path: str, machine_id: str, device: int) -> None:
        self.path = path
        self.machine_id = machine_id
        self.device = device  # the device of the disk that it is on (SAFETY 8)
        self._bound_to: str | None = None  # the machine id of the identity; None: there is no identity yet
        self._lock: int | None = None
        self._holder = 0  # the process that has the lock
        _open_directories.add(self)

    @classmethod
    def prepare(cls, path: str | os.PathLike[str], machine_id: str | None = None) -> DataDirectory:
        """Make the directory if it is missing (its parent must exist), or check that it is ours.

        Raises ``DataDirectoryError``.

        ``machine_id``: as ``read_machine_id`` gives it, which is asked when it is None.
        """
        absolute = os.path.abspath(path)
        with _refusals(absolute):
            with suppress(FileExistsError):
                os.mkdir(absolute, 0o700)
            status = os.lstat(absolute)
        if not stat.S_ISDIR(status.st_mode):
            raise _refused(absolute, "is not a directory (links are not followed); give another data_dir")
        with _refusals(absolute):
            if status.st_uid == os.geteuid() and status.st_mode & stat.S_IWOTH and not os.listdir(absolute):
                os.chmod(absolute, 0o700)  # from here on, nobody else can put anything into it
                status = os.lstat(absolute)
            take_back(absolute)
            check_private(absolute, status)
            names = {name for name in os.listdir(absolute) if not name.startswith(".format.") and name != _OF_THE_DISK}
            for name in names:
                cls._check_entry(os.path.join(absolute, name))
        if "format" in names:
            cls._check_marker(absolute)
        elif names:
            raise _refused(
                absolute,
                f"is not empty and not a tauraft data directory (it has {sorted(names)[0]!r}); give an empty or new "
                f"one",
            )
        if not os.access(absolute, os.W_OK | os.X_OK):
            if os.statvfs(absolute).f_flag & os.ST_RDONLY:
                raise _refused(absolute, "is on a read-only file system; mount it writable, or give another data_dir")
            raise _refused(absolute, "is not writable; give its user write permission, or give another data_dir")
        directory = cls(absolute, read_machine_id() if machine_id is None else machine_id, status.st_dev)
        directory.read_identity()
        with _refusals(absolute):
            if status.st_mode & 0o077:
                os.chmod(absolute, 0o700)
            if "format" not in names:
                cls._write_marker(absolute)
        return directory

    @staticmethod
    def _check_entry(path: str) -> None:
        with suppress(FileNotFoundError):  # it was a temporary file of the process that runs the node
            check_private(path, os.lstat(path))

    @staticmethod
    def _check_marker(path: str) -> None:
        with _refusals(path):
            marker = read_whole(_files, os.path.join(path, "format"))
        if marker != _MARKER:
            raise _refused(
                path,
                f"has format {marker[:40]!r}, this version of tauraft knows {_MARKER!r}; use the version that wrote "
                f"it, or another data_dir",
            )

    @staticmethod
    def _write_marker(path: str) -> None:
        """Several processes may do this at once: each writes a file of its own, and the first one to link it wins."""
        temporary = os.path.join(path, f".format.{os.urandom(8).hex()}")  # two containers may both have a process 1
        write_atomically(_files, temporary, _MARKER)
        with suppress(FileExistsError):
            os.link(temporary, os.path.join(path, "format"))
        os.unlink(temporary)
        _files.sync_directory(path)

    # -- identity

    def read_identity(self) -> bytes | None:
        """The bytes given to ``write_identity``; None if there is no identity yet. Raises ``DataDirectoryError`` if it
        was made on another machine.
        """
        path = os.path.join(self.path, "identity")
        try:
            with _refusals(self.path):
                content = first_release.read_identity(_files, path)
            number, machine_id, identity = msgpack.unpackb(content)
            if number != FORMAT or not isinstance(machine_id, str) or not isinstance(identity, bytes):
                raise ValueError("wrong fields")
        except FileNotFoundError:
            return None
        except (TypeError, ValueError) as error:
            raise _refused(
                path,
                f"is damaged ({error}); put a copy of it back, or move the directory away: the node then joins as a "
                f"new member",
            ) from error
        self._bound_to = machine_id
        if self._has_new_machine_id() and machine.has_stayed(self.path, machine_id):
            return identity
        if machine_id and self.machine_id and machine_id != self.machine_id:
            raise _refused(
                self.path,
                f"was made on another machine (id {machine_id[:8]}..., this one is {self.machine_id[:8]}...): two "
                f"machines must never run one "
                "identity. If this is a copy (a cloned disk, a shared home), give another data_dir. If the disk was "
                f"moved here for good, `tauraft --data-dir {self.path} adopt` lets this machine go on with its data",
            )
        return identity

    def _has_new_machine_id(self) -> bool:
        return bool(self._bound_to and self.machine_id) and self._bound_to != self.machine_id

    def bind(self, identity: bytes) -> None:
        """The node runs with ``identity`` on this machine: keep that on disk. The lock must be held."""
        if self._bound_to is None or self._has_new_machine_id():
            self.write_identity(identity)
        machine.remember(self.path, self._bound_to or "")

    def write_identity(self, identity: bytes) -> None:
        """Durable and whole when it returns; the lock must be held."""
        if self._lock is None:
            raise ValueError("only the holder of the lock writes the identity")
        with _refusals(self.path):
            write_checked(
                _files, os.path.join(self.path, "identity"), msgpack.packb([FORMAT, self.machine_id, identity])
            )
        self._bound_to = self.machine_id

    # -- lock

    @property
    def is_locked(self) -> bool:
        """Does this object hold the lock?"""
        return self._lock is not None

    def try_lock(self) -> bool:
        """Take the directory unless another process (or object) holds it. Never waits."""
        if self._lock is not None:
            return True
        with _refusals(self.path):
            descriptor = os.open(
                os.path.join(self.path, "lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600
            )
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
                return False
            raise _refused(
                self.path, f"cannot be locked ({error.strerror}); it must lie on a local file system"
            ) from error
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, b"%d\n" % os.getpid(), 0)
        self._lock, self._holder = descriptor, os.getpid()
        return True

    def unavailable_reason(self) -> str:
        return why_holder_is_away(self.path)

    def close(self) -> None:
        """Free the lock. It may be called twice."""
        if self._lock is not None and self._holder == os.getpid():
            fcntl.flock(self._lock, fcntl.LOCK_UN)  # a child that was forked in C, and never used tauraft, has a copy
        self.forget_in_child()

    def forget_in_child(self) -> None:
        """After a fork: the lock is the parent's alone. (Closing a copy of the descriptor does not free it.)"""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    # -- places

    @property
    def socket_path(self) -> str:
        return os.path.join(self.path, "socket")

    def namespace(self, namespace: str) -> NamespacePaths:
        return NamespacePaths(os.path.join(self.path, encode_namespace(namespace)))


def why_holder_is_away(path: str) -> str:
    """If the process that holds ``path`` is stopped, a clause that says so. Empty if it is not, or if that cannot be known."""
    pid = _pid_in(path)
    if pid is None or not is_stopped(pid) or not locks(pid, os.path.join(path, "lock")):
        return ""
    return (
        f"process {pid}, which holds {path}, is stopped (SIGSTOP, or a debugger): let it go on, or end it and another "
        "process takes over"
    )


def why_halted(path: str, namespace: str) -> str:
    """In a clause, why no process can serve ``namespace`` from the data directory ``path``. Empty if one can, or if this user may not read
    it.
    """
    with suppress(OSError):
        why = read_whole(_files, os.path.join(path, encode_namespace(namespace), HALTED_FILE))
        return f"the replica there has halted for good: {why.decode(errors='replace')}"
    return ""


def _pid_in(path: str) -> int | None:
    with suppress(OSError, ValueError):
        return int(read_whole(_files, os.path.join(path, "lock")))
    return None


class _refusals:
    """Turns an ``OSError`` into a ``DataDirectoryError`` that says what to do. A missing file is not an error."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __enter__(self) -> None:
        """Nothing to set up."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, FileNotFoundError):
            if os.path.isdir(os.path.dirname(self._path)):
                return
            raise _refused(
                self._path, "cannot be made: the directory above it does not exist; make it, or give another data_dir"
            ) from error
        if isinstance(error, OSError) and is_transient(error):
            raise _refused(
                self._path, f"cannot be used now ({error.strerror}); raise `ulimit -n`, or free memory, and start again"
            ) from error
        if isinstance(error, OSError):
            raise _refused(
                self._path, f"cannot be used ({error.strerror}); give another data_dir, or set this one right"
            ) from error


def _refused(path: str, what: str) -> DataDirectoryError:
    return DataDirectoryError(f"{path} {what}. Nothing in it was touched.", path=path)


_open_directories: weakref.WeakSet[DataDirectory] = weakref.WeakSet()


def _forget_all_in_child() -> None:
    for directory in list(_open_directories):
        directory.forget_in_child()


forks.in_child(_forget_all_in_child)
