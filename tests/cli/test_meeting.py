"""Tests the effects and the output of `tauraft election`, `barrier` and `group` against one real node."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.cli.shell import NAMESPACE, Shell, shell as shell
from tests.polling import wait_until
from tools.quick_python import QuickPython

pytestmark = pytest.mark.slow


def started(shell: Shell, *arguments: str) -> subprocess.Popen[str]:
    return QuickPython(shell.command(*arguments), stdout=subprocess.PIPE, text=True, env=shell.environment)


def ended(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.communicate()


def test_election_run_leads_while_its_command_runs_and_info_shows_the_leader(shell: Shell) -> None:
    assert shell.run("election", "info", "boss").returncode == 1, "nobody leads"
    watcher = started(shell, "--json", "election", "watch", "boss")
    assert watcher.stdout is not None
    assert json.loads(watcher.stdout.readline())["leader"] is None
    script = "import os, sys; print(os.environ['TAURAFT_TOKEN'], flush=True); sys.stdin.read(); sys.exit(3)"
    leads = QuickPython(
        shell.command("election", "run", "boss", "--value", "one", "--", sys.executable, "-c", script),
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=shell.environment,
    )  # fmt: skip
    assert leads.stdout is not None and leads.stdin is not None
    try:
        token = int(leads.stdout.readline())
        stands = started(shell, "election", "run", "boss", "--", "true")
        wait_until(lambda: bool(shell.json("election", "info", "boss")["candidates"]), "it stands", timeout_s=20)
        found = shell.json("election", "info", "boss")["leader"]
        assert isinstance(found, dict)
        assert (found["value"], found["value_base64"], found["token"]) == ("one", "b25l", token)
        assert "1 waiting" in shell.run("election", "info", "boss").stdout
        for timeout in ("0", "1.5"):
            assert shell.run("--timeout", timeout, "election", "run", "boss", "--", "true").returncode == 124
        listed = shell.json("election", "list")["elections"]
        assert isinstance(listed, list) and [one["name"] for one in listed] == ["boss"]
        leads.stdin.close()
        assert leads.wait(20) == 3, "the command's own"
        assert stands.wait(20) == 0
        stands.communicate()
        said = [json.loads(watcher.stdout.readline()) for _ in range(3)]
        assert [one["leader"] and one["leader"]["value"] for one in said] == ["one", "", None]
        assert shell.run("election", "list").stdout.strip() == "no election has a leader"
        again = started(shell, "--json", "election", "watch", "boss", "--since", str(said[0]["revision"]))
        assert again.stdout is not None
        assert [json.loads(again.stdout.readline()) for _ in range(2)] == said[1:], "what came after that revision"
        ended(again)
    finally:
        leads.kill()
        leads.wait()
        leads.stdout.close()
        ended(watcher)


@pytest.mark.parametrize("command", ["lock run", "election run", "group join"])
def test_a_timeout_of_zero_runs_the_command_if_nothing_has_to_be_waited_for(shell: Shell, command: str) -> None:
    assert shell.run(*command.split(), "free", "--timeout", "0", "--", "sh", "-c", "exit 7").returncode == 7


def test_a_timeout_of_zero_is_refused_by_a_command_that_never_waits(shell: Shell) -> None:
    done = shell.run("--timeout", "0", "election", "list")
    assert done.returncode == 2 and "--timeout must be over 0 for this command" in done.stderr


def test_barrier_commands_operate_gates_and_latches(shell: Shell) -> None:
    waits = started(shell, "barrier", "wait", "g")
    wait_until(lambda: bool(shell.json("barrier", "info", "g")["gate"]["waiters"]), "it waits", timeout_s=20)  # type: ignore[index, call-overload]
    assert "1 waiting: tauraft cli@" in shell.run("barrier", "info", "g").stdout
    assert shell.run("--timeout", "1.5", "barrier", "wait", "g").returncode == 124
    assert shell.run("barrier", "wait", "g", "--timeout", "0").returncode == 124
    watcher = started(shell, "--json", "barrier", "watch", "g", "--kind", "gate")
    assert watcher.stdout is not None
    assert json.loads(watcher.stdout.readline())["is_open"] is False
    assert shell.json("barrier", "open", "g") == {"name": "g", "is_open": True}
    assert waits.wait(20) == 0
    waits.communicate()
    opened = json.loads(watcher.stdout.readline())
    assert opened["is_open"] is True
    shell.json("barrier", "close", "g")
    assert json.loads(watcher.stdout.readline())["is_open"] is False
    ended(watcher)
    again = started(shell, "--json", "barrier", "watch", "g", "--kind", "gate", "--since", str(opened["revision"]))
    assert again.stdout is not None
    assert json.loads(again.stdout.readline())["is_open"] is False, "what came after that revision"
    ended(again)
    assert shell.json("barrier", "count-down", "l", "3", "--by", "2") == {"name": "l", "left": 1}
    assert shell.run("barrier", "count-down", "l", "4").returncode == 1, "another count"
    assert "latch l has 1 of 3 left" in shell.run("barrier", "info", "l").stdout
    assert shell.json("barrier", "reset", "l", "--latch") == {"name": "l", "reset": True}
    for command in ("abort", "reset"):
        assert shell.run("barrier", command, "nowhere").returncode == 1


def test_barrier_commands_show_abort_and_reset_a_cyclic_barrier(shell: Shell) -> None:
    script = (
        "import sys, tauraft\n"
        "with tauraft.Client(sys.argv[1], data_dir=sys.argv[2]) as client:\n"
        "    try:\n"
        "        client.cyclic_barrier('c', 2).wait()\n"
        "    except tauraft.BrokenBarrier as broken:\n"
        "        print(broken.who, flush=True)\n"
        "    sys.stdin.read()\n"
    )
    party = QuickPython(
        [sys.executable, "-c", script, NAMESPACE, str(shell.data_dir)],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=shell.environment,
    )  # fmt: skip
    try:
        wait_until(lambda: bool(shell.json("barrier", "info", "c")["cyclic"]), "it waits", timeout_s=20)
        assert "cyclic barrier c has 1 of 2 parties" in shell.run("barrier", "info", "c").stdout
        assert shell.json("barrier", "abort", "c") == {"name": "c", "aborted": True}
        assert party.stdout is not None and party.stdout.readline() == "None\n"
        assert "is broken" in shell.run("barrier", "info", "c").stdout
        rows = shell.json("sql", "SELECT name, is_broken FROM cyclic_barriers")["rows"]
        assert rows == [["c", True]]
        assert shell.json("barrier", "reset", "c") == {"name": "c", "reset": True}
        assert shell.json("barrier", "info", "c")["cyclic"] is None
    finally:
        party.kill()
        party.communicate()


def test_group_commands_join_list_and_watch_members(shell: Shell) -> None:
    watcher = started(shell, "--json", "group", "watch", "g")
    assert watcher.stdout is not None
    state = json.loads(watcher.stdout.readline())
    assert state == {"event": "state", "name": "g", "revision": state["revision"], "members": []}
    waits = "import sys; sys.stdin.read()"
    joined = QuickPython(
        shell.command("group", "join", "g", "--id", "a", "--metadata", "one", "--", sys.executable, "-c", waits),
        stdin=subprocess.PIPE, env=shell.environment,
    )  # fmt: skip
    try:
        came = json.loads(watcher.stdout.readline())
        assert came == {"event": "joined", "name": "g", "revision": came["revision"], "member": came["member"]}
        member = came["member"]
        assert (member["id"], member["metadata"], member["metadata_base64"]) == ("a", "one", "b25l")
        (listed,) = shell.json("group", "members", "g")["members"]  # type: ignore[misc]
        assert listed["token"] == member["token"] and "a: tauraft cli@" in shell.run("group", "members", "g").stdout
        assert shell.run("group", "join", "g", "--id", "a", "--timeout", "2", "--", "true").returncode == 1
        assert shell.json("sql", "SELECT name, id FROM group_members")["rows"] == [["g", "a"]]
        assert joined.stdin is not None
        joined.stdin.close()
        assert joined.wait(20) == 0
        went = json.loads(watcher.stdout.readline())
        assert (went["event"], went["member"]) == ("left", member)
        again = started(shell, "--json", "group", "watch", "g", "--since", str(came["revision"]))
        assert again.stdout is not None
        assert json.loads(again.stdout.readline()) == went, "what came after that revision"
        ended(again)
        assert shell.run("group", "partitions", "g").returncode == 1, "no worker"
    finally:
        joined.kill()
        joined.wait()
        ended(watcher)
