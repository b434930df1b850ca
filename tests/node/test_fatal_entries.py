"""A log entry that crashes a node at each start is identified, and `tauraft recover --skip-entry` gets past it."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from tauraft.cli.main import root
from tauraft.errors import CommandFailed, Shutdown, TauraftError
from tauraft.fsm import Command
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.node.fatal_entries import MARKER_FILE, CrashMarker, OfflineReplay, naming_out_of_memory
from tauraft.protocol.system import Transaction
from tauraft.server.state_machine import Item
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Get, Put
from tests.node import halls
from tests.node.halls import NAME, NAMESPACE, Build, Built, Halls, node
from tests.primitives.harness import Harness

pytestmark = pytest.mark.usefixtures("old_levels")


def recover(directory: Path, *options: str) -> Result:
    command = ["-n", NAMESPACE, "--data-dir", str(directory), "recover", "--plugin", f"{halls.__name__}:Halls"]
    return CliRunner().invoke(root, [*command, *options])


def output_of(result: Result) -> str:
    return f"{result.output}{result.exception or ''}"


def advised(text: str) -> list[str]:
    """Return the last option and its value from the command that the error message ``text`` recommends."""
    found = re.search(r"`(tauraft .*?)`", text)
    assert found is not None, text
    return shlex.split(found[1])[-2:]


@pytest.mark.slow
def test_an_entry_that_runs_out_of_memory_is_named_and_can_be_skipped(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    with pytest.raises(TauraftError), node(directory) as cluster:
        cluster.submit(Build("small"))
        cluster.submit(Build("huge"))
    with pytest.raises(Shutdown, match=r"MemoryError.*acme\.halls/Build while applying log entry \d+") as again:
        node(directory).start()
    skip = advised(str(again.value))
    assert advised(output_of(recover(directory, "--yes"))) == skip, "recover skips nothing by itself"
    assert "matches nothing" in output_of(recover(directory, "--yes", *skip, "--skip-entry", f"1:{NAME}"))
    assert "matches nothing" in output_of(recover(directory, "--yes", *skip, "--skip-entry", f"999:{NAME}"))
    assert "expected INDEX:PLUGIN" in recover(directory, "--skip-entry", "5").output
    assert f"{NAME}/Build" in recover(directory, "--dry-run", *skip).output
    assert recover(directory, "--yes", *skip).exit_code == 0
    with node(directory) as cluster:
        assert cluster.query(Built()) == ("small",)


@pytest.mark.slow
def test_a_handler_that_is_fatal_when_recovery_ends_the_sessions_can_be_skipped_too(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    with pytest.raises(TauraftError), node(directory) as cluster:
        cluster.submit(Build("haunted"))
        cluster.submit(Build("huge"))
    skips = advised(output_of(recover(directory, "--yes")))
    second = output_of(recover(directory, "--yes", *skips))
    assert f"{NAME}/session_ended" in second
    assert recover(directory, "--yes", *skips, *advised(second)).exit_code == 0


@pytest.mark.slow
def test_an_entry_that_kills_the_process_is_named_by_a_later_start(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    program = [sys.executable, halls.__file__, str(directory)]
    runs = [subprocess.run(program, capture_output=True, text=True, timeout=60, check=False) for _ in range(3)]
    assert [run.returncode for run in runs] == [-signal.SIGKILL] * 3
    assert f"died in the handler {NAME}/Build" in runs[2].stderr, "it is logged before the entry is tried again"
    with pytest.raises(Shutdown, match="an earlier process died") as refused:
        node(directory).start()
    with pytest.raises(Shutdown, match="MemoryError"):  # the next start tries the entry again
        node(directory).start()
    assert recover(directory, "--yes", *advised(str(refused.value))).exit_code == 0
    with node(directory) as cluster:
        cluster.submit(Build("new"))
        assert cluster.query(Built()) == ("new", "small")
        assert not list(directory.glob(f"raft-halls/{MARKER_FILE}")), "nothing is written once the log is replayed"


@pytest.mark.slow
def test_a_handler_that_kills_the_leader_before_it_is_logged_gets_its_plugin_suspended(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    program = [sys.executable, halls.__file__, str(directory), "8"]
    runs = [subprocess.run(program, capture_output=True, text=True, timeout=60, check=False) for _ in range(3)]
    assert [run.returncode for run in runs] == [-signal.SIGKILL, -signal.SIGKILL, 1]
    assert (
        f"PluginSuspended: {NAME} is suspended" in runs[2].stderr
        and "died twice in its handler Build" in runs[2].stderr
    )
    with node(directory, 8) as cluster:
        cluster.kv.put("k", b"v")
        cluster.resume_plugin(NAME)
        with pytest.raises(CommandFailed, match="OutOfMemory"):  # in this process, the handler raises MemoryError
            cluster.submit(Build("huge"))
        assert cluster.query(Built()) == ("small",)


def test_skipping_leaves_the_other_commands_of_the_entry_alone(tmp_path: Path) -> None:
    replica = Harness(Halls, KeyValue)
    alice = replica.open()
    index = replica.machine.applied_index + 1
    replay = OfflineReplay(replica.machine, [(index, NAME)], str(tmp_path), NAMESPACE, str(tmp_path))
    with replay.watching():
        commands = enumerate([Build("huge"), Put("k", b"v")], 100)
        replica.commit([Item(alice.id, sequence, 0, 0, encode_message(one)) for sequence, one in commands])
        alice.run(Build("later"))
    assert replay.skipped == [(index, NAME, "Build")]
    assert replica.query(Get("k")) is not None and replica.query(Built()) == ("later",)
    assert CommandFailed.code.encode() in replica.machine.answers.stored(alice.id, 100).data  # type: ignore[union-attr]


def test_recovery_reports_the_handler_of_the_last_crash_once(tmp_path: Path) -> None:
    machine = Harness(Halls).machine
    marker = CrashMarker(str(tmp_path))
    marker.watch(machine)
    machine.tables.begin()
    marker.entering((NAME, "Build"))
    marker.close()
    with pytest.raises(Shutdown, match=f"{NAME}/Build"):
        OfflineReplay(machine, [], str(tmp_path), NAMESPACE, str(tmp_path)).report_last_death()
    OfflineReplay(machine, [], str(tmp_path), NAMESPACE, str(tmp_path)).report_last_death()


def test_a_handler_that_returned_is_not_blamed_for_a_later_death(tmp_path: Path) -> None:
    replica = Harness(Halls)
    marker = CrashMarker(str(tmp_path))
    marker.watch(replica.machine)
    replica.open().run(Build("small"))
    marker.close()
    assert (tmp_path / MARKER_FILE).exists() and CrashMarker(str(tmp_path)).last_death is None


@pytest.mark.parametrize("command", [Build("small"), Transaction((encode_message(Build("small")),))])
def test_running_out_of_memory_while_encoding_an_answer_names_the_handler(
    command: Command[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Harness(Halls)
    alice = replica.open()
    monkeypatch.setattr(
        "tauraft.server.state_machine.runner.encode_answer", lambda message, value: halls.exhaust_memory()
    )
    with pytest.raises(Shutdown, match=f"{NAME}/Build"), naming_out_of_memory(replica.machine, NAMESPACE, None):
        alice.run(command)
