"""The fsspec storage and the option ``backup_url``."""

from __future__ import annotations

import errno
import ftplib
import gc
import stat
import threading
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest
import trio
import trio.testing
from fsspec.implementations.memory import MemoryFileSystem

from tauraft.config import cluster_options
from tauraft.config.backup_url import shown_url, without_secrets
from tauraft.errors import InvalidOption
from tauraft.node.backups import catalog, storage as storage_module
from tauraft.node.backups.storage import FsspecStorage, StorageProblem, read_sign
from tauraft.testing import MemoryCluster


class Broken(MemoryFileSystem):  # type: ignore[misc]
    """A file system whose errors quote the URL, and whose reads hang until ``released`` is set."""

    protocol = "broken"
    released = threading.Event()

    def ls(self, path: str, **options: Any) -> None:
        raise RuntimeError(f"bad address {path}")

    def cat_file(self, path: str, **options: Any) -> bytes:
        self.released.wait()
        return b"late"


@pytest.fixture
def broken() -> Iterator[None]:
    fsspec.register_implementation("broken", Broken, clobber=True)
    Broken.released.clear()
    yield
    Broken.released.set()


@pytest.mark.parametrize("scheme", ["file", "memory"])
async def test_each_namespace_has_its_own_files(tmp_path: Path, scheme: str) -> None:
    one, nested = (FsspecStorage(f"{scheme}://{tmp_path}/", name) for name in ("/raft/a", "/raft/a/b"))
    assert await one.list() == {} and await read_sign(one) is None
    await one.write("x.tar", [b"ab", b"c"])
    await nested.write("y.tar", [b"d"])
    pieces: list[bytes] = []
    assert await one.read("x.tar", pieces.append) and pieces == [b"abc"]
    assert (await one.list(), await nested.list()) == ({"x.tar": 3}, {"y.tar": 1})
    for _ in range(2):
        await one.delete("x.tar")
    assert not await one.read("x.tar", pieces.append)


