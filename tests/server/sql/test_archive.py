"""Tests which sealed files an archive chooses to read."""

from pathlib import Path
from random import Random

from tauraft.server.sql.archive import Archive, Piece
from tauraft.storage.file_system import RealFileSystem


def test_each_revision_is_read_once_and_each_file_is_the_best_for_its_last_revision(tmp_path: Path) -> None:
    archive, random = Archive(str(tmp_path), RealFileSystem()), Random(0)
    for _ in range(500):
        starts, live_start = random.choices(range(25), k=random.randrange(10)), random.randrange(30)
        pieces = [Piece(one + random.randrange(8), one, str(one), 1, random.random() < 0.4) for one in starts]
        archive.load(pieces, live_start)
        read = [revision for piece, up_to in archive.cover for revision in range(up_to, piece.start, -1)]
        assert read == [revision for revision in range(live_start, 0, -1) if archive.piece_with(revision)]
        assert all(piece == archive.piece_with(up_to) for piece, up_to in archive.cover)


def test_choosing_the_files_takes_a_few_comparisons_for_each(tmp_path: Path) -> None:
    class Revision(int):
        def __lt__(self, other: int) -> bool:
            nonlocal comparisons
            comparisons += 1
            return super().__lt__(other)

    archive, comparisons = Archive(str(tmp_path), RealFileSystem()), 0
    archive.load([Piece(Revision(one + 1), Revision(one), str(one), 1, False) for one in range(200)], 200)
    assert len(archive.cover) == 200
    assert comparisons < 10 * 200
