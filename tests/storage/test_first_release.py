"""Files written by the first tauraft release are recognised, and are distinguished from damaged files."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tauraft.errors import DataDirectoryError
from tauraft.storage import first_release
from tauraft.storage.file_system import read_whole, write_atomically, write_checked
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.state_codec import pack

RECORD = pack([1, "0123456789abcdef" * 2, bytes(range(32))])


def folder_with(incarnation: bytes, *, is_checked: bool) -> MemoryFileSystem:
    files = MemoryFileSystem()
    files.make_directory("/kept")
    (write_checked if is_checked else write_atomically)(files, "/kept/incarnation", incarnation)
    return files


@pytest.mark.parametrize("write", [write_checked, write_atomically])
def test_an_identity_is_read_with_and_without_a_check_sum(write: Callable[..., None]) -> None:
    files = MemoryFileSystem()
    write(files, "/identity", RECORD)
    assert first_release.read_identity(files, "/identity") == RECORD


def test_one_wrong_bit_does_not_make_an_identity_look_like_one_without_a_check_sum() -> None:
    files = MemoryFileSystem()
    write_checked(files, "/identity", RECORD)
    whole = read_whole(files, "/identity")
    for place in range(8 * len(whole)):
        damaged = bytearray(whole)
        damaged[place // 8] ^= 1 << place % 8
        write_atomically(files, "/identity", bytes(damaged))
        with pytest.raises(ValueError, match="checksum"):
            first_release.read_identity(files, "/identity")


def test_a_folder_of_the_first_release_is_refused_with_the_command_for_it() -> None:
    files = folder_with(bytes(8), is_checked=False)
    with pytest.raises(DataDirectoryError, match=r"`tauraft -n /raft/kept --data-dir '/my data' migrate`"):
        first_release.refuse(files, "/kept", "/raft/kept", "/my data")


def test_a_folder_of_this_release_is_not_refused() -> None:
    first_release.refuse(folder_with(bytes(8), is_checked=True), "/kept", "/raft/kept", "/data")
    first_release.refuse(MemoryFileSystem(), "/kept", "/raft/kept", "/data")
