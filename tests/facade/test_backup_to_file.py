"""``cluster.backup(path)`` writes a private file, which appears only when it is complete."""

import os
import threading
from pathlib import Path

import anyio
import pytest

import tauraft
from tauraft.facade.backup_writer import AsyncBackupWriter, BackupWriter
from tests.async_tests import on_both_backends

OPTIONS = {"expect": 1, "discovery": [], "data_dir": "../node"}


@pytest.fixture(autouse=True)
def beside_an_old_backup(tmp_path, monkeypatch):
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    (tmp_path / "backups").mkdir()
    monkeypatch.chdir(tmp_path / "backups")
    before = os.umask(0)
    Path("app.tar").write_bytes(b"old")
    yield
    os.umask(before)


def stored():
    return {path.name: path.read_bytes() for path in Path().iterdir()}


def check_backup(size_bytes):
    assert os.listdir() == ["app.tar"]
    assert (os.stat("app.tar").st_mode & 0o777, os.stat("app.tar").st_size) == (0o600, size_bytes)


@pytest.mark.parametrize("path", [Path("app.tar"), "file://app.tar"])
def test_a_backup_to_a_path_is_private_and_has_the_chunks(path):
    with tauraft.Cluster("/raft/a", **OPTIONS) as cluster:
        cluster.kv.put("order", "paid")
        check_backup(cluster.backup(path))
        assert len(b"".join(cluster.backup())) == len(stored()["app.tar"])


@on_both_backends
async def test_an_async_backup_to_a_path_is_private_and_has_the_chunks():
    async with tauraft.AsyncCluster("/raft/a", **OPTIONS) as cluster:
        check_backup(await cluster.backup("app.tar"))
        assert len(b"".join([chunk async for chunk in cluster.backup()])) == len(stored()["app.tar"])


def test_a_failed_backup_replaces_nothing():
    def chunks():
        yield b"new"
        raise tauraft.Unavailable("the member died")

    with pytest.raises(tauraft.Unavailable):
        BackupWriter("app.tar").write(chunks())
    assert stored() == {"app.tar": b"old"}


@on_both_backends
async def test_a_cancelled_backup_replaces_nothing_and_leaves_no_file():
    async def chunks():
        yield b"new"
        assert len(stored()) == 2
        scope.cancel()
        await anyio.sleep_forever()

    with anyio.CancelScope() as scope:
        await AsyncBackupWriter("app.tar").write(chunks())
    assert stored() == {"app.tar": b"old"}


@on_both_backends
async def test_an_async_backup_does_not_wait_for_the_disk_in_the_event_loop(monkeypatch):
    async def chunks():
        yield b"a"
        yield b"b"

    threads = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: threads.add(threading.current_thread()))
    assert await AsyncBackupWriter("app.tar").write(chunks()) == 2
    assert threads and threading.current_thread() not in threads
    assert stored() == {"app.tar": b"ab"}


@on_both_backends
async def test_an_async_backup_raises_the_error_of_its_file():
    with pytest.raises(FileNotFoundError, match=r"missing/app\.tar'"):
        await tauraft.AsyncCluster("/raft/a").backup("missing/app.tar")


@pytest.mark.parametrize(
    ("path", "error"),
    [(None, TypeError), ("", tauraft.InvalidArgument), ("simplecache::file://app.tar", tauraft.InvalidArgument)],
)
def test_a_path_that_cannot_get_a_private_backup_is_refused(path, error):
    with pytest.raises(error):
        tauraft.Cluster("/raft/a").backup(path)
