"""Stores snapshots on disk. Each snapshot is a directory that appears atomically and has a manifest of checksums.

A snapshot's directory is named ``<index>-<term>-<id prefix>``. Its ``manifest`` file holds the format number and the
snapshot's index, term and membership. The manifest also lists the name, size and SHA-256 of each data file, and has
``extra`` bytes for the caller (revision, clocks, digests and so on). The snapshot's id is the SHA-256 of the manifest,
so the id is enough to verify every byte. This module does not interpret the data files.

A snapshot's directory also has a ``seal`` file, which holds an HMAC of the manifest under this node's secret. A node
reads only snapshots that it has sealed itself. Checksums alone are not enough, because the ``snapshot_dir`` option may
put snapshots where other users can write. Such a user could change a row and recompute all checksums.

A snapshot is written to a ``tmp-*`` directory. The files, the manifest and the directory are synced, the directory is
renamed, and its parent is synced (SAFETY 24). A crash leaves either a complete snapshot or a ``tmp-*`` directory, which
``open`` removes.

A peer sends the manifest first, and then chunks of the concatenated files, in any order and possibly repeated
(``SnapshotReceiver``). The file names in a peer's manifest are validated before use.

A snapshot that fails verification is skipped with a warning. It is not removed, so that someone can examine it.

All methods are synchronous. Use a store, writer, reader or receiver from one thread at a time.
"""

from __future__ import annotations

import hashlib
import hmac
import posixpath
import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from tauraft.core import Index, SnapshotMeta
from tauraft.limits import MAX_MANIFEST_BYTES
from tauraft.records import dataclass
from tauraft.storage.file_system import File, FileSystem, RealFileSystem, read_whole, remove_tree
from tauraft.storage.log_store import StorageError, final_failures
from tauraft.storage.state_codec import membership_from_plain, membership_to_plain, pack, unpack
from tauraft.util.host_faults import is_transient
from tauraft.util.logs import get_logger

FORMAT = 1
MAX_FILES = 10_000

_MANIFEST = "manifest"
_SEAL = "seal"
_OURS = (_MANIFEST, _SEAL)
_TEMPORARY = "tmp-"
_DIRECTORY_NAME = re.compile(r"\d{20}-\d{20}-[0-9a-f]{32}")
_FILE_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,99}")
_READ_BYTES = 1 << 20

_log = get_logger("tauraft.storage")


class SnapshotCorrupt(StorageError):
    """A snapshot's manifest or data is damaged. Nothing was changed, and the caller should use another snapshot."""


