"""What `tauraft members` and `tauraft status` say about members that are cut off, or that do not vote."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from dataclasses import replace

import pytest

from tauraft.cli import Target
from tauraft.cli.commands import cluster as commands
from tauraft.cli.main import main
from tauraft.testing import MemoryCluster, SimulatedCluster


def run(line: str, capsys: pytest.CaptureFixture[str]) -> tuple[str, str]:
    with pytest.raises(SystemExit) as ended:
        main(line.split())
    assert not ended.value.code
    out, err = capsys.readouterr()
    return out, err


def test_members_tells_only_a_terminal_that_a_member_is_out_of_reach(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with SimulatedCluster() as cluster:
        client = cluster.client(0)
        monkeypatch.setattr(Target, "client", lambda *_, **__: nullcontext(client))

        def notice(line: str, *, is_terminal: bool = True) -> str:
            monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
            return run(line, capsys)[1]

        assert notice("members") == ""
        cluster.kill(2)
        cluster.advance(10)
        assert "is not reachable. `tauraft doctor` checks the connections." in notice("members")
        assert notice("--json members") == notice("members", is_terminal=False) == ""


def test_status_says_that_it_counts_the_hosts_of_the_voters_if_there_are_learners(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with MemoryCluster() as cluster:
        found = replace(cluster.status(), hosts=1, disks=1)
    monkeypatch.setattr(commands, "_read_status", lambda target: found)
    assert "members   1 on 1 host(s), 1 disk(s)" in run("status", capsys)[0]
    found = replace(found, members=(*found.members, replace(found.members[0], role="learner", host="other")))
    assert "members   2 on 1 host(s), 1 disk(s)" in run("status", capsys)[0]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert "members   2  voters 1 on 1 host(s), 1 disk(s)" in run("status", capsys)[0]
