"""Every command output that a page shows is compared with the real one.

A *scenario* sets up the situation that a page describes, runs the page's own command lines, and returns what each of
them printed. When a page gains an output, write a scenario for it and add it to ``SCENARIOS``.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tauraft.errors import Shutdown, TauraftError
from tests.archives import extract
from tests.cluster.harness import Processes, Worker
from tests.docs import pages
from tests.docs.outputs import ShownOutput, matches, shown_outputs
from tests.docs.pages import DOCS, PAGES, ROOT, named, on_each, snippets
from tests.node import halls
from tests.polling import wait_until
from tests.released.old_members import imitate_old_members
from tools.quick_python import run

NAMESPACE = "/raft/app"
TIMEOUT_S = 60.0


@pytest.fixture
def processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Processes]:
    started = Processes(tmp_path)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(started.state))
    yield started
    started.end()


def python_arguments(command: str) -> list[str]:
    assert command.startswith("tauraft "), command
    return ["-m", *shlex.split(command)]


def output_of(processes: Processes, command: str) -> str:
    """Run an idempotent ``tauraft`` command, and repeat it if it fails: on a busy machine it may time out."""
    arguments = [sys.executable, *python_arguments(command)]

    def attempt() -> subprocess.CompletedProcess[str] | None:
        done = run(arguments, env=processes.environment, cwd=processes.directory, text=True, timeout=TIMEOUT_S)
        print(done.stderr, end="")  # pytest shows this if the test fails
        return None if done.returncode else done

    succeeded: subprocess.CompletedProcess[str] = wait_until(attempt, f"`{command}` succeeds", timeout_s=TIMEOUT_S)
    return succeeded.stdout


def start_node(processes: Processes) -> Worker:
    """Start a single member in the default data directory, whose session survives a pause of the machine."""
    node = processes.begin(NAMESPACE, force_bootstrap=True, session_ttl=120)
    node.answer(TIMEOUT_S)
    return node


def lines_of_watch(processes: Processes, command: str, node: Worker, *changes: str) -> str:
    """Return the first line of a ``watch`` command, and the line that follows each change, evaluated in ``node``."""
    watch = processes.start(python_arguments(f"{command} --timeout {TIMEOUT_S:g}"))
    lines = [watch.line(TIMEOUT_S)]
    for change in changes:
        node.ask(f"({change}) and None", TIMEOUT_S)
        lines.append(watch.line(TIMEOUT_S))
    watch.kill()
    return "\n".join(lines)


PUT = "cluster.queue('mail').put(b'ada@example.org', id='welcome/7')"
CLAIM = "kept.setdefault('job', cluster.queue('mail').claim(visibility=600))"
NACK = "kept['job'].nack(reason='try again')"


def three_held_locks(processes: Processes, command: str) -> list[str]:
    start_node(processes).ask(
        "kept.update({name: cluster.lock(name).acquire() for name in ('backup', 'billing', 'report')})", TIMEOUT_S
    )
    return [output_of(processes, command)]


def an_item_that_is_put_claimed_and_returned(processes: Processes, command: str) -> list[str]:
    return [lines_of_watch(processes, command, start_node(processes), PUT, CLAIM, NACK)]


def a_watch_that_is_resumed(processes: Processes, first: str, resumed: str) -> list[str]:
    node = start_node(processes)
    before = lines_of_watch(processes, first, node, PUT)
    node.ask(f"({CLAIM}) and None", TIMEOUT_S)
    revision = json.loads(before.splitlines()[-1])["revision"]
    return [before, lines_of_watch(processes, re.sub(r"--since \d+", f"--since {revision}", resumed), node)]


def a_running_node(processes: Processes, *commands: str) -> list[str]:
    start_node(processes)
    return [output_of(processes, command) for command in commands]


def a_node_that_serves_http(processes: Processes, command: str) -> list[str]:
    up = f"tauraft --json up {NAMESPACE} --http 127.0.0.1:0 --preset local --force-bootstrap"
    address = json.loads(processes.start(python_arguments(up)).line(TIMEOUT_S))["http"]
    assert "http://127.0.0.1:8080/" in command
    arguments = [*shlex.split(command.replace("127.0.0.1:8080", address)), "--fail", "--noproxy", "*"]

    def answer() -> str:
        return subprocess.run(arguments, capture_output=True, text=True, timeout=TIMEOUT_S, check=False).stdout

    return [wait_until(answer, "the node is ready", timeout_s=TIMEOUT_S)]


def a_stopped_node(processes: Processes, command: str) -> list[str]:
    assert start_node(processes).end(TIMEOUT_S) == 0
    return [output_of(processes, command)]


def error_of_a_crashed_node(directory: Path) -> str:
    """Commit a log entry whose handler runs out of memory, and return the error of the node's next start."""
    with pytest.MonkeyPatch.context() as patch:
        imitate_old_members(patch)
        cluster = halls.node(directory)
        cluster.start(timeout=TIMEOUT_S)
        with pytest.raises(TauraftError), closing(cluster):
            cluster.submit(halls.Build("huge"), timeout=TIMEOUT_S)
        with pytest.raises(Shutdown) as raised:
            halls.node(directory).start(timeout=TIMEOUT_S)
        return str(raised.value)


