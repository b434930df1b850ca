"""Runs the same conformance tests on the real and in-memory file systems, and tests the latter's simulated faults."""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from tauraft.storage.file_system import (
    SECTOR_BYTES,
    FileSystem,
    RealFileSystem,
    preallocate,
    read_checked,
    read_whole,
    remove_tree,
    sync_fully,
    write_atomically,
    write_checked,
)
from tauraft.storage.memory_file_system import MemoryFileSystem, PowerLost, Sector


@pytest.fixture(params=["real", "memory"])
def files_and_root(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[FileSystem, str]:
    if request.param == "real":
        return RealFileSystem(), str(tmp_path)
    files = MemoryFileSystem()
    files.make_directory("/root")
    return files, "/root"


def put(files: FileSystem, path: str, data: bytes, *, sync: bool = True) -> None:
    file = files.open(path, create=True)
    file.write(0, data)
    if sync:
        file.sync_data()
    file.close()


def test_a_file_supports_write_read_truncate_and_preallocate(files_and_root: tuple[FileSystem, str]) -> None:
    files, root = files_and_root
    file = files.open(f"{root}/a", create=True, exclusive=True)
    file.write(3, b"def")
    file.write(0, b"abc")
    assert file.size() == 6
    assert file.read(0, 100) == b"abcdef"
    assert file.read(4, 1) == b"e"
    assert file.read(6, 1) == b""
    file.truncate(2)
    file.truncate(4)
    assert file.read(0, 10) == b"ab\0\0"
    preallocate(file, 2, 3 << 20)
    assert file.size() == (3 << 20) + 2
    file.sync_data()
    file.close()
    file.close()


def test_directory_entries_can_be_created_renamed_and_removed(files_and_root: tuple[FileSystem, str]) -> None:
    files, root = files_and_root
    files.make_directory(f"{root}/d")
    files.make_directory(f"{root}/d")
    put(files, f"{root}/d/one", b"1")
    put(files, f"{root}/d/two", b"2")
    files.rename(f"{root}/d/one", f"{root}/d/two")
    files.sync_directory(f"{root}/d")
    assert files.list_directory(f"{root}/d") == ["two"]
    assert read_whole(files, f"{root}/d/two") == b"1"
    assert files.is_directory(f"{root}/d")
    assert not files.is_directory(f"{root}/d/two")
    assert not files.exists(f"{root}/d/one")
    with pytest.raises(OSError) as not_empty:
        files.remove_directory(f"{root}/d")
    assert not_empty.value.errno == errno.ENOTEMPTY
    put(files, f"{root}/d/three", b"3")
    remove_tree(files, f"{root}/d")
    remove_tree(files, f"{root}/d")
    assert files.list_directory(root) == []


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        (lambda files, root: files.open(f"{root}/none"), FileNotFoundError),
        (lambda files, root: files.open(f"{root}/file", create=True, exclusive=True), FileExistsError),
        (lambda files, root: files.make_directory(f"{root}/file"), FileExistsError),
        (lambda files, root: files.make_directory(f"{root}/none/deep"), FileNotFoundError),
        (lambda files, root: files.list_directory(f"{root}/none"), FileNotFoundError),
        (lambda files, root: files.list_directory(f"{root}/file"), NotADirectoryError),
        (lambda files, root: files.remove_directory(f"{root}/file"), NotADirectoryError),
        (lambda files, root: files.unlink(f"{root}/none"), FileNotFoundError),
        (lambda files, root: files.rename(f"{root}/none", f"{root}/x"), FileNotFoundError),
        (lambda files, root: files.sync_directory(f"{root}/none"), FileNotFoundError),
        (lambda files, root: files.open(f"{root}/file", writable=False).write(0, b"x"), OSError),
    ],
)
def test_invalid_operations_raise_the_standard_os_errors(
    files_and_root: tuple[FileSystem, str], call: Callable[[FileSystem, str], object], kind: type[OSError]
) -> None:
    files, root = files_and_root
    put(files, f"{root}/file", b"content")
    with pytest.raises(kind):
        call(files, root)
    assert read_whole(files, f"{root}/file") == b"content"


def test_an_atomic_write_replaces_the_whole_file(files_and_root: tuple[FileSystem, str]) -> None:
    files, root = files_and_root
    for content in (b"a longer first content", b"second"):
        write_atomically(files, f"{root}/identity", content)
        assert read_whole(files, f"{root}/identity") == content
    assert files.list_directory(root) == ["identity"]


def test_one_flipped_bit_anywhere_in_a_small_record_is_noticed() -> None:
    files = MemoryFileSystem()
    write_checked(files, "/member", b"record")
    assert read_checked(files, "/member") == b"record"
    sound = read_whole(files, "/member")
    for damaged in [
        b"",
        *(sound[:place] + bytes([sound[place] ^ 1]) + sound[place + 1 :] for place in range(len(sound))),
    ]:
        write_atomically(files, "/member", damaged)
        with pytest.raises(ValueError, match="checksum"):
            read_checked(files, "/member")


