"""Tests `tauraft session list` and `tauraft session end`."""

from __future__ import annotations

import asyncio
import json

from click.testing import CliRunner

from tauraft.cli.commands.sessions import session
from tauraft.facade.delegate import Delegate
from tauraft.keys import Rank
from tauraft.testing import MemoryCluster
from tests.cli.memory_cluster import cluster as cluster


def test_a_listed_session_can_be_ended(cluster: MemoryCluster) -> None:
    other = asyncio.run(Delegate(cluster, "http:billing", Rank.CLIENT).open_session(60, "worker-7"))
    first = json.loads(CliRunner().invoke(session, ["list", "--json", "--limit", "1"]).stdout)
    [listed] = json.loads(CliRunner().invoke(session, ["list", "--json", "--cursor", first["cursor"]]).stdout)[
        "sessions"
    ]
    assert listed["id"] == other.id
    ended = CliRunner().invoke(session, ["end", str(listed["id"])])
    assert ended.exit_code == 0
    assert f"session {other.id} 'worker-7' of http:billing (client) is revoked, and ends in" in ended.stdout


def test_an_unknown_session_and_a_wrong_cursor_are_reported(cluster: MemoryCluster) -> None:
    assert "there is no session 999" in CliRunner().invoke(session, ["end", "999"]).stdout
    assert "expected the cursor" in CliRunner().invoke(session, ["list", "--cursor", "x"]).stderr