@pytest.fixture
def instances(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[object]:
    """Register the async backend expired://, and return its instances, which the list keeps in memory."""
    created: list[object] = []

    class Expired(MemoryFileSystem):  # type: ignore[misc]
        async_impl = True

        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            created.append(self)

        def ls(self, path: str, **options: Any) -> None:
            raise PermissionError("the key has expired")

    fsspec.register_implementation("expired", Expired, clobber=True)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    return created


def fail_at(storage: FsspecStorage, times_s: Iterable[int]) -> None:
    async def main() -> None:
        for time_s in times_s:
            clock.jump(time_s - trio.current_time())
            with pytest.raises(StorageProblem, match="key has expired"):
                await storage.list()

    clock = trio.testing.MockClock()
    trio.run(main, clock=clock)


def test_each_discarded_instance_in_memory_doubles_the_wait_for_the_next(instances: list[object]) -> None:
    fail_at(FsspecStorage("expired://bucket", "/raft/a"), range(0, 600, 5))
    assert len(instances) == 7


def test_an_earlier_outage_does_not_delay_the_next_instance(instances: list[object]) -> None:
    fail_at(FsspecStorage("expired://bucket", "/raft/a"), [*range(0, 600, 5), 86_400, 86_410])
    assert len(instances) == 9


@pytest.mark.parametrize("event", ["file", "variable", "hurry", "freed"])
def test_an_outage_does_not_delay_renewed_credentials(
    instances: list[object], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, event: str
) -> None:
    storage = FsspecStorage("expired://bucket", "/raft/a")
    fail_at(storage, range(0, 100, 5))
    match event:
        case "file":
            (tmp_path / "credentials").write_text("dummy")
        case "variable":
            monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", "dummy")
        case "hurry":
            storage.hurry()
        case "freed":
            instances.clear()
            gc.collect()
    before = len(instances)
    fail_at(storage, [100, 101])
    assert len(instances) == before + 1


def test_a_file_that_vanishes_during_a_listing_does_not_hide_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(files: object, path: str, **options: Any) -> None:
        patch.undo()
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", f"{path}/deleted")

    storage = FsspecStorage(f"memory://{tmp_path}", "/raft/a")
    trio.run(storage.write, "kept", [b"x"])
    with monkeypatch.context() as patch:
        patch.setattr(MemoryFileSystem, "ls", fail_once)
        assert trio.run(storage.list) == {"kept": 1}


def test_a_file_that_an_ftp_server_refuses_is_not_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(files: object, path: str) -> None:
        raise ftplib.error_perm("550 permission denied")

    storage = FsspecStorage(f"memory://{tmp_path}", "/raft/a")
    trio.run(storage.write, catalog.SIGN_FILE, [b"alive"])
    monkeypatch.setattr(MemoryFileSystem, "cat_file", refuse)
    with pytest.raises(StorageProblem):
        trio.run(read_sign, storage)


@pytest.mark.parametrize("error", [OSError("unexpected EOF"), ftplib.error_perm("551 Error reading file")])
def test_a_read_of_the_sign_is_repeated_if_an_overwrite_breaks_it(
    error: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def overwrite_and_fail(files: MemoryFileSystem, path: str) -> None:
        patch.undo()
        files.pipe_file(path, b"new")
        raise error

    storage = FsspecStorage(f"memory://{tmp_path}", "/raft/a")
    trio.run(storage.write, catalog.SIGN_FILE, [b"old"])
    with monkeypatch.context() as patch:
        patch.setattr(MemoryFileSystem, "cat_file", overwrite_and_fail)
        assert trio.run(read_sign, storage) == b"new"


def test_a_backend_may_report_a_missing_folder_by_its_errno(monkeypatch: pytest.MonkeyPatch) -> None:
    class OwnError(OSError):
        pass

    def refuse(files: object, path: str, **options: Any) -> None:
        raise OwnError(errno.ENOENT, path)

    monkeypatch.setattr(MemoryFileSystem, "ls", refuse)
    assert trio.run(FsspecStorage("memory://bucket", "/raft/a").list) == {}


def test_a_link_has_the_location_of_the_directory_to_which_it_leads(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("real")
    real, link, copy = (FsspecStorage(f"file://{tmp_path}/{name}", "/raft/a") for name in ("real", "link/", "copy"))
    for storage in real, link, copy:
        trio.run(storage.list)
    assert real.location == link.location != copy.location


def test_each_name_of_a_scheme_gives_the_same_location() -> None:
    fsspec.register_implementation("alias", MemoryFileSystem, clobber=True)
    trio.run((storage := FsspecStorage("alias://bucket", "/raft/a")).list)
    assert storage.location == "memory://bucket/raft-a"


def test_a_local_folder_is_private(tmp_path: Path) -> None:
    trio.run(FsspecStorage(f"file://{tmp_path}", "/raft/a").write, "x", [b""])
    assert stat.S_IMODE((tmp_path / "raft-a").stat().st_mode) == 0o700


def test_a_missing_directory_is_not_created(tmp_path: Path) -> None:
    with pytest.raises(StorageProblem, match=r"could not write to file://.*/typo/raft-a"):
        trio.run(FsspecStorage(f"file://{tmp_path}/typo", "/raft/a").write, "x", [b""])
    assert not list(tmp_path.iterdir())


@pytest.mark.usefixtures("broken")
def test_a_call_that_hangs_fails_without_blocking_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage_module, "SHORT_STALL_S", 0.05)
    with pytest.raises(StorageProblem, match="no answer within"):
        trio.run(read_sign, FsspecStorage("broken://bucket", "/raft/a"))


@pytest.mark.usefixtures("broken")
def test_errors_and_options_do_not_show_credentials() -> None:
    url = "broken://" + "alice:hunter2@bucket/folder?token=" + "opensesame"
    with pytest.raises(StorageProblem, match="bad address") as raised:
        trio.run(FsspecStorage(url, "/raft/a").list)
    shown = "".join(traceback.format_exception(raised.value)) + repr(cluster_options("/raft/a", {"backup_url": url}))
    assert "broken://bucket/folder/raft-a" in shown
    assert not [secret for secret in ("alice", "hunter2", "opensesame") if secret in shown]


@pytest.mark.parametrize(
    "url",
    ["s3://key:SE/CR+ET@bucket", "sftp://me:SE@CR%2FET@host/x", "ftp://me:SE?CR#ET@host", "az://box?sig=SE@CR&b=ET"],
)
def test_credentials_with_separators_in_them_are_hidden(url: str) -> None:
    shown = f"{shown_url(url)} {without_secrets(url, url)} {without_secrets(url.split('/')[2], url)}"
    assert not [part for part in ("SE", "CR", "ET") if part in shown]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"backup_url": "nowhere://me:hunter2@x"}, "nowhere:// needs fsspec and the package"),
        ({"backup_url": "simplecache::s3://bucket"}, "chained URLs"),
        ({"backup_url": "/backups/a::b"}, "chained URLs"),
        ({"backup_url": "memory://backups"}, "would lose the backups"),
        ({"backup_url": "s3:/bucket"}, "two slashes"),
        ({"backup_url": "file://"}, "expected a directory"),
        ({"backup_url": "/backups", "storage": "memory"}, "needs a data directory"),
        ({"backup_keep": 0}, "between 1 and"),
        ({"backup_interval": 0}, "between 1 and"),
    ],
)
def test_unusable_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidOption, match=message) as raised:
        cluster_options("/raft/a", options)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("url", ["~/backups", "file://~/backups", "local://~/backups"])
def test_each_spelling_of_a_directory_becomes_a_file_url(url: str) -> None:
    assert cluster_options("/raft/a", {"backup_url": url}).backup_url == f"file://{Path.home()}/backups"


def test_the_variables_set_the_options_except_for_a_memory_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"URL": "/backups", "INTERVAL": "5m", "KEEP": "3"}.items():
        monkeypatch.setenv(f"TAURAFT_BACKUP_{name}", value)
    options = cluster_options("/raft/a", {})
    assert (options.backup_url, options.backup_interval, options.backup_keep) == ("file:///backups", 300, 3)
    assert MemoryCluster().options.backup_url is None


@pytest.mark.parametrize("data", [None, b"", b'{"cluster_id": "a', b"[1]", b'{"is_stopped": true}', b"\xff"])
def test_a_damaged_liveness_marker_decodes_as_not_stopped(data: bytes | None) -> None:
    assert catalog.Sign.decode(data) == catalog.Sign(is_stopped=False)
