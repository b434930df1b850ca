"""Tests problems caused by volume mounts, file owners, umasks and resource limits.

The node either corrects the permissions or raises an error that says what to do.
"""

from __future__ import annotations

import errno
import os
import pwd
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

import anyio
import pytest

from tauraft.discovery.local_host import LocalHostDiscoverer
from tauraft.errors import DataDirectoryError
from tauraft.storage import data_dir, processes
from tauraft.storage.data_dir import make_state_directory, read_machine_id, state_directory
from tauraft.storage.user_key import user_key
from tauraft.storage.volume import take_back
from tests.storage.data_directories import prepare


def mount_for_a_group(volume: Path) -> None:
    """Give the group access to all files, as the kubelet does for ``fsGroup`` at each mount."""
    for path in (volume, *volume.rglob("*")):
        if not path.is_symlink():
            path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def open_to_others(directory: Path) -> list[str]:
    return [path.name for path in directory.rglob("*") if path.lstat().st_mode & 0o077 and not path.is_symlink()]


def test_group_permissions_added_by_a_volume_mount_are_removed(tmp_path: Path) -> None:
    environment = {"TAURAFT_STATE_DIR": str(tmp_path / "state")}
    (tmp_path / "shared").mkdir()
    keys, peers = set(), tmp_path / "state/peers/raft-a"
    for _ in range(3):
        keys.add(user_key(environment))
        directory = prepare(tmp_path / "node")
        paths = directory.namespace("/raft/a")
        paths.make()
        snapshots = paths.with_snapshots_in(str(tmp_path / "shared"), "a-node").snapshots
        anyio.run(LocalHostDiscoverer(peers).announce, "one", ["/a"])
        assert not open_to_others(tmp_path / "node") and not open_to_others(tmp_path / "state")
        assert stat.S_IMODE(os.stat(snapshots).st_mode) == 0o700
        mount_for_a_group(tmp_path)
        assert len(LocalHostDiscoverer(peers).look()) == 1  # discovery survives a remount while a node runs
    assert len(keys) == 1


def test_take_back_ignores_modes_and_paths_that_a_mount_did_not_change(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "elsewhere").mkdir()
    mount_for_a_group(tmp_path / "elsewhere")
    (tmp_path / "link").symlink_to("elsewhere")
    for mode in (0o770, 0o2775, 0o2750, 0o755):
        (tmp_path / "elsewhere").chmod(mode)
        take_back(str(tmp_path / "elsewhere"))
        assert stat.S_IMODE((tmp_path / "elsewhere").stat().st_mode) == mode
    (tmp_path / "elsewhere").chmod(0o2770)
    for name in ("link", "file", "missing"):
        take_back(str(tmp_path / name))
    assert stat.S_IMODE((tmp_path / "elsewhere").stat().st_mode) == 0o2770


@pytest.fixture(params=[0o000, 0o002, 0o027, 0o077])
def umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.mark.usefixtures("umask")
def test_created_files_are_private_under_any_umask(tmp_path: Path) -> None:
    environment = {"TAURAFT_STATE_DIR": str(tmp_path / "home/.local/state/tauraft")}
    user_key(environment)
    prepare(tmp_path / "node").namespace("/raft/a").make()
    anyio.run(LocalHostDiscoverer(Path(state_directory(environment), "peers", "raft-a")).announce, "one", ["/a"])
    assert not open_to_others(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory to another user")
def test_the_error_for_another_users_volume_suggests_a_subdirectory(tmp_path: Path) -> None:
    """This happens with OpenShift's arbitrary user ids: root owns the volume, and the pod's group may write to it."""
    (tmp_path / "volume").mkdir()
    os.chown(tmp_path / "volume", 65534, 65534)
    with pytest.raises(
        DataDirectoryError, match=f"use a subdirectory, which tauraft will create: {tmp_path}/volume/node"
    ):
        prepare(tmp_path / "volume")
    prepare(tmp_path / "volume/node")


def test_a_user_without_a_home_is_told_to_name_a_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    def nobody(uid: int) -> None:
        raise KeyError(f"getpwuid(): uid not found: {uid}")

    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", nobody)
    with pytest.raises(DataDirectoryError, match=r"no home directory.*TAURAFT_STATE_DIR, or name the nodes"):
        make_state_directory("name the nodes", {})
    monkeypatch.setenv("HOME", "")
    with pytest.raises(DataDirectoryError, match="no home directory"):
        state_directory({})
    assert state_directory({"TAURAFT_STATE_DIR": "/state\r"}) == "/state"


def test_running_out_of_file_descriptors_is_reported_as_temporary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = {"TAURAFT_STATE_DIR": str(tmp_path / "state")}
    user_key(environment)
    prepare(tmp_path / "node")

    def refuse(*_: object, **__: object) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patched:
        patched.setattr(os, "open", refuse)
        with pytest.raises(DataDirectoryError, match="cannot be read now") as told:
            user_key(environment)
        assert "Remove the file" not in str(told.value)
        with pytest.raises(DataDirectoryError, match="raise `ulimit -n`"):
            prepare(tmp_path / "node")
    monkeypatch.setattr(sys, "platform", "linux")  # elsewhere, the next two answers do not come from files
    with monkeypatch.context() as patched:
        patched.setattr(os, "open", refuse)
        patched.setattr(data_dir, "_MACHINE_ID_FILES", (str(tmp_path / "state/key"),))
        with pytest.raises(DataDirectoryError, match="cannot be used now"):
            read_machine_id()  # must not report "no id", which would bind the identity to no machine
    with monkeypatch.context() as patched:
        patched.setattr(Path, "read_text", refuse)
        with pytest.raises(OSError, match="Too many"):
            processes.process_start(os.getpid())  # must not report that the process has exited
