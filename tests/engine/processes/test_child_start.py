"""Tests that the start of a child process depends neither on the host's limits nor on the working directory."""

from __future__ import annotations

import fcntl
import marshal
import os
import subprocess
import sys
from unittest import mock

import pytest

from tauraft.cli.commands import demo
from tauraft.engine.processes import spawned_call
from tauraft.engine.supervisor import Supervisor


def test_a_command_closes_only_the_open_descriptors_under_a_huge_limit(monkeypatch):
    def closerange(first, end, real=os.closerange):
        assert end < 100_000, "some Pythons would close each of these numbers"
        real(first, end)

    monkeypatch.setattr(os, "sysconf", lambda name, real=os.sysconf: 1 << 30 if name == "SC_OPEN_MAX" else real(name))
    monkeypatch.setattr(os, "closerange", closerange)
    with open(os.devnull) as file:
        inheritable = fcntl.fcntl(file, fcntl.F_DUPFD, 200)
    try:
        command = ["sh", "-c", "test -e /dev/fd/1 && test ! -e /dev/fd/$0", str(inheritable)]
        assert Supervisor("test", 1).run_command(command, env=os.environ) == 0
    finally:
        os.close(inheritable)


def test_a_command_may_name_a_standard_stream_or_a_closed_descriptor():
    command = ["sh", "-c", "test -e /dev/fd/1 && test -e /dev/fd/$0 && test ! -e /dev/fd/999999", "2"]
    assert Supervisor("test", 1).run_command(command, env=os.environ) == 0


@pytest.mark.parametrize("is_inheritable", [True, False])
def test_a_command_gets_a_descriptor_that_it_names_only_if_that_is_inheritable(is_inheritable):
    with open(os.devnull) as file:
        os.set_inheritable(file.fileno(), is_inheritable)
        code = Supervisor("test", 1).run_command(["test", "-e", f"/dev/fd/{file.fileno()}"], env=os.environ)
    assert (code == 0) == is_inheritable


def command_of_demo_node(folder):
    node = mock.Mock(log_path=folder / "log")
    with mock.patch.object(subprocess, "Popen", side_effect=InterruptedError) as start, pytest.raises(InterruptedError):
        demo.Node.start(node)
    return start.call_args.args[0]


def test_a_demo_node_does_not_import_from_the_working_directory(tmp_path):
    (tmp_path / "queue.py").write_text("raise SystemExit(7)", "utf-8")
    command = command_of_demo_node(tmp_path)
    interpreter = command[: command.index("-c")]
    assert subprocess.run([*interpreter, "-c", "import queue"], cwd=tmp_path, check=False).returncode == 0


def test_a_demo_node_imports_the_tauraft_that_runs_the_demo(tmp_path):
    """After `pip install --target`, the interpreter by itself finds no tauraft, or another one."""
    (tmp_path / "tauraft.py").write_text("raise SystemExit(7)", "utf-8")
    python, *arguments = command_of_demo_node(tmp_path)
    command = [python, "-S", *arguments[: arguments.index("--json")], "--version"]
    others = [entry for entry in sys.path if not os.path.isdir(os.path.join(entry, "tauraft"))]
    path = os.pathsep.join([str(tmp_path), *others])
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=os.environ | {"PYTHONPATH": path}) as node:
        assert node.wait() == 0


def test_a_spawned_job_does_not_import_from_the_working_directory(tmp_path):
    for name in sys.stdlib_module_names:
        (tmp_path / f"{name}.py").write_text("print('imported', __name__)", "utf-8")
    (tmp_path / "request").write_bytes(marshal.dumps([os.path.abspath(entry) for entry in sys.path]))
    with (tmp_path / "request").open("rb") as request:
        command = spawned_call.command(sys.executable, 0, 1, 2)
        command = [part.replace("; main(", "; print('ready'); sys.exit(); main(") for part in command]
        assert subprocess.check_output(command, stdin=request, cwd=tmp_path) == b"ready\n"