def a_log_entry_that_crashes_the_node(processes: Processes, command: str) -> list[str]:
    directory = processes.directory / "node"
    (index,) = re.findall(r"--skip-entry (\d+):", error_of_a_crashed_node(directory))
    command = re.sub(r"--skip-entry \d+:", f"--skip-entry {index}:", command)
    command = command.replace(NAMESPACE, f"{halls.NAMESPACE} --data-dir node")
    printed = output_of(processes, f"{command} --plugin {halls.__name__}:Halls")
    return [printed.replace(halls.NAMESPACE, NAMESPACE)]


def data_of_the_first_release(processes: Processes, command: str) -> list[str]:
    extract(ROOT / "tests" / "released" / "816798e.tar.gz", processes.directory)
    # The recorded cluster has another name, and ran a plugin.
    processes.environment["PYTHONPATH"] += f":{ROOT / 'examples' / 'acme_counter' / 'v1' / 'src'}"
    command = re.sub(r"--data-dir \S+", "--data-dir d0", command).replace(NAMESPACE, "/raft/kept")
    return [output_of(processes, f"{command} --plugin acme_counter.fsm").replace("/raft/kept", NAMESPACE)]


# The page, a regular expression that selects commands on it, and the scenario that receives these commands.
SCENARIOS: list[tuple[str, str, Callable[..., list[str]]]] = [
    ("docs/reference/cli.md", "lock list", three_held_locks),
    ("docs/reference/cli.md", "queue watch", a_watch_that_is_resumed),
    ("docs/operations/monitoring.md", "^curl .*/readyz", a_node_that_serves_http),
    ("docs/reference/queue-details.md", "queue watch", an_item_that_is_put_claimed_and_returned),
    ("docs/operations/recovery.md", "recover --dry-run$", a_stopped_node),
    ("docs/reference/recovery-details.md", "recover --dry-run --skip-entry", a_log_entry_that_crashes_the_node),
    ("docs/operations/recovery.md", "kv (put|get) recovery-check", a_running_node),
    ("docs/reference/older-versions.md", "migrate --dry-run", data_of_the_first_release),
]

# The `text` fences that have no mark, by page and beginning, and the test that compares each one.
FATAL_ENTRY = "the process ran out of memory"
UNMARKED_TEXT = [
    ("docs/reference/recovery-details.md", FATAL_ENTRY),  # test_a_crashed_node_reports_what_the_page_shows
    ("docs/integrations/libp2p.md", "b'hello'"),  # tests/examples/test_libp2p_host.py
    ("docs/internals/log-and-disks.md", "<data dir>/"),  # not an output: a diagram
    ("docs/start/tutorial.md", "kill -9 <"),  # not an output: a command with a placeholder
]
LANGUAGES_OF_SOURCE_CODE = {"python", "sql", "toml", "ini", "nginx", "haproxy", "yaml", "js"}


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("page", "selector", "scenario"), SCENARIOS, ids=[f"{page} {scenario.__name__}" for page, _, scenario in SCENARIOS]
)
def test_commands_print_what_the_page_shows(
    page: str, selector: str, scenario: Callable[..., list[str]], processes: Processes
) -> None:
    outputs = [one for one in shown_outputs(ROOT / page) if re.search(selector, one.command)]
    assert outputs, f"{page} no longer shows an output of `{selector}`"
    for shown, printed in zip(outputs, scenario(processes, *(one.command for one in outputs)), strict=True):
        assert matches(shown.text, printed), f"{shown.where}\nshows:\n{shown.text}but prints:\n{printed}"


