"""A data directory still opens after its machine's id changes, but a copy of it is refused (SAFETY 7)."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tauraft.cli.main import root
from tauraft.errors import DataDirectoryError
from tauraft.storage import data_dir, host_identity as machine
from tauraft.storage.data_dir import read_machine_id
from tests.storage.data_directories import prepare


def run_node(path: Path, machine_id: str) -> None:
    directory = prepare(path, machine_id)
    assert directory.try_lock()
    directory.bind(directory.read_identity() or b"key")
    directory.close()


@pytest.fixture
def on_a_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "is_container", lambda: False)


@pytest.fixture
def in_a_container(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "is_container", lambda: True)


def reboot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "boot_id", lambda: "another boot")


@pytest.mark.parametrize("ids", [("a", "b", "c"), ("a", "", "b"), ("", "a", "b"), ("a", "b", "a")])
@pytest.mark.parametrize("boots", [False, True])
@pytest.mark.usefixtures("in_a_container")
def test_a_directory_opens_in_a_container_whose_machine_id_has_changed(
    tmp_path: Path, ids: tuple[str, ...], boots: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for machine_id in ids:
        run_node(tmp_path / "node", machine_id)
        if boots:  # the volume moves to another host
            reboot(monkeypatch)
    assert prepare(tmp_path / "node", ids[-1]).read_identity() == b"key"


@pytest.mark.usefixtures("on_a_machine")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a boot id")
def test_a_directory_opens_if_the_machine_id_changes_without_a_reboot(tmp_path: Path) -> None:
    for machine_id in "abc":
        run_node(tmp_path / "node", machine_id)


@pytest.mark.usefixtures("on_a_machine")
def test_a_directory_moved_to_another_machine_is_refused_until_adopted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_node(tmp_path, "a")
    reboot(monkeypatch)
    with pytest.raises(DataDirectoryError, match=f"another machine.*tauraft --data-dir {tmp_path} adopt"):
        prepare(tmp_path, "b")
    monkeypatch.setattr(data_dir, "read_machine_id", lambda: "b")
    done = CliRunner().invoke(root, ["--data-dir", str(tmp_path), "adopt"])
    assert done.exit_code == 0 and "belongs to this machine now" in done.output
    assert prepare(tmp_path, "b").read_identity() == b"key"
    monkeypatch.setattr(machine, "boot_id", lambda: "a boot of the old machine")
    with pytest.raises(DataDirectoryError, match="another machine"):
        prepare(tmp_path, "a")


@pytest.mark.usefixtures("in_a_container")
def test_a_copy_is_refused_in_a_container_too(tmp_path: Path) -> None:
    run_node(tmp_path / "node", "a")
    shutil.copytree(tmp_path / "node", tmp_path / "copy")
    with pytest.raises(DataDirectoryError, match="another machine"):
        prepare(tmp_path / "copy", "b")


def test_a_directory_without_a_machine_record_accepts_a_new_id_only_in_a_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_node(tmp_path, "a")
    (tmp_path / "machine").unlink()
    (tmp_path / "raft-a").mkdir()
    monkeypatch.setattr(machine, "is_container", lambda: False)
    with pytest.raises(DataDirectoryError, match="another machine"):
        prepare(tmp_path, "b")
    monkeypatch.setattr(machine, "is_container", lambda: True)
    run_node(tmp_path, "b")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has systemd")
def test_a_transient_machine_id_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If /etc is read-only, systemd mounts a temporary machine id over the file, and that id changes at each boot."""
    (tmp_path / "of-this-boot").write_text("1" * 32)
    monkeypatch.setattr(data_dir, "_ID_OF_THIS_BOOT", str(tmp_path / "of-this-boot"))
    monkeypatch.setattr(data_dir, "_MACHINE_ID_FILES", (str(tmp_path / "of-this-boot"),))
    assert read_machine_id() == ""


@pytest.mark.parametrize(
    ("mark", "mount", "is_one"),
    [
        ("", "/ / rw - ext4", False),
        (".dockerenv", "/ / rw - overlay", True),
        (".dockerenv", "/var/lib/docker/vfs/dir/1 / rw - ext4", True),
        (".dockerenv", "/ / rw shared:1 - ext4", False),  # a virtual machine that was made from an image
        ("run/.containerenv", "/ / rw shared:1 - fuse-overlayfs", True),
        ("", "/ / rw - overlay", True),
        ("run/systemd", "/ / rw - overlay", False),  # a real machine with an immutable root file system
    ],
)
def test_is_container_detects_engine_markers_and_overlay_roots(
    tmp_path: Path, mark: str, mount: str, is_one: bool
) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text(f"28 1 254:0 {mount} none rw\n29 28 0:5 / /proc rw - proc none rw\n")
    (tmp_path / "run").mkdir()
    if mark == "run/systemd":
        (tmp_path / "run/systemd/system").mkdir(parents=True)
    elif mark:
        (tmp_path / mark).touch()
    assert machine.is_container({}, f"{tmp_path}/") is is_one
    assert machine.is_container({"KUBERNETES_SERVICE_HOST": "10.0.0.1"}, f"{tmp_path}/")


@pytest.mark.usefixtures("in_a_container")
def test_containers_of_one_image_on_two_hosts_are_told_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    here = machine.whereabouts("a"), machine.whereabouts("")
    reboot(monkeypatch)
    assert {machine.whereabouts("a"), machine.whereabouts("")}.isdisjoint(here)
