"""What the command line tells a new user: its help, hints after mistakes, and why no node answers."""

from __future__ import annotations

import pty
import re
import select
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fsspec.implementations.memory import MemoryFileSystem

import tauraft
from tauraft.cli import target
from tauraft.cli.files import written
from tauraft.cli.main import COMMANDS, SECTIONS, main
from tauraft.storage.data_dir import encode_namespace

Run = Callable[[str], tuple[object, str]]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a command line, and returns its exit code and all of its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(target, "NO_NODE_S", 0.05)

    def run(line: str) -> tuple[object, str]:
        with pytest.raises(SystemExit) as ended:
            main(line.split())
        return ended.value.code, "".join(capsys.readouterr())

    return run


def leave_data_of(namespace: str, state: Path) -> None:
    state.mkdir(mode=0o700, exist_ok=True)
    (state / encode_namespace(namespace) / encode_namespace(namespace)).mkdir(parents=True)


def test_ending_a_suspension_says_how_to_fire_the_failed_timers(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    client = SimpleNamespace(resume_plugin=lambda name: "suspended")
    monkeypatch.setattr(target.Target, "client", lambda self, **_: nullcontext(client))
    code, text = run("resume-plugin acme.store")
    assert code == 0 and "failed timers, run this again" in text


def test_the_help_lists_each_command_once_with_the_everyday_ones_first(run: Run) -> None:
    listed = re.findall(r"^  ([a-z][a-z-]+)  ", run("--help")[1], re.MULTILINE)
    in_sections = [name for names in SECTIONS.values() for name in names]
    assert listed[: len(in_sections)] == in_sections and len(set(listed)) == len(listed)
    assert set(COMMANDS) < set(in_sections) and {"up", "status", "kv", "lock", "cron"} < set(listed[:10])


def test_a_group_without_a_command_prints_only_its_help(run: Run) -> None:
    assert run("kv")[1] == run("kv --help")[1]


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("kv set a b", "Did you mean `tauraft kv put`?"),
        ("kv list", "Did you mean `tauraft kv keys`?"),
        ("kv lsit", "Did you mean `tauraft kv keys`?"),
        ("kv gte a", "Did you mean `tauraft kv get`?"),
        ("kv rm a", "Did you mean `tauraft kv delete`?"),
        ("lock ls", "Did you mean `tauraft lock list`?"),
        ("queue add q x", "Did you mean `tauraft queue put`?"),
        ("cron info x", "Did you mean `tauraft cron show`?"),
        ("explain lcok x", "Did you mean `tauraft explain lock`?"),
        ("counter incr a", "Did you mean `tauraft counter add`?"),
        ("counter set a 1", "The commands are add, get."),
        ("lock frobnicate", "The commands are break, info, list, run, watch."),
        ("stauts", "Did you mean `tauraft status`?"),
        ("locks", "Did you mean `tauraft lock`?"),
        ("start", "Did you mean `tauraft up`?"),
        ("get a", "Did you mean `tauraft kv get`?"),
        ("help", "Did you mean `tauraft --help`?"),
        ("stop", "send SIGTERM"),
        ("/raft/app status", "Pass the namespace with -n"),
        ("status /raft/app", "Pass the namespace with -n"),
        ("lock run x ls -l", "`tauraft lock run NAME -- ls -l`"),
        ("election run x ls --color", "`tauraft election run NAME -- ls -l`"),
        ("group join x sh -c true", "`tauraft group join NAME -- ls -l`"),
        ("kv put a -5", "Put `--` before an argument"),
        ("kv put a two words", "Put quotes around"),
    ],
)
def test_a_likely_mistake_gets_one_hint_and_is_still_a_usage_error(run: Run, line: str, hint: str) -> None:
    code, said = run(line)
    assert code == 2 and hint in said and said.count("Did you mean") <= 1


@pytest.mark.parametrize("line", ["frobnicate", "lock run x --frobnicate -- ls", "status extra", "kv get a --frob"])
def test_other_mistakes_get_no_hint(run: Run, line: str) -> None:
    assert re.fullmatch(r"tauraft: [^.?]*\. See `[^`]*--help`\.\n", run(line)[1])


def test_a_mistyped_namespace_is_the_first_remedy(run: Run, tmp_path: Path) -> None:
    for namespace in ("/raft/shop", "/raft/Cron_1/é"):
        leave_data_of(namespace, tmp_path / "state")
    code, said = run("-n /raft/shpo status")
    assert code == 3
    assert said.splitlines()[1:3] == [
        "  - This host has /raft/Cron_1/é (stopped), /raft/shop (stopped); did you mean /raft/shop?",
        "  - To start one, run your program, or `tauraft up /raft/shpo`, in another terminal.",
    ]
    assert "did you mean" not in run("-n /raft/mail status")[1]
    assert "To start one" in run("-n /raft/shop status")[1].splitlines()[1]
    assert "/raft/shop (stopped)" in run("status")[1]


