"""Only its owner can read a file that holds data or keys, whichever code wrote it."""

import os
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

import tauraft
from tauraft.cli.files import written
from tauraft.cli.main import main, root
from tauraft.node.backups.storage import FsspecStorage
from tauraft.storage.file_system import RealFileSystem
from tauraft_primitives.console.messages import Serve
from tests.http.nodes import free_address
from tests.polling import wait_until


@pytest.fixture(autouse=True)
def without_a_umask(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    before = os.umask(0)
    yield
    os.umask(before)


def readable_files():
    return [str(path) for path in Path().rglob("*") if path.is_file() and path.stat().st_mode & 0o077]


@pytest.mark.parametrize("prefix", ["", "file://", "local://"])
def test_a_backup_is_private_even_if_it_replaces_readable_files(tmp_path, prefix):
    for name in ("backup", "backup.partial"):
        Path(name).touch()
    with written(f"{prefix}{tmp_path}/backup") as out:
        out.write(b"data")
    assert Path("backup").read_bytes() == b"data"
    assert readable_files() == []


@pytest.mark.slow
@pytest.mark.parametrize("file", ["-", "simplecache::file://{}/backup"])
def test_a_backup_is_private_if_the_shell_or_fsspec_creates_the_file(tmp_path, file):
    # This needs its own process, because fsspec reads the umask only once.
    code = "import sys, tauraft.cli.files as f\nwith f.written(sys.argv[1]) as out: out.write(b'data')"
    with open("backup" if file == "-" else os.devnull, "wb") as stdout:
        subprocess.run([sys.executable, "-c", code, file.format(tmp_path)], stdout=stdout, check=True)
    assert Path("backup").read_bytes() == b"data"
    assert readable_files() == []


@pytest.mark.parametrize(
    "words",
    [
        "key new -",
        "key derive app.key -",
        "key token app.key",
        "--json key token app.key",
        "key invite app.key",
        "console --no-browser",
    ],
)
@pytest.mark.slow
def test_a_secret_is_private_if_the_shell_creates_the_file(words):
    assert CliRunner().invoke(root, ["key", "new", "app.key"]).exit_code == 0
    with tauraft.Cluster("/raft/app", data_dir="node", key_file="app.key", discovery=[], expect=1) as cluster:
        cluster.submit(Serve("host1", free_address()))
        with open("secret", "w") as file, redirect_stdout(file), pytest.raises(SystemExit, match="0"):
            main(["-n", "/raft/app", "--data-dir", "node", *words.split()])
    assert Path("secret").read_text()
    assert readable_files() == []


def test_an_automatic_backup_is_private_in_a_folder_that_is_not(tmp_path):
    Path("raft-a").mkdir()
    Path("raft-a/old").touch()
    for name in ("old", "new"):
        trio.run(FsspecStorage(f"file://{tmp_path}", "/raft/a").write, name, [b"data"])
    assert readable_files() == []


def test_a_leftover_file_is_made_private_before_storage_reuses_it(tmp_path):
    Path("leftover").touch()
    RealFileSystem().open(f"{tmp_path}/leftover", create=True).close()
    assert readable_files() == []


@pytest.mark.slow
def test_a_node_and_the_commands_leave_no_readable_file():
    Path("backups").mkdir()
    options = {"data_dir": "node", "snapshot_dir": "snapshots", "backup_url": "backups", "history_bytes": 1 << 20}
    with tauraft.Cluster("/raft/app", discovery=[], expect=1, preset="local", **options) as cluster:
        for number in range(8):
            cluster.kv.put(f"k{number}", "x" * 40_000)
        for words in (["snapshot"], ["backup", "app.tar"], ["debug"], ["key", "new", "app.key"]):
            done = CliRunner().invoke(root, ["-n", "/raft/app", "--data-dir", "node", *words], catch_exceptions=False)
            assert done.exit_code == 0, done.output
        wait_until(
            lambda: any(Path("node").glob("*/projection/*.parquet")) and any(Path("backups").rglob("*.tar")),
            "history and a backup are written",
        )
    assert readable_files() == []
