"""Tests real nodes that would found a cluster by accident, and those that resume or join in the same surroundings."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft.discovery import local_host
from tauraft.node.founding import evidence, other_homes
from tauraft.storage import pod_disk
from tauraft.storage.data_dir import encode_namespace

pytestmark = pytest.mark.slow
only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets and namespaces")


class Host:
    """A host on which programs run outside of any test, CI service or workspace, each with a chosen home."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root, self._monkeypatch = root, monkeypatch
        self.namespace = f"/raft/app{uuid.uuid4().hex}"  # all processes of this machine see the announcements
        # pytest sets its variable again for each phase of a test, so removing that one would not last.
        monkeypatch.setattr(evidence, "TEST_VARIABLES", ())
        for name in (*evidence.WORKSPACE_VARIABLES, "XDG_STATE_HOME", "TAURAFT_STATE_DIR"):
            monkeypatch.delenv(name, raising=False)
        self.log_in("home/ada")
        self.enter("elsewhere")

    def log_in(self, home: str) -> None:
        self._monkeypatch.setenv("HOME", str(self.root / home))

    def enter(self, folder: str) -> None:
        (self.root / folder).mkdir(parents=True, exist_ok=True)
        self._monkeypatch.chdir(self.root / folder)

    def enter_project(self) -> None:
        self.enter("project")
        Path("app.key").touch(0o600)
        Path("app.key").write_text("ab" * 32)
        Path("tauraft.toml").write_text('data_dir = "node"\nkey_file = "app.key"\n')

    def become_pod(self) -> None:
        self._monkeypatch.setattr(pod_disk, "ends_with_pod", lambda directory: True)

    def open(self, **options: Any) -> tauraft.Cluster:
        return tauraft.Cluster(self.namespace, preset="local", **options)

    def run(self, **options: Any) -> int:
        """Run a program that counts its runs, and return the count."""
        with self.open(**options) as cluster:
            return cluster.counter("runs").add()

    def refusal(self, **options: Any) -> str:
        with pytest.raises(tauraft.DataDirectoryError, match="no cluster was formed") as raised:
            self.run(**options)
        return str(raised.value)

    def command(self, *words: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "tauraft", "-n", self.namespace, *words]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
        return done.returncode, " ".join(done.stdout.split())


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


def below_settings_file(host: Host) -> None:
    host.enter_project()
    host.enter("project/scripts")


def beside_other_home(host: Host) -> None:
    host.log_in("home/service")
    host.run(expect=1)
    host.log_in("home/ada")


def after_project_has_run(host: Host) -> None:
    host.enter_project()
    host.run()
    host.enter("elsewhere")


SURROUNDINGS = [Host.become_pod, below_settings_file, beside_other_home, after_project_has_run]


def test_a_laptop_without_options_starts_silently(
    host: Host, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pod_disk, "is_container", lambda environment, root: False)
    assert [host.run(), host.run()] == [1, 2]
    assert caplog.messages == []


@pytest.mark.parametrize("arrange", SURROUNDINGS)
def test_every_start_is_refused_until_the_user_asks_for_a_cluster_of_one(
    host: Host, arrange: Callable[[Host], None]
) -> None:
    arrange(host)
    assert host.refusal() == host.refusal()
    assert host.run(expect=1) == 1


@pytest.mark.parametrize("arrange", SURROUNDINGS)
def test_an_existing_cluster_resumes(host: Host, arrange: Callable[[Host], None]) -> None:
    host.run()
    arrange(host)
    assert host.run() == 2


@pytest.mark.parametrize("arrange", [Host.become_pod, below_settings_file, beside_other_home])
def test_a_new_node_joins(host: Host, arrange: Callable[[Host], None]) -> None:
    arrange(host)
    with host.open(data_dir=host.root / "first", expect=1) as first:
        first.counter("runs").add()
        assert host.run() == 2


