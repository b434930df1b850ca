"""The backup format: a tar archive that contains one snapshot and a description of it.

    about.json      a human-readable description: namespace, cluster, revision, time, plugins
    manifest        the snapshot's manifest, with the SHA-256 of each of the following files
    rows.parquet    the snapshot's data

``BackupSource`` streams the archive in chunks, without writing it to disk. ``BackupFile`` reads an archive, which may
be compressed, and copies its snapshot into a ``SnapshotStore``, which verifies every byte.
"""

from __future__ import annotations

import io
import json
import os
import tarfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from tauraft.core import SnapshotMeta
from tauraft.errors import InvalidArgument
from tauraft.limits import MAX_MANIFEST_BYTES
from tauraft.storage.memory_snapshot import MemorySnapshot
from tauraft.storage.snapshot_store import Manifest, SnapshotCorrupt, SnapshotReader, SnapshotStore, decode_manifest

FORMAT: Final = 1
_ABOUT, _MANIFEST = "about.json", "manifest"
_MAX_ABOUT_BYTES: Final = 1 << 20
_COPY_BYTES: Final = 1 << 20


class BackupSource:
    """Presents an open snapshot as a tar archive that can be read in chunks. ``close`` also closes the snapshot."""

    def __init__(self, reader: SnapshotReader | MemorySnapshot, about: Mapping[str, Any], taken_at_s: int) -> None:
        self.reader = reader
        self._parts: list[
            tuple[int, int, bytes | None, int]
        ] = []  # each part is (start, end, literal bytes or None, offset in the snapshot)
        self.size_bytes = 0
        page = json.dumps({"format": FORMAT, **about}, indent=2).encode() + b"\n"
        for name, content in ((_ABOUT, page), (_MANIFEST, reader.manifest.encoded)):
            self._add(_header(name, len(content), taken_at_s) + content + _padding(len(content)))
        place = 0
        for file in reader.manifest.files:
            self._add(_header(file.name, file.size_bytes, taken_at_s))
            self._parts.append((self.size_bytes, self.size_bytes + file.size_bytes, None, place))
            self.size_bytes += file.size_bytes
            place += file.size_bytes
            self._add(_padding(file.size_bytes))
        self._add(bytes(2 * tarfile.BLOCKSIZE))

    def _add(self, content: bytes) -> None:
        self._parts.append((self.size_bytes, self.size_bytes + len(content), content, 0))
        self.size_bytes += len(content)

    def read(self, offset: int, size: int) -> bytes:
        """Return ``size`` bytes of the tar archive, starting at ``offset``, or fewer at the end of the archive."""
        pieces = []
        for start, end, content, place in self._parts:
            low, high = max(start, offset), min(end, offset + size)
            if low < high:
                if content is None:
                    pieces.append(self.reader.read(place + low - start, high - low))
                else:
                    pieces.append(content[low - start : high - start])
        return b"".join(pieces)

    def close(self) -> None:
        self.reader.close()