class SnapshotNotFound(StorageError):
    """The store has no valid snapshot with the requested id."""


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    name: str
    size_bytes: int
    sha256: bytes


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of a snapshot: its position in the log, and the size and checksum of each file.

    ``encoded`` is the serialized manifest, and its SHA-256 is the snapshot's id (``meta.id``).
    """

    meta: SnapshotMeta
    files: tuple[SnapshotFile, ...]
    extra: bytes
    encoded: bytes

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files)

    @property
    def directory_name(self) -> str:
        return f"{self.meta.index:020d}-{self.meta.term:020d}-{self.meta.id[:16].hex()}"


def encode_manifest(meta: SnapshotMeta, files: Sequence[SnapshotFile], extra: bytes) -> Manifest:
    plain = [[file.name, file.size_bytes, file.sha256] for file in files]
    encoded = pack([FORMAT, meta.index, meta.term, membership_to_plain(meta.membership), plain, extra])
    return Manifest(replace(meta, id=hashlib.sha256(encoded).digest()), tuple(files), extra, encoded)


def decode_manifest(encoded: bytes) -> Manifest:
    """Decode and validate a snapshot manifest.

    Raise ``SnapshotCorrupt`` if it is malformed or has a file name that could escape the snapshot's directory.
    """
    if len(encoded) > MAX_MANIFEST_BYTES:
        raise SnapshotCorrupt(
            f"the snapshot's manifest has {len(encoded)} bytes, which is over the limit of {MAX_MANIFEST_BYTES}"
        )
    try:
        number, index, term, membership, plain, extra = unpack(encoded)
        if number != FORMAT:
            raise SnapshotCorrupt(
                f"the snapshot has format {number}, but this version of tauraft reads format {FORMAT}"
            )
        meta = SnapshotMeta(index, term, membership_from_plain(membership), hashlib.sha256(encoded).digest())
        files = tuple(SnapshotFile(name, size, digest) for name, size, digest in plain)
    except (TypeError, ValueError) as error:
        raise SnapshotCorrupt(f"the snapshot's manifest cannot be read: {error}") from error
    names = [file.name for file in files]
    is_sound = (
        isinstance(index, int)
        and isinstance(term, int)
        and isinstance(extra, bytes)
        and min(index, term) >= 0
        and len(set(names)) == len(names) <= MAX_FILES
        and all(isinstance(name, str) and _FILE_NAME.fullmatch(name) and name not in _OURS for name in names)
        and all(isinstance(file.size_bytes, int) and file.size_bytes >= 0 for file in files)
        and all(isinstance(file.sha256, bytes) and len(file.sha256) == 32 for file in files)
    )
    if not is_sound:
        raise SnapshotCorrupt("the snapshot's manifest has an invalid index, term, file name, file size or checksum")
    return Manifest(meta, files, extra, encoded)


class SnapshotStore:
    """The snapshots of one replica, stored in ``directory``, which must exist.

    ``secret`` authenticates this node's snapshots and must be the same at every start. Any method may raise
    ``StorageFull`` if the process has run out of file descriptors.
    """

    def __init__(self, directory: str, *, files: FileSystem | None = None, secret: bytes = b"") -> None:
        self._directory = directory
        self._secret = secret
        self._files: FileSystem = RealFileSystem() if files is None else files
        self._temporaries = 0

    def open(self) -> None:
        """Remove any half-written snapshots left by an earlier process. Call this before any other method."""
        with final_failures(self._directory):
            # The earlier process may have renamed a snapshot without syncing the directory. The log may be reset at
            # that snapshot, so the snapshot must survive a power cut.
            self._files.sync_directory(self._directory)
        for name in self._files.list_directory(self._directory):
            if name.startswith(_TEMPORARY):
                remove_tree(self._files, posixpath.join(self._directory, name))

    def begin(self, meta: SnapshotMeta) -> SnapshotWriter:
        """Start writing a snapshot at the log position ``meta``. The writer's ``commit`` computes the snapshot's id.

        Like every write to the store, this raises ``StorageFull`` if the disk is full.
        """
        return SnapshotWriter(self._files, self._directory, self._new_temporary(), self._secret, meta)

    def receive(self, encoded_manifest: bytes) -> SnapshotReceiver:
        """Start receiving a snapshot from a peer. Raise ``SnapshotCorrupt`` if the manifest is invalid.

        The caller must check that the manifest's id is the one that the peer announced.
        """
        manifest = decode_manifest(encoded_manifest)
        return SnapshotReceiver(self._files, self._directory, self._new_temporary(), self._secret, manifest)

    def list(self) -> Sequence[Manifest]:
        """Return the valid manifests of all snapshots, newest first, without reading their data files.

        A snapshot with an invalid manifest is skipped with a warning.
        """
        try:
            names = self._files.list_directory(self._directory)
        except OSError as error:
            self._refuse_to_skip(error)
            raise
        manifests = []
        for name in reversed(names):
            if not _DIRECTORY_NAME.fullmatch(name):
                continue
            try:
                manifests.append(self._read_manifest(name))
            except (SnapshotCorrupt, OSError) as error:
                self._refuse_to_skip(error)
                _log.warning("skipping snapshot %s in %s, leaving it there: %s", name, self._directory, error)
        return manifests

    def newest(self, at_least: Index = 0) -> SnapshotReader | None:
        """Open the newest intact snapshot whose index is at least ``at_least``, or return None if there is none.

        This reads each candidate completely to verify it.
        """
        for manifest in self.list():
            if manifest.meta.index < at_least:
                return None
            reader = self._reader(manifest)
            if reader is None:
                continue
            try:
                reader.verify()
            except (SnapshotCorrupt, OSError) as error:
                if is_transient(error):
                    reader.close()
                self._refuse_to_skip(error)
                _log.warning(
                    "skipping snapshot %s in %s, leaving it there: %s", manifest.directory_name, self._directory, error
                )
                reader.close()
                continue
            return reader
        return None

    def find(self, identifier: bytes) -> SnapshotReader:
        """Open the snapshot with this id, without verifying its files.

        Raise ``SnapshotNotFound`` if it does not exist.
        """
        for manifest in self.list():
            if manifest.meta.id == identifier and (reader := self._reader(manifest)) is not None:
                return reader
        raise SnapshotNotFound(f"there is no snapshot {identifier.hex()} in {self._directory}")

    def reap(self, keep: int = 3) -> Sequence[Manifest]:
        """Remove all but the newest ``keep`` snapshots, and return the manifests of those removed.

        Snapshots with an invalid manifest are left alone. Readers that are already open keep working.
        """
        removed = self.list()[keep:]
        for manifest in removed:
            # Rename first, so that a half-removed snapshot does not look like a damaged one.
            temporary = self._new_temporary()
            with final_failures(self._directory):
                self._files.rename(posixpath.join(self._directory, manifest.directory_name), temporary)
                self._files.sync_directory(self._directory)
                remove_tree(self._files, temporary)
        return removed

    def _refuse_to_skip(self, error: Exception) -> None:
        """Raise ``StorageFull`` if reading a snapshot failed only because of a temporary shortage of resources.

        The snapshot may well be intact, so the caller must not fall back to an older one.
        """
        if is_transient(error):
            with final_failures(self._directory):
                raise error

    def _new_temporary(self) -> str:
        self._temporaries += 1
        return posixpath.join(self._directory, f"{_TEMPORARY}{self._temporaries}")

    def _read_manifest(self, name: str) -> Manifest:
        manifest = decode_manifest(read_whole(self._files, posixpath.join(self._directory, name, _MANIFEST)))
        if manifest.directory_name != name:
            raise SnapshotCorrupt("the snapshot's manifest does not match the name of its directory")
        seal = read_whole(self._files, posixpath.join(self._directory, name, _SEAL))
        if not hmac.compare_digest(seal, _seal_of(manifest, self._secret)):
            raise SnapshotCorrupt("the snapshot was not written by this node, or has been changed since")
        return manifest

    def _reader(self, manifest: Manifest) -> SnapshotReader | None:
        try:
            return SnapshotReader(self._files, posixpath.join(self._directory, manifest.directory_name), manifest)
        except OSError as error:
            self._refuse_to_skip(error)
            _log.warning("skipping snapshot %s in %s: %s", manifest.directory_name, self._directory, error)
            return None


class _Unfinished:
    """The temporary directory of a snapshot that is still being written or received."""

    def __init__(self, files: FileSystem, parent: str, temporary: str, secret: bytes) -> None:
        self._files = files
        self._parent = parent
        self._temporary = temporary
        self._secret = secret
        self._is_closed = False
        with final_failures(parent):
            files.make_directory(temporary)

    def cancel(self) -> None:
        """Remove the temporary directory. Do nothing if the snapshot is already committed or cancelled."""
        if not self._is_closed:
            self._is_closed = True
            self._close_files()
            with suppress(OSError):  # the next ``open`` removes it
                remove_tree(self._files, self._temporary)

    def _close_files(self) -> None:
        raise NotImplementedError

    def _check_open(self) -> None:
        if self._is_closed:
            raise ValueError("cannot write to a snapshot that is already committed or cancelled")

    def _publish(self, manifest: Manifest) -> None:
        """Write the manifest and rename the directory to its final name. The data files must already be synced."""
        with final_failures(self._parent):
            seal = _seal_of(manifest, self._secret)
            for name, data in ((_SEAL, seal), (_MANIFEST, manifest.encoded)):
                file = self._files.open(posixpath.join(self._temporary, name), create=True, exclusive=True)
                file.write(0, data)
                file.sync_data()
                file.close()
            self._files.sync_directory(self._temporary)
            target = posixpath.join(self._parent, manifest.directory_name)
            if self._files.exists(target) and _is_sound(self._files, target, manifest, seal):
                # The log may depend on the existing snapshot, so never replace it, not even with an identical one.
                remove_tree(self._files, self._temporary)
            elif self._files.exists(target):
                damaged = f"{self._temporary}-damaged"
                self._files.rename(target, damaged)
                self._files.rename(self._temporary, target)
                remove_tree(self._files, damaged)
            else:
                self._files.rename(self._temporary, target)
            self._files.sync_directory(self._parent)
        self._is_closed = True


class SnapshotWriter(_Unfinished):
    """Writes a new snapshot.

    For each file, call ``add_file`` and then ``write`` any number of times. Finish with ``commit`` or ``cancel``.
    """

    def __init__(self, files: FileSystem, parent: str, temporary: str, secret: bytes, meta: SnapshotMeta) -> None:
        super().__init__(files, parent, temporary, secret)
        self._meta = meta
        self._names: list[str] = []
        self._done: list[SnapshotFile] = []
        self._file: File | None = None
        self._hash = hashlib.sha256()
        self._size = 0

    def add_file(self, name: str) -> None:
        """Start the snapshot's next file, to which ``write`` then appends."""
        self._check_open()
        self._finish_file()
        if not _FILE_NAME.fullmatch(name) or name in _OURS or name in self._names:
            raise ValueError(
                f"invalid snapshot file name {name!r}: it must match {_FILE_NAME.pattern}, be unique, and not be one "
                f"of {_OURS}"
            )
        self._names.append(name)
        with final_failures(self._parent):
            self._file = self._files.open(posixpath.join(self._temporary, name), create=True, exclusive=True)
        self._hash = hashlib.sha256()
        self._size = 0

    def write(self, data: bytes) -> None:
        """Append ``data`` to the file most recently started with ``add_file``."""
        self._check_open()
        if self._file is None:
            raise ValueError("call add_file() before write()")
        with final_failures(self._parent):
            self._file.write(self._size, data)
        self._hash.update(data)
        self._size += len(data)

    def commit(self, extra: bytes = b"") -> Manifest:
        """Make the snapshot durable and visible, and return its manifest, whose ``meta.id`` is the snapshot's id."""
        self._check_open()
        self._finish_file()
        manifest = encode_manifest(self._meta, self._done, extra)
        self._publish(manifest)
        return manifest

    def _finish_file(self) -> None:
        if self._file is not None:
            with final_failures(self._parent):
                self._file.sync_data()
            self._close_files()
            self._done.append(SnapshotFile(self._names[-1], self._size, self._hash.digest()))

    def _close_files(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


class SnapshotReceiver(_Unfinished):
    """Receives a snapshot from a peer in chunks. Offsets refer to the concatenation of all files in manifest order."""

    def __init__(self, files: FileSystem, parent: str, temporary: str, secret: bytes, manifest: Manifest) -> None:
        super().__init__(files, parent, temporary, secret)
        self.manifest = manifest
        self._open: list[File] = []
        self._received: list[tuple[int, int]] = []  # sorted ranges, neither overlapping nor adjacent
        with final_failures(parent):
            for file in manifest.files:
                self._open.append(files.open(posixpath.join(temporary, file.name), create=True, exclusive=True))

    def write(self, offset: int, data: bytes) -> None:
        """Write one chunk of the snapshot.

        Duplicates are harmless, but a chunk beyond the end raises ``ValueError``.
        """
        self._check_open()
        if offset < 0 or offset + len(data) > self.manifest.size_bytes:
            raise ValueError(
                f"a chunk of {len(data)} bytes at offset {offset} lies outside the snapshot, which has "
                f"{self.manifest.size_bytes} bytes"
            )
        with final_failures(self._parent):
            for number, start, piece_start, piece_end in _pieces(self.manifest.files, offset, len(data)):
                self._open[number].write(start, data[piece_start:piece_end])
        self._received = _merged(self._received, offset, offset + len(data))

    def missing(self) -> Sequence[tuple[int, int]]:
        """Return the byte ranges ``[start, end)`` not yet received, in order. Call ``commit`` once there are none."""
        missing = []
        reached = 0
        for start, end in self._received:
            if start > reached:
                missing.append((reached, start))
            reached = end
        if reached < self.manifest.size_bytes:
            missing.append((reached, self.manifest.size_bytes))
        return missing

    def commit(self) -> Manifest:
        """Verify every received file, and make the snapshot durable and visible.

        Raise ``SnapshotCorrupt`` if a file does not match the manifest. The caller must then ``cancel`` and start
        again.
        """
        self._check_open()
        if self.missing():
            raise ValueError(
                "cannot commit the snapshot: it is not complete, because some chunks have not been received"
            )
        with final_failures(self._parent):
            for file, expected in zip(self._open, self.manifest.files, strict=True):
                if _sha256_of(file, expected.size_bytes) != expected.sha256:
                    raise SnapshotCorrupt(
                        f"the received snapshot file {expected.name} does not match the checksum in the manifest"
                    )
                file.sync_data()
        self._close_files()
        self._publish(self.manifest)
        return self.manifest

    def _close_files(self) -> None:
        for file in self._open:
            file.close()
        self._open.clear()


class SnapshotReader:
    """Reads a snapshot. It keeps the files open, so reading still works if the snapshot is removed in the meantime."""

    def __init__(self, files: FileSystem, directory: str, manifest: Manifest) -> None:
        self.manifest = manifest
        self._directory = directory
        self._open: list[File] = []
        try:
            for file in manifest.files:
                self._open.append(files.open(posixpath.join(directory, file.name), writable=False))
        except OSError:
            self.close()
            raise

    @property
    def meta(self) -> SnapshotMeta:
        return self.manifest.meta

    def verify(self) -> None:
        """Read every file and compare it with its checksum. Raise ``SnapshotCorrupt`` on a mismatch."""
        for file, expected in zip(self._open, self.manifest.files, strict=True):
            if file.size() != expected.size_bytes or _sha256_of(file, expected.size_bytes) != expected.sha256:
                raise SnapshotCorrupt(
                    f"the snapshot file {posixpath.join(self._directory, expected.name)} is damaged: its size or "
                    "checksum does not match the manifest"
                )

    def read(self, offset: int, size: int) -> bytes:
        """Return ``size`` bytes at ``offset`` of the snapshot's concatenated files, or fewer at the end."""
        size = max(0, min(size, self.manifest.size_bytes - offset))
        pieces = _pieces(self.manifest.files, offset, size)
        return b"".join([self._open[number].read(start, end - begin) for number, start, begin, end in pieces])

    def close(self) -> None:
        for file in self._open:
            file.close()
        self._open.clear()


def _seal_of(manifest: Manifest, secret: bytes) -> bytes:
    return hmac.digest(secret, manifest.encoded, "sha256")


def _is_sound(files: FileSystem, directory: str, manifest: Manifest, seal: bytes) -> bool:
    try:
        reader = SnapshotReader(files, directory, manifest)
    except OSError as error:
        if is_transient(error):
            raise
        return False
    try:
        reader.verify()
        found = [read_whole(files, posixpath.join(directory, name)) for name in (_MANIFEST, _SEAL)]
        return found == [manifest.encoded, seal]
    except (SnapshotCorrupt, OSError) as error:
        if is_transient(error):
            raise
        return False
    finally:
        reader.close()


def _sha256_of(file: File, size: int) -> bytes:
    digest = hashlib.sha256()
    for offset in range(0, size, _READ_BYTES):
        digest.update(file.read(offset, min(_READ_BYTES, size - offset)))
    return digest.digest()


def _pieces(files: Sequence[SnapshotFile], offset: int, size: int) -> Iterator[tuple[int, int, int, int]]:
    """Split a byte range of the concatenated ``files`` into one piece per file.

    Yield (file number, offset in that file, start within the range, end within the range) for each piece.
    """
    file_start = 0
    for number, file in enumerate(files):
        start, end = max(offset, file_start), min(offset + size, file_start + file.size_bytes)
        if start < end:
            yield number, start - file_start, start - offset, end - offset
        file_start += file.size_bytes


def _merged(ranges: list[tuple[int, int]], start: int, end: int) -> list[tuple[int, int]]:
    """Return the sorted ``ranges`` with ``[start, end)`` added, merging overlapping and adjacent ranges."""
    if start == end:
        return ranges
    at = bisect_right(ranges, (start, end))
    before, after = ranges[:at], ranges[at:]
    if before and before[-1][1] >= start:
        start, end = before[-1][0], max(end, before[-1][1])
        before.pop()
    while after and after[0][0] <= end:
        end = max(end, after.pop(0)[1])
    return [*before, (start, end), *after]
