"""Tests that real members with automatic backups keep their whole SQL history through rolling restarts."""

from __future__ import annotations

import pytest

from tests.cluster.harness import Processes, Worker
from tests.cluster.voters import voters
from tests.polling import wait_until

pytestmark = pytest.mark.soak


def wait_for_writes(writer: Worker) -> None:
    count = "len(kept['writes'].acknowledged)"
    wanted = writer.ask(count) + 50
    wait_until(lambda: writer.ask(count) >= wanted, "writes are acknowledged", timeout_s=60)


def test_three_rolling_restarts_under_load_leave_no_gap(processes: Processes) -> None:
    (backups := processes.directory / "backups").mkdir()
    members = voters(processes, expect=3, backup_url=str(backups), timeout=60, session_ttl=60)
    then = members[0].ask("cluster.kv.put('price', '10')")
    members[0].ask("cluster.kv.put('price', '20')")
    written = []
    for turn in range(9):
        place, writer = turn % 3, members[(turn + 1) % 3]
        writer.ask(f"kept.update(writes=Writes(cluster, 'load/{turn}', timeout=60))")
        wait_for_writes(writer)
        assert members[place].end() == 0
        wait_for_writes(writer)
        members[place] = processes.again(members[place])
        members[place].ask("cluster.get('price') is None")  # waits until the member has caught up
        outcome = writer.ask("kept['writes'].end()")
        assert not outcome["errors"]
        written += outcome["keys"]
    past = "SELECT key, decode(value) FROM kv"
    changes = "SELECT key FROM history WHERE view = 'tauraft_kv_kv' ORDER BY revision"
    for member in members:
        assert member.ask(f"cluster.as_of(revision={then}).sql({past!r}).rows") == [["price", "10"]]
        assert member.ask(f"[key for (key,) in cluster.sql({changes!r})]") == ["price", "price", *written]