def _header(name: str, size: int, taken_at_s: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size, info.mtime, info.mode = size, taken_at_s, 0o600
    return info.tobuf(tarfile.GNU_FORMAT)


def _padding(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)


def manifest_in_head(head: bytes) -> Manifest | None:
    """Return the manifest of an uncompressed backup that begins with ``head``, or None if it cannot be read."""
    with suppress(tarfile.TarError, SnapshotCorrupt), tarfile.open(fileobj=io.BytesIO(head), mode="r:") as tar:
        for info in tar:
            if info.name == _MANIFEST:
                return decode_manifest(head[info.offset_data : info.offset_data + info.size])
    return None


class BackupFile:
    """A backup archive stored at ``path``."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Read the backup's description into ``about``, without reading the snapshot.

        Raise ``InvalidArgument`` if the file is not a backup or has a newer format.
        """
        self.path = os.fspath(path)
        with self._opened() as tar:
            page = self._read(tar, _ABOUT, _MAX_ABOUT_BYTES)
        try:
            about = json.loads(page)
            form = about["format"]
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise self._refused(f"is not a tauraft backup: its {_ABOUT} is invalid") from error
        if form != FORMAT:
            raise self._refused(
                f"has backup format {form!r}, but this version reads format {FORMAT}; restore it with the tauraft "
                "version that wrote it"
            )
        self.about: dict[str, Any] = about

    def copy_into(self, store: SnapshotStore, on_progress: Callable[[int, int], object] | None = None) -> SnapshotMeta:
        """Copy the backup's snapshot into ``store``. The snapshot is verified and durable when this method returns.

        ``on_progress`` is called with the number of bytes copied so far, and the total number to copy. Raise
        ``InvalidArgument`` if the backup is damaged or incomplete, and ``StorageFull`` if there is no space.
        """
        with self._opened() as tar:
            self._read(tar, _ABOUT, _MAX_ABOUT_BYTES)
            try:
                manifest = decode_manifest(self._read(tar, _MANIFEST, MAX_MANIFEST_BYTES))
                receiver = store.receive(manifest.encoded)

                def write(offset: int, piece: bytes) -> None:
                    receiver.write(offset, piece)
                    if on_progress is not None:
                        on_progress(offset + len(piece), manifest.size_bytes)

                try:
                    place = 0
                    for file in manifest.files:
                        place = self._copy(tar, file.name, file.size_bytes, write, place)
                    return receiver.commit().meta
                finally:
                    receiver.cancel()
            except SnapshotCorrupt as error:
                raise self._refused(f"is damaged: {error}") from error

    def _copy(self, tar: tarfile.TarFile, name: str, size: int, write: Any, place: int) -> int:
        content = self._member(tar, name, size)
        left = size
        while left:
            piece = self._checked(partial(content.read, min(left, _COPY_BYTES)))
            if not piece:
                raise self._refused("is truncated, probably because it was not copied completely")
            write(place, piece)
            place, left = place + len(piece), left - len(piece)
        return place

    def _read(self, tar: tarfile.TarFile, name: str, at_most: int) -> bytes:
        content = self._member(tar, name)
        data: bytes = self._checked(lambda: content.read(at_most + 1))
        if len(data) > at_most:
            raise self._refused(f"is not a tauraft backup: its {name} is larger than {at_most} bytes")
        return data

    def _member(self, tar: tarfile.TarFile, name: str, size: int | None = None) -> Any:
        info = self._checked(tar.next)
        if info is None or info.name != name or not info.isreg() or (size is not None and info.size != size):
            raise self._refused(
                f"is not a complete tauraft backup: {name} is missing, out of order or has the wrong size"
            )
        return tar.extractfile(info)

    def _opened(self) -> tarfile.TarFile:
        try:
            with open(self.path, "rb") as file:
                # ``tarfile`` would take a file of zeros for a legacy LZMA stream, and decompress all of it.
                if file.read(1) == b"\0":
                    raise self._refused("is not a tauraft backup, or is damaged (it begins with a zero byte)")
            return self._checked(lambda: tarfile.open(self.path))  # type: ignore[no-any-return]
        except OSError as error:
            raise self._refused(f"cannot be read ({error.strerror})") from error

    def _checked(self, read: Any) -> Any:
        """Call ``read()`` and return its result, raising ``InvalidArgument`` if the archive is damaged.

        ``tarfile`` and the decompression modules raise many types of exception for a damaged archive.
        """
        try:
            return read()
        except OSError as error:
            if error.errno is not None:
                raise  # a disk error, not a damaged archive
            raise self._refused(f"is damaged ({error})") from error
        except Exception as error:
            why = str(error).partition(":\n")[0]  # the remaining lines list the decompression methods that were tried
            raise self._refused(f"is not a tauraft backup, or is damaged ({why})") from error

    def _refused(self, why: str) -> InvalidArgument:
        return InvalidArgument(f"{self.path} {why}; nothing was written", option="backup")