@pytest.mark.slow
def test_a_crashed_node_reports_what_the_page_shows(processes: Processes) -> None:
    (shown,) = [
        one for one in snippets(DOCS / "reference/recovery-details.md", "text") if one.text.startswith(FATAL_ENTRY)
    ]
    error = error_of_a_crashed_node(processes.directory / "node")
    assert matches(shown.text, error), f"{shown.where}\nshows:\n{shown.text}but the error is:\n{error}"


def is_compared(shown: ShownOutput) -> bool:
    if shown.page in ("docs/http/json-api.md", "docs/http/api-tokens.md"):  # tests/http/api/test_page.py
        return bool(shown.command) and shown.fence.mark != "started"
    if (shown.page, shown.command) == ("README.md", "make demo"):  # tests/cli/commands/test_demo.py
        return True
    return any(page == shown.page and re.search(selector, shown.command) for page, selector, _ in SCENARIOS)


def untested_outputs(page: Path) -> list[str]:
    """Return where a page has an output that no test compares, or a fence that may hide one."""
    untested = [one.where for one in shown_outputs(page) if not is_compared(one)]

    unmarked = [beginning for name, beginning in UNMARKED_TEXT if name == named(page)]
    for fence in snippets(page, "text"):
        # test_snippets.py compares marked fences, but runs only the README and the pages of the manual that have code.
        is_run = (page.name == "README.md" or DOCS in page.parents) and snippets(page, "python", "sql")
        if fence.mark == "from" or (fence.mark == "output" and is_run):
            continue
        if unmarked and fence.text.startswith(unmarked[0]):
            del unmarked[0]
        else:
            untested.append(fence.where)

    # No test reads a fence in another language or without one. A name in braces is a directive, such as {warning}.
    understood = {one.line for one in snippets(page, "console", "text", *LANGUAGES_OF_SOURCE_CODE)}
    lines = enumerate(page.read_text(encoding="utf-8").splitlines(), 1)
    borders = [(number, line) for number, line in lines if line.lstrip(" >").startswith(("```", "~~~"))]
    return untested + [
        f"{named(page)}:{number}" for number, line in borders[::2] if number not in understood and "```{" not in line
    ]


@on_each(PAGES)
def test_every_output_on_a_page_is_compared_by_a_test(page: Path) -> None:
    assert untested_outputs(page) == [], "add a scenario to SCENARIOS, or mark Python's output with <!-- output -->"


@pytest.mark.parametrize(
    ("fence", "untested"),
    [
        ("```console\n$ tauraft up /raft/app \\\n    --expect 3\n$ tauraft status\n```\n", []),
        ("```console\n$ tauraft up\n$ tauraft status\nall is well\n```\n", ["new.md:1 $ tauraft status"]),
        ("1. Run:\n\n   ```console\n   $ tauraft status\n   all is well\n   ```\n", ["new.md:3 $ tauraft status"]),
        ("```console\nall is well\n```\n", ["new.md:1 $ "]),
        ("```text\nall is well\n```\n", ["new.md:1"]),
        ("<!-- output -->\n```text\nall is well\n```\n", ["new.md:2"]),
        ('```json\n{"ok": true}\n```\n', ["new.md:1"]),
        ("```\nall is well\n```\n", ["new.md:1"]),
    ],
)
def test_an_output_block_without_a_test_is_detected(
    fence: str, untested: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    (tmp_path / "new.md").write_text(fence, encoding="utf-8")
    assert untested_outputs(tmp_path / "new.md") == untested


@pytest.mark.parametrize(
    ("shown", "printed", "is_match"),
    [
        ("12 mail: claimed, token 12, attempt 1\n", "7 mail: claimed, token 7, attempt 1\n", True),
        ("12 mail: claimed, token 12, attempt 1\n", "7 mail: claimed, token 7, attempt 2\n", False),
        ("12 mail: claimed, token 12\n", "7 mail: taken, token 7\n", False),
        ("12 mail: claimed, token 12\n", "7 mail: claimed, token None\n", False),
        ("first\nlast\n", "first\nsecond\nlast\n", False),
        ("first\n", "first\nsecond\n", False),
        ("first\n...\nlast\n", "first\nsecond\nthird\nlast\n", True),
        ('{"a": 1, ...}\n', '{"a": 1, "b": 2}\n', True),
        ('{"a": 1, ...}\n', '{"a": 1, "b": 2}\n{"c": 3}\n', False),
    ],
)
def test_the_output_matcher_ignores_only_log_positions_times_and_omitted_text(
    shown: str, printed: str, is_match: bool
) -> None:
    assert matches(shown, printed) is is_match