def test_an_atomic_write_leaves_the_old_or_new_content_after_any_power_cut() -> None:
    outcomes = set()
    for operation in range(8):
        for seed in range(10):
            files = MemoryFileSystem()
            write_atomically(files, "/f", b"old")
            files.lose_power_after(operation)
            acknowledged = True
            try:
                write_atomically(files, "/f", b"new content")
            except PowerLost:
                acknowledged = False
            files.reboot(Random(seed))
            content = read_whole(files, "/f")
            assert content == b"new content" if acknowledged else content in (b"old", b"new content")
            outcomes.add((acknowledged, content))
    assert len(outcomes) == 3


def test_real_files_are_private_and_links_are_not_followed(tmp_path: Path) -> None:
    files = RealFileSystem()
    put(files, f"{tmp_path}/secret", b"x")
    files.make_directory(f"{tmp_path}/d")
    assert (tmp_path / "secret").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "d").stat().st_mode & 0o777 == 0o700
    (tmp_path / "link").symlink_to(tmp_path / "secret")
    with pytest.raises(OSError) as loop:
        files.open(f"{tmp_path}/link", create=True)
    assert loop.value.errno == errno.ELOOP


def test_a_power_cut_loses_unsynced_data_and_directory_entries() -> None:
    files = MemoryFileSystem()
    put(files, "/kept", b"kept")
    files.sync_directory("/")
    put(files, "/nameless", b"synced, but its name is not")
    file = files.open("/kept")
    file.write(0, b"lost")
    files.reboot()
    assert files.list_directory("/") == ["kept"]
    assert read_whole(files, "/kept") == b"kept"
    with pytest.raises(PowerLost):
        file.read(0, 1)


def test_a_power_cut_tears_an_unsynced_write_at_a_byte_or_sector() -> None:
    shapes = set()
    for seed in range(100):
        files = MemoryFileSystem()
        put(files, "/f", bytes(4 * SECTOR_BYTES))
        files.sync_directory("/")
        files.open("/f").write(0, b"x" * (4 * SECTOR_BYTES))
        files.reboot(Random(seed))
        content = read_whole(files, "/f")
        length = len(content.rstrip(b"\0"))
        if 0 < content.count(b"x") < length:
            shapes.add("a hole")
        elif length % SECTOR_BYTES:
            shapes.add("at a byte")
    assert shapes == {"at a byte", "a hole"}


def test_write_back_persists_only_the_chosen_unsynced_sectors() -> None:
    files = MemoryFileSystem()
    put(files, "/f", b"-" * (4 * SECTOR_BYTES))
    files.sync_directory("/")
    files.lose_power_in_sync_of(4 * SECTOR_BYTES)
    file = files.open("/f")
    file.write(0, b"-")
    file.sync_data()
    file.write(SECTOR_BYTES + 1, b"x" * (3 * SECTOR_BYTES))
    with pytest.raises(PowerLost):
        file.sync_data()
    assert files.unsynced_sectors() == [Sector("/f", number) for number in (1, 2, 3, 4)]
    disk = files.copy()
    disk.write_back(Sector("/f", 2))
    disk.write_back(Sector("/f", 3), 10)
    disk.reboot()
    old, new = b"-" * SECTOR_BYTES, b"x" * SECTOR_BYTES
    assert read_whole(disk, "/f") == old * 2 + new + (b"x" * 10).ljust(SECTOR_BYTES, b"-")
    assert disk.unsynced_sectors() == []
    assert len(files.unsynced_sectors()) == 4, "the disk it was copied from is as it was"


def test_write_back_names_persists_unsynced_directory_entries() -> None:
    files = MemoryFileSystem()
    put(files, "/kept", b"kept")
    files.write_back_names("/")
    put(files, "/lost", b"lost")
    files.reboot()
    assert files.list_directory("/") == ["kept"]


def test_data_of_a_failed_sync_stays_readable_but_is_lost_at_reboot() -> None:
    files = MemoryFileSystem()
    put(files, "/f", b"old")
    files.sync_directory("/")
    file = files.open("/f")
    file.write(0, b"new")
    files.fail_syncs(1)
    with pytest.raises(OSError):
        file.sync_data()
    file.sync_data()  # the second sync reports success
    assert file.read(0, 3) == b"new"
    files.reboot()
    assert read_whole(files, "/f") == b"old"


def test_a_full_disk_writes_partially_and_raises_enospc() -> None:
    files = MemoryFileSystem(capacity_bytes=10)
    file = files.open("/f", create=True)
    with pytest.raises(OSError) as full:
        file.write(0, b"0123456789abc")
    assert full.value.errno == errno.ENOSPC
    assert file.size() == 10
    file.write(0, b"9876543210")
    files.set_capacity(20)
    file.write(10, b"abc")
    assert files.used_bytes == 13
    files.unlink("/f")
    assert files.used_bytes == 0


def test_sync_fully_falls_back_to_fsync_if_unsupported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS refuses a full sync on network volumes. On Linux, an unknown ``fcntl`` command simulates that error."""
    unknown = 9_999
    synced: list[int] = []
    monkeypatch.setattr("os.fsync", synced.append)
    with (tmp_path / "f").open("wb") as file:
        sync_fully(file.fileno(), unknown)
        assert synced == [file.fileno()]
    with pytest.raises(OSError, match="Bad file descriptor"):
        sync_fully(-1 & 0xFFFF, unknown)
