"""A directory is replaced atomically, at whatever moment the power fails."""

from __future__ import annotations

from tauraft.node import directory_swap
from tauraft.storage.file_system import read_whole, write_atomically
from tauraft.storage.memory_file_system import MemoryFileSystem, PowerLost

PATH = "/data/raft-app"


def replace(files: MemoryFileSystem) -> str:
    with directory_swap.making(files, PATH) as made:
        write_atomically(files, f"{made}/state", b"new")
        return directory_swap.put_in_place(files, PATH)


def with_old_state() -> MemoryFileSystem:
    files = MemoryFileSystem()
    for path in ("/data", PATH):
        files.make_directory(path)
    write_atomically(files, f"{PATH}/state", b"old")
    for path in ("/data", "/"):
        files.sync_directory(path)
    return files


def test_the_old_directory_stays_beside_the_new_one() -> None:
    files = with_old_state()
    assert replace(files) == f"{PATH}.old-1"
    assert replace(files) == f"{PATH}.old-2"
    assert read_whole(files, f"{PATH}/state") == b"new"
    assert read_whole(files, f"{PATH}.old-1/state") == b"old"
    assert files.list_directory("/data") == ["raft-app", "raft-app.old-1", "raft-app.old-2"]


def test_a_swap_interrupted_by_a_power_cut_is_atomic_and_can_be_retried() -> None:
    files = with_old_state()
    before = files.operations
    replace(files)
    seen = set()
    for cut in range(files.operations - before):
        files = with_old_state()
        files.lose_power_after(cut)
        try:
            replace(files)
        except PowerLost:
            pass
        files.reboot()
        directory_swap.finish(files, PATH)
        seen.add(read_whole(files, f"{PATH}/state"))
        replace(files)
        assert read_whole(files, f"{PATH}/state") == b"new"
        assert b"old" in [read_whole(files, f"/data/{name}/state") for name in files.list_directory("/data")]
    assert seen == {b"old", b"new"}


def test_an_uncommitted_new_directory_is_removed() -> None:
    files = with_old_state()
    with directory_swap.making(files, PATH) as made:
        write_atomically(files, f"{made}/state", b"new")
    assert files.list_directory("/data") == ["raft-app"]