def test_the_log_status_and_doctor_repeat_a_refusal_until_a_start_succeeds(
    host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    host.become_pod()
    refusal = host.refusal()
    assert refusal in caplog.text
    for words in (["status"], ["doctor"], ["--timeout", "1", "status"]):
        code, output = host.command(*words)
        assert code and refusal in output
    host.run(expect=1)
    assert "no cluster was formed" not in host.command("status")[1]


def test_a_pod_is_refused_whichever_option_chose_its_directory(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.become_pod()
    assert "deleted together with this pod" in host.refusal(data_dir=host.root / "data")
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(host.root / "state"))
    assert "deleted together with this pod" in host.refusal()


def test_a_pod_may_use_a_directory_that_tempfile_has_made(host: Host) -> None:
    host.become_pod()
    with tempfile.TemporaryDirectory() as directory:
        assert host.run(data_dir=directory) == 1


def test_a_plain_container_starts_and_is_warned_once(
    host: Host, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pod_disk, "ends_with_container", lambda directory: True)
    assert [host.run(), host.run()] == [1, 2]
    assert caplog.text.count("is deleted when this container is removed") == 1


@pytest.mark.parametrize("remove", [lambda: os.unlink("tauraft.toml"), lambda: shutil.rmtree("node")])
def test_a_project_whose_file_or_data_is_gone_refuses_nobody(host: Host, remove: Callable[[], None]) -> None:
    host.enter_project()
    host.run()
    remove()
    host.enter("elsewhere")
    assert host.run() == 1


def test_a_trial_in_a_chosen_directory_refuses_nobody_after_it_has_ended(host: Host) -> None:
    assert [host.run(data_dir="trial"), host.run()] == [1, 1]


def test_a_project_with_its_own_settings_file_has_missed_none(host: Host) -> None:
    after_project_has_run(host)
    Path("tauraft.toml").touch()
    assert host.run() == 1


def test_an_older_default_cluster_waits_while_the_project_that_replaced_it_runs(host: Host) -> None:
    host.run()
    command = host.open()
    host.enter_project()
    with ThreadPoolExecutor(1) as threads, host.open(data_dir=Path.cwd() / "node") as service:
        host.enter("elsewhere")
        try:
            started = threads.submit(command.start, 60)
            assert "so this node waits until that one stops" in host.command("--timeout", "5", "status")[1]
            assert not started.done()
            service.close()
            assert started.result().counter("runs").add() == 2
        finally:
            command.close()


def test_a_default_cluster_that_ran_when_a_project_began_never_waits_for_it(host: Host) -> None:
    with host.open():
        host.enter_project()
        service = host.open(data_dir=Path.cwd() / "node", key_file=Path.cwd() / "app.key", discovery=[]).start()
    try:
        host.enter("elsewhere")
        host.open().start(20).close()
    finally:
        service.close()


@only_linux
def test_a_running_cluster_is_found_under_a_home_that_cannot_be_searched(host: Host) -> None:
    host.log_in("var/lib/service")
    with host.open():
        host.log_in("home/ada")
        assert f"process {os.getpid()} of this host already runs" in host.refusal()
    assert host.run() == 1


def test_a_running_cluster_in_a_temporary_state_directory_refuses_nobody(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        monkeypatch.setenv("TAURAFT_STATE_DIR", directory)
        with host.open():
            monkeypatch.delenv("TAURAFT_STATE_DIR")
            assert host.run() == 1


def test_the_home_of_a_listed_account_is_searched(host: Host) -> None:
    host.log_in("var/lib/service")
    host.run()
    host.log_in("root")
    Path("passwd").write_text(f"+\nservice:x:99:99::{host.root}/var/lib/service:/bin/false\n")
    assert other_homes.other_directory(host.namespace, "passwd").startswith(f"{host.root}/var/lib/service/")


def test_homes_in_a_directory_for_temporary_files_stay_apart(host: Host) -> None:
    beside_other_home(host)
    (host.root / "home").chmod(0o1777)
    assert host.run() == 1


@only_linux
def test_a_node_is_refused_beside_one_that_shares_only_its_state_directory(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    with host.open(data_dir="first"):
        real = local_host.name_of_space
        monkeypatch.setattr(local_host, "name_of_space", lambda kind: "net:[1]" if kind == "net" else real(kind))
        assert "a container with its own network" in host.refusal(data_dir="second")


@pytest.fixture
def set_aside(host: Host) -> Path:
    """Run a sole member once, back it up and set its data aside. Return the folder that has the data now."""
    with host.open(data_dir="node", expect=1) as cluster:
        cluster.counter("runs").add()
        assert host.command("--data-dir", "node", "backup", "backup.tar")[0] == 0
    assert host.command("--data-dir", "node", "set-aside")[0] == 0
    return Path("node", f"{encode_namespace(host.namespace)}.old-1").absolute()


def test_a_node_begins_empty_only_when_the_data_that_was_set_aside_is_gone(host: Host, set_aside: Path) -> None:
    assert str(set_aside) in host.refusal(data_dir="node", expect=1)
    set_aside.rename(host.root / "kept")
    assert host.run(data_dir="node", expect=1) == 1


def test_a_backup_can_be_restored_after_a_refusal(host: Host, set_aside: Path) -> None:
    host.refusal(data_dir="node", expect=1)
    assert host.command("--data-dir", "node", "restore", "backup.tar")[0] == 0
    assert "no cluster was formed" not in host.command("--data-dir", "node", "status")[1]
    assert host.run(data_dir="node", expect=1) == 2


def test_data_that_was_set_aside_can_be_put_back_after_a_refusal(host: Host, set_aside: Path) -> None:
    host.refusal(data_dir="node")
    set_aside.rename(set_aside.with_suffix(""))
    assert host.run(data_dir="node") == 2


def test_an_empty_backup_folder_does_not_excuse_data_that_was_set_aside(host: Host, set_aside: Path) -> None:
    (host.root / "backups").mkdir()
    assert str(set_aside) in host.refusal(data_dir="node", expect=1, backup_url=host.root / "backups")


def test_new_nodes_begin_empty_only_when_the_data_that_one_has_set_aside_is_gone(host: Host, set_aside: Path) -> None:
    nodes = [host.open(data_dir=name, expect=2) for name in ("node", "fresh")]
    with ThreadPoolExecutor(2) as threads:
        try:
            started = [threads.submit(node.start, 60) for node in nodes]
            assert str(set_aside) in host.command("--data-dir", "node", "--timeout", "8", "status")[1]
            assert not any(one.done() for one in started)
            set_aside.rename(host.root / "kept")
            assert [one.result().counter("runs").add() for one in started] == [1, 2]
        finally:
            for node in nodes:
                node.close()


def test_a_backup_can_be_restored_on_a_node_that_has_waited_for_others(host: Host, set_aside: Path) -> None:
    nodes = [host.open(data_dir=name, expect=2) for name in ("node", "fresh")]
    with ThreadPoolExecutor(2) as threads:
        try:
            for node in nodes:
                threads.submit(node.start, 60)
            assert str(set_aside) in host.command("--data-dir", "node", "--timeout", "8", "status")[1]
        finally:
            for node in nodes:
                node.close()
    assert host.command("--data-dir", "node", "restore", "backup.tar")[0] == 0


def test_nodes_whose_data_was_set_aside_report_a_failing_backup_storage(host: Host, set_aside: Path) -> None:
    host.run(data_dir="second", expect=1)
    assert host.command("--data-dir", "second", "set-aside")[0] == 0
    (host.root / "backups").touch()
    nodes = [host.open(data_dir=name, expect=2, backup_url=host.root / "backups") for name in ("node", "second")]
    with ThreadPoolExecutor(2) as threads:
        try:
            for node in nodes:
                threads.submit(node.start, 60)
            for name in ("node", "second"):
                status = host.command("--data-dir", name, "--timeout", "8", "status")[1]
                assert "until it can see whether there is a backup" in status
        finally:
            for node in nodes:
                node.close()


def test_a_node_that_waits_says_to_clear_its_new_folder_before_the_old_one_is_renamed() -> None:
    reason = evidence.why_not_empty("data/raft-app.old-1", "data", waits=True)
    assert reason.index("stop this node and run `tauraft set-aside`") < reason.index("remove `.old-N`")


def test_nodes_whose_data_was_set_aside_restore_an_automatic_backup_together(host: Host) -> None:
    (host.root / "backups").mkdir()
    host.run(data_dir="first", expect=1, backup_url=host.root / "backups")
    assert host.command("--data-dir", "first", "set-aside")[0] == 0
    host.run(data_dir="second", expect=1)
    assert host.command("--data-dir", "second", "set-aside")[0] == 0
    nodes = [host.open(data_dir=name, expect=2, backup_url=host.root / "backups") for name in ("first", "second")]
    with ThreadPoolExecutor(2) as threads:
        try:
            started = [threads.submit(node.start, 60) for node in nodes]
            assert [one.result().counter("runs").add() for one in started] == [2, 3]
        finally:
            for node in nodes:
                node.close()


def test_a_script_with_a_temporary_directory_ignores_a_settings_file_above_it(host: Host) -> None:
    host.enter("project")
    Path("tauraft.toml").write_text("expect = 3\n")
    host.enter("project/scripts")
    with tempfile.TemporaryDirectory() as directory:
        assert host.run(data_dir=directory) == 1
    assert "sets expect" in host.refusal(data_dir=host.root / "lasting")
