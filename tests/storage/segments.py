"""Small segment logs on an in-memory disk that records how its files are used."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

from tauraft.storage.file_system import File
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing.log_store_suite import make_entries


class LogDisk(MemoryFileSystem):
    def __init__(self) -> None:
        super().__init__()
        self.open_paths: list[str] = []
        self.written_bytes = 0
        self.directory_error: OSError | None = None
        self.make_directory("/log")
        self.sync_directory("/")

    def open(self, path: str, **how: bool) -> File:
        file = super().open(path, **how)
        self.open_paths.append(path)

        def write(offset: int, data: bytes) -> None:
            self.written_bytes += len(data)
            file.write(offset, data)

        def close() -> None:
            self.open_paths.remove(path)
            file.close()

        others = {name: getattr(file, name) for name in ("read", "size", "truncate", "sync_data")}
        return cast(File, SimpleNamespace(write=write, close=close, **others))

    def sync_directory(self, path: str) -> None:
        if self.directory_error is not None:
            raise self.directory_error
        super().sync_directory(path)

    def open_log(self, segment_bytes: int = 2048, cache_bytes: int = 0) -> SegmentLog:
        log = SegmentLog(
            "/log", files=self, segment_bytes=segment_bytes, first_segment_bytes=segment_bytes, cache_bytes=cache_bytes
        )
        self.recovered = log.open()
        return log

    def segments(self) -> list[int]:
        return [int(name.removesuffix(".segment")) for name in self.list_directory("/log") if name.endswith(".segment")]


def path_of(number: int) -> str:
    return f"/log/{number:010d}.segment"


def add(log: SegmentLog, count: int = 1, size: int = 1200) -> None:
    """Append entries one at a time. By default, each takes a segment and fills more than half of it."""
    for _ in range(count):
        log.append(make_entries(log.last_index + 1, log.last_index + 1, size=size))


def filled(count: int, size: int = 1200) -> tuple[LogDisk, SegmentLog]:
    disk = LogDisk()
    log = disk.open_log()
    add(log, count, size)
    return disk, log
