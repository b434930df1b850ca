"""Puts each member's history on its simulated disk, and decides from those disks whether the horizon may move.

The files therefore suffer the power cuts, failed syncs and lack of space that the log suffers. DuckDB runs in this
process, and reads a mirror of the sealed files in a real directory.
"""

from __future__ import annotations

import os
import posixpath
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from tauraft.node.assembly import assemble
from tauraft.server.replica import opening
from tauraft.server.sql import process
from tauraft.server.sql.database import Database
from tauraft.server.sql.history import HistoryFiles, seal_lines
from tauraft.simulator import world as simulator
from tauraft.simulator.world import SimulatedNode, World
from tauraft.storage.file_system import File, read_whole, remove_tree
from tauraft.storage.memory_file_system import MemoryFileSystem
from tests.simulator.chaos.past.record import KV, NOTES, ORDERS, SUMS, Record

DIRECTORY: Final = "/node/history"
QUERIED: Final = ("kv", KV, ORDERS, NOTES, SUMS)
KEPT_SHARE: Final = 0.6  # retention must keep the newest files, as long as they take at most this share of the budget


class Span(NamedTuple):
    """The first and last revision that a file is known to cover."""

    first: int
    last: int


class Archive:
    """What the history files on one disk hold, and which of them retention may drop."""

    def __init__(self, disk: MemoryFileSystem, budget_bytes: int, sealed: dict[bytes, Span | None]) -> None:
        self.disk, self.budget_bytes, self._sealed = disk, budget_bytes, sealed
        self.may_drop_to = 0
        self.refused_writes = 0
        self.steps_to_crash: int | None = None  # the disk loses power after this many more steps
        self._deleted: list[Span] = []  # deleting a file must not be what justifies a move of the horizon

    def holds(self, revision: int) -> bool:
        deleted = self._deleted if revision > self.may_drop_to else []
        return any(span.first <= revision <= span.last for span in [*deleted, *(span for span, _ in self._files())])

    def weigh(self) -> None:
        """Update ``may_drop_to``. Call this before the files shrink."""
        total_bytes = 0
        for span, size_bytes in sorted(self._files(), key=lambda file: -file[0].last):
            total_bytes += size_bytes
            if total_bytes > KEPT_SHARE * self.budget_bytes:
                self.may_drop_to = max(self.may_drop_to, span.last)
                return

    def note_step(self) -> None:
        """Count a step of sealing, copying or retention. Call this before the operation."""
        if self.steps_to_crash == 0:
            self.disk.lose_power_after(0)
        self.steps_to_crash = self.steps_to_crash - 1 if self.steps_to_crash else None

    def note_sealing(self, text: bytes, content: bytes) -> None:
        span = _span_of_text(text)
        known = self._sealed.get(content, span)  # files with the same changes may differ in their empty revisions
        self._sealed[content] = span and known and Span(max(span.first, known.first), min(span.last, known.last))

    def note_deletion(self, content: bytes) -> None:
        self._deleted += filter(None, [self._sealed.get(content)])

    def wipe(self) -> None:
        """Delete the history of a stopped member, as an operator might."""
        remove_tree(self.disk, DIRECTORY)
        self.disk.sync_directory(posixpath.dirname(DIRECTORY))
        self._deleted.clear()

    def _files(self) -> Iterator[tuple[Span, int]]:
        with suppress(FileNotFoundError):
            for name, inode in self.disk._look_up(DIRECTORY).children.items():  # this also works without power
                content = bytes(inode.content)
                span = _span_of_text(content) if name.endswith(".tsv") else self._sealed.get(content)
                if span is not None and not name.endswith(".tmp"):
                    yield span, len(content)


class Disks:
    """The history files of all members. Set ``world`` and ``budgets``, by peer id, before the first node starts."""

    def __init__(self, record: Record, folder: Path) -> None:
        self.world: World
        self.budgets: dict[str, int] = {}
        self.reached = Counter[str]()
        self._record, self._folder = record, folder
        self._archives: dict[MemoryFileSystem, Archive] = {}
        self._left: list[Archive] = []
        self._mirrors: dict[str, _MirroredFiles] = {}
        self._sealed: dict[bytes, Span | None] = {}  # by content, so that a copy has the span of its original

    def archive_of(self, node: SimulatedNode) -> Archive:
        if node.disk not in self._archives:
            self._archives[node.disk] = Archive(node.disk, self.budgets[node.peer_id], self._sealed)
        return self._archives[node.disk]

    @contextmanager
    def losing_nothing(self) -> Iterator[None]:
        """Let the disks of the present members count as available during the block, even if they are replaced."""
        self._left = [self.archive_of(node) for node in self.world.nodes]
        yield
        self._left = []

    def reason_for(self, horizon: int) -> str | None:
        """Return why the horizon may have moved to this revision, or None if it must not be there."""
        present = [self.archive_of(node) for node in self.world.nodes]
        for archive in present:
            archive.weigh()
        largest = [one for one in self._archives.values() if one.budget_bytes == max(self.budgets.values())]
        if not self._record.between(max(one.may_drop_to for one in largest), horizon):
            return "retention"
        return None if any(archive.holds(horizon) for archive in [*present, *self._left]) else "a lost range"

    async def assemble(self, member: Any, *parts: Any, **options: Any) -> Any:
        node = next(node for node in self.world.nodes if node.peer_id == member.me.peer_id)
        archive, mirror = self.archive_of(node), self._folder / f"{node.peer_id}-{node.lives}"
        self._mirrors[str(mirror)] = _MirroredFiles(archive, mirror, self.reached)
        open_log, snapshots, transport, config, services = parts
        config = replace(config, history_directory=str(mirror), history_bytes=archive.budget_bytes)
        assembly = await assemble(member, open_log, snapshots, transport, config, services, **options)
        self._record.follow(assembly.replica.machine)
        return assembly

    def open_files(self, directory: str, *arguments: Any, **options: Any) -> HistoryFiles:
        files = self._mirrors[directory]
        options.update(files=files, seal=files.seal)
        return HistoryFiles(directory, *arguments, **options)


