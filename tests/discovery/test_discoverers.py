from __future__ import annotations

import json
import os
from pathlib import Path

import anyio
import pytest

from tauraft.discovery import local_host
from tauraft.discovery.discovery import Discoverer, Found
from tauraft.discovery.local_host import LocalHostDiscoverer, boot_id
from tauraft.discovery.static import StaticDiscoverer
from tauraft.errors import DataDirectoryError
from tauraft.storage.processes import process_start


async def first(discoverer: Discoverer) -> Found:
    async for found in discoverer.find():
        return found
    raise AssertionError("nothing found")


def test_named_peers_are_found_with_the_id_their_address_ends_in() -> None:
    assert anyio.run(first, StaticDiscoverer(["/ip4/h/tcp/1/p2p/abc"])) == Found("abc", ("/ip4/h/tcp/1/p2p/abc",))
    assert anyio.run(first, StaticDiscoverer(["/ip4/h/tcp/1"])) == Found(None, ("/ip4/h/tcp/1",))


def test_two_nodes_of_a_host_find_each_other_and_not_themselves(tmp_path: Path) -> None:
    one, two = LocalHostDiscoverer(tmp_path / "d"), LocalHostDiscoverer(tmp_path / "d")

    async def main() -> None:
        await one.announce("one", ["/a"])
        await two.announce("two", ["/b"])
        assert await first(one) == Found("two", ("/b",), is_running=True)
        assert await first(two) == Found("one", ("/a",), is_running=True)
        await two.withdraw()
        assert one.look() == []

    anyio.run(main)
    assert (tmp_path / "d").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("change", [{"boot": "earlier"}, {"start": "1"}, {"pid": 2**22 + 7}])
def test_the_file_of_a_dead_process_is_ignored_and_removed(tmp_path: Path, change: dict[str, object]) -> None:
    tmp_path.chmod(0o700)
    record = {"addresses": ["/a"], "pid": os.getpid(), "boot": boot_id(), "start": process_start(os.getpid())}
    path = tmp_path / "dead.json"
    path.write_text(json.dumps(record))
    assert LocalHostDiscoverer(tmp_path).look() == [Found("dead", ("/a",), is_running=True)]
    path.write_text(json.dumps(record | change))
    assert LocalHostDiscoverer(tmp_path).look() == []
    assert not path.exists()


def in_a_container(record: Path, *, network: str = "") -> None:
    """Rewrite a node's record as if it came from another container, with a process id that is meaningless here."""
    told = json.loads(record.read_text()) | {"pid": 2**22 + 7, "pids": "pid:[1]"}
    with record.open("r+") as file:  # edit in place, because the node holds a lock on this file
        json.dump(told | ({"network": network} if network else {}), file)
        file.truncate()


def test_a_node_in_another_container_is_found_until_it_ends(tmp_path: Path) -> None:
    there = LocalHostDiscoverer(tmp_path / "d")
    anyio.run(there.announce, "one", ["/ip4/127.0.0.1/tcp/1"])
    in_a_container(tmp_path / "d/one.json")
    assert [found.peer_id for found in LocalHostDiscoverer(tmp_path / "d").look()] == ["one"]
    there.free_lock()  # the lock is also released when the node's process is killed
    assert LocalHostDiscoverer(tmp_path / "d").look() == []
    assert not (tmp_path / "d/one.json").exists()


def test_an_unreachable_node_in_another_container_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    there, here = LocalHostDiscoverer(tmp_path / "d"), LocalHostDiscoverer(tmp_path / "d")
    anyio.run(there.announce, "one", ["/ip4/127.0.0.1/tcp/1"])
    in_a_container(tmp_path / "d/one.json", network="net:[1]")
    assert here.look() == here.look() == []
    assert [record.getMessage().partition("; set")[2] for record in caplog.records] == [
        " listen=, peers= and an encryption key on both"
    ]
    assert (tmp_path / "d/one.json").exists()


def test_another_host_that_shares_the_directory_keeps_its_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = LocalHostDiscoverer(tmp_path / "d")
    anyio.run(there.announce, "one", ["/a"])
    monkeypatch.setattr(local_host, "boot_id", lambda: "of this host")
    assert LocalHostDiscoverer(tmp_path / "d").look() == []
    assert (tmp_path / "d/one.json").exists()


def test_a_record_that_somebody_removed_is_written_again(tmp_path: Path) -> None:
    """A cleaner of temporary files may remove the record."""
    own = LocalHostDiscoverer(tmp_path / "d")

    async def story() -> None:
        await own.announce("one", ["/a"])
        (tmp_path / "d/one.json").unlink()
        with anyio.move_on_after(0.01):
            await anext(own.find())

    anyio.run(story, backend="trio")
    assert len(LocalHostDiscoverer(tmp_path / "d").look()) == 1


def test_world_or_group_writable_directories_and_symlinks_are_not_trusted(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    with pytest.raises(DataDirectoryError, match="chmod"):
        anyio.run(LocalHostDiscoverer(shared).announce, "one", ["/a"])
    shared.chmod(0o700)
    anyio.run(LocalHostDiscoverer(shared).announce, "one", ["/a"])
    assert len(LocalHostDiscoverer(shared).look()) == 1
    shared.chmod(0o720)
    assert LocalHostDiscoverer(shared).look() == []
    mine = tmp_path / "mine"
    mine.mkdir(mode=0o700)
    (mine / "one.json").symlink_to(shared / "one.json")
    assert LocalHostDiscoverer(mine).look() == []
    (shared / "one.json").replace(mine / "one.json")
    assert len(LocalHostDiscoverer(mine).look()) == 1


@pytest.mark.parametrize(
    "text", ["", "{", "[" * 16_000, "[]", '{"addresses": ["/a"], "pid": Infinity, "boot": "", "start": ""}']
)
def test_a_damaged_record_file_is_ignored(tmp_path: Path, text: str) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "damaged.json").write_text(text)
    assert LocalHostDiscoverer(tmp_path).look() == []