def test_a_missing_node_may_belong_to_another_user(run: Run) -> None:
    assert "run this command as that user" in run("-n /raft/shop members")[1]


def test_the_command_that_starts_a_node_names_its_data_directory(run: Run, tmp_path: Path) -> None:
    assert f"`tauraft up /raft/shop --data-dir {tmp_path}/d`" in run(f"-n /raft/shop --data-dir {tmp_path}/d status")[1]


@pytest.mark.parametrize(
    ("options", "is_terminal", "is_reported"), [("", True, True), ("", False, False), ("--json", True, False)]
)
def test_only_a_terminal_is_told_that_a_command_waits_for_a_node(
    run: Run, monkeypatch: pytest.MonkeyPatch, options: str, is_terminal: bool, is_reported: bool
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    code, said = run(f"-n /raft/shop --timeout 0.3 {options} kv get a")
    assert code == 3 and "within 0.3 s" in said.splitlines()[-1]
    assert ("Waiting up to 0.3 s" in said) == is_reported == (len(said.splitlines()) > 1)


@pytest.mark.slow
def test_a_terminal_is_told_which_namespaces_a_running_node_has(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with tauraft.Cluster("/raft/shop", data_dir="node", expect=1, discovery=[]):
        assert "only /raft/shop; did you mean /raft/shop?" in run("-n /raft/shpo --data-dir node --timeout 1 status")[1]
        monkeypatch.setattr(target, "NO_NODE_S", 0)
        assert "Waiting" not in run("-n /raft/shop --data-dir node kv put a b")[1]


@pytest.mark.slow
def test_a_command_at_a_terminal_succeeds_if_the_node_starts_after_its_notice(tmp_path: Path) -> None:
    screen, terminal = pty.openpty()
    words = ["-n", "/raft/shop", "--data-dir", str(tmp_path / "node"), "--timeout", "60", "kv", "put", "a", "b"]
    with ThreadPoolExecutor(1) as threads, open(screen, "rb", 0) as reader, open(terminal, "wb") as writer:
        command = threads.submit(subprocess.run, [sys.executable, "-m", "tauraft", *words], stderr=writer)
        said = b""
        while b"Waiting up to 60 s" not in said:
            assert select.select([reader], [], [], 30)[0], said
            said += reader.read(4096)
        with tauraft.Cluster("/raft/shop", data_dir=tmp_path / "node", expect=1, discovery=[]):
            assert command.result().returncode == 0


class Unreachable(MemoryFileSystem):  # type: ignore[misc]
    """A storage whose errors are of its own type, like those of botocore."""

    protocol = "unreachable"

    def get_file(self, *arguments: Any, **options: Any) -> None:
        raise type("EndpointError", (Exception,), {})("no connection")


@pytest.fixture
def schemes(monkeypatch: pytest.MonkeyPatch) -> None:
    known = sys.modules["fsspec.registry"].known_implementations
    monkeypatch.setitem(known, "absent", {"class": "no_such_package.Files", "err": "Install no_such_package"})
    monkeypatch.setitem(known, "unreachable", {"class": f"{__name__}.Unreachable"})


@pytest.mark.usefixtures("schemes")
@pytest.mark.parametrize(
    ("url", "code", "cause"),
    [
        ("unreachable://bucket/app.tar", 1, "EndpointError: no connection"),
        ("absent://bucket/app.tar", 1, "Install no_such_package"),
        ("file:///no/such/app.tar", 1, "FileNotFoundError"),
        ("unknown://bucket/app.tar", 2, "Protocol not known"),
    ],
)
def test_a_url_that_cannot_be_read_causes_one_line(run: Run, url: str, code: int, cause: str) -> None:
    ended, said = run(f"restore {url}")
    assert ended == code and said.startswith(f"tauraft: could not use {url} (") and cause in said
    assert said.count("\n") == 1


@pytest.mark.parametrize("name", ["missing/app.tar", "."])
def test_a_file_that_cannot_be_written_is_named_as_the_user_did(tmp_path: Path, name: str) -> None:
    (tmp_path / "out").mkdir()
    path = str(tmp_path / "out" / name)
    with pytest.raises(OSError) as failure, written(path):
        pass
    assert failure.value.filename == path and ".partial" not in str(failure.value)