@contextmanager
def history_on_disks(record: Record) -> Iterator[Disks]:
    """Give history files to the simulated nodes that start during the block, and let ``record`` follow them."""

    def open_database(*arguments: Any) -> Database:
        return stack.enter_context(closing(_SmallDatabase(*arguments)))  # a killed node closes nothing

    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        disks = Disks(record, Path(folder))
        with (
            patch.object(simulator, "assemble", disks.assemble),
            patch.object(opening, "HistoryFiles", disks.open_files),
            patch.object(process, "DatabaseProcess", open_database),
        ):
            yield disks


def _span_of_text(content: bytes) -> Span | None:
    """Return the revisions of a text file's whole blocks. A power cut leaves zeros in the sectors that it loses."""
    content, offset, revisions = content.partition(b"\0")[0], 0, []
    while (end := content.find(b"\n", offset)) >= 0:
        fields = content[offset:end].split(b"\t")
        if fields[2:3] != [b"#"] or (offset := end + 1 + int(fields[3])) > len(content):
            break
        revisions.append(int(fields[0]))
    return Span(revisions[0] + 1, revisions[-1]) if len(set(revisions)) > 1 else None


class _SmallDatabase(Database):
    """A database without the views that no reader queries. Creating them would take two thirds of a run's time."""

    def set_views(self, *by_view: Mapping[str, str]) -> list[str]:
        return super().set_views(*({view: one[view] for view in one if view in QUERIED} for one in by_view))


class _MirroredFiles:
    """A ``FileSystem`` that stores the paths below ``mirror`` on a simulated disk, and the sealed files in both places."""

    def __init__(self, archive: Archive, mirror: Path, reached: Counter[str]) -> None:
        self._archive, self._disk, self._mirror, self._reached = archive, archive.disk, mirror, reached
        mirror.mkdir()
        if not self._disk.exists(DIRECTORY):
            self._disk.make_directory(DIRECTORY)
            self._disk.sync_directory(posixpath.dirname(DIRECTORY))
        for name in self._disk.list_directory(DIRECTORY):
            self._show(str(mirror / name))

    def __getattr__(self, name: str) -> Callable[[str], Any]:
        return lambda path: getattr(self._disk, name)(self._on_disk(path))

    def open(self, path: str, **options: bool) -> Any:
        if options.get("create"):
            self._archive.note_step()
        return _WatchedFile(self._disk.open(self._on_disk(path), **options), self._archive)

    def sync_directory(self, path: str) -> None:
        self._archive.note_step()
        self._disk.sync_directory(self._on_disk(path))

    def rename(self, source: str, target: str) -> None:
        self._archive.note_step()
        self._disk.rename(self._on_disk(source), self._on_disk(target))
        self._show(target)
        self._reached["file copied"] += posixpath.basename(target).startswith("copied-")

    def unlink(self, path: str) -> None:
        self._archive.note_step()
        self._archive.weigh()
        self._disk.unlink(self._on_disk(path))
        if path.endswith(".parquet"):
            self._reached["sealed file deleted"] += 1
            self._archive.note_deletion(Path(path).read_bytes())
            os.unlink(path)

    def seal(self, source: str, target: str) -> None:
        text, sealed = self._mirror / "sealing.tsv", self._mirror / "sealing"
        text.write_bytes(read_whole(self._disk, self._on_disk(source)))
        sealed.unlink(missing_ok=True)
        seal_lines(str(text), str(sealed))
        self._archive.note_sealing(text.read_bytes(), sealed.read_bytes())
        self.open(target, create=True, exclusive=True).write(0, sealed.read_bytes())
        self._reached["file sealed"] += 1

    def _on_disk(self, path: str) -> str:
        return DIRECTORY + path.removeprefix(str(self._mirror))

    def _show(self, path: str) -> None:
        if path.endswith(".parquet"):
            Path(path).write_bytes(read_whole(self._disk, self._on_disk(path)))


class _WatchedFile:
    """A ``File`` that counts the writes for which its disk has no space."""

    def __init__(self, file: File, archive: Archive) -> None:
        self._file, self._archive = file, archive

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def write(self, offset: int, data: bytes) -> None:
        try:
            self._file.write(offset, data)
        except OSError:
            self._archive.refused_writes += 1
            raise
