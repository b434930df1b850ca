"""Tests that listing commands print one page on a terminal, report that there is more, and can continue from there."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from click.testing import CliRunner, Result

from tauraft.cli import listing
from tauraft.testing import MemoryCluster
from tauraft_plugins.cron.cli import cron
from tauraft_plugins.elections.cli import election
from tauraft_plugins.groups.cli import group
from tauraft_plugins.locks.cli import lock
from tauraft_plugins.queues.cli import queue
from tests.cli.memory_cluster import cluster

__all__ = ["cluster"]

COUNT = 7
LISTS: dict[str, tuple[Any, list[str], str, Callable[[MemoryCluster, str], Any]]] = {
    "locks": (lock, ["list"], "name", lambda cluster, name: cluster.lock(name).acquire()),
    "jobs": (cron, ["list"], "name", lambda cluster, name: cluster.schedules.put(name, "0 5 * * *")),
    "elections": (election, ["list"], "name", lambda cluster, name: cluster.election(name).campaign()),
    "members": (group, ["members", "g"], "id", lambda cluster, name: cluster.group("g").join(id=name)),
    "queues": (queue, ["list"], "name", lambda cluster, name: cluster.queue(name).put(b"item")),
}


@pytest.mark.parametrize("field", LISTS)
@pytest.mark.slow
def test_a_list_has_pages_on_a_terminal_and_is_whole_elsewhere(
    field: str, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    command, arguments, key, make = LISTS[field]
    names = [f"n{number}" for number in range(COUNT)]
    for name in names:
        make(cluster, name)

    def run(*options: str) -> Result:
        done = CliRunner().invoke(command, [*arguments, *options], catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done

    def names_in(told: dict[str, Any]) -> list[str]:
        return [one[key] for one in told[field]]

    assert len(run().stdout.splitlines()) == COUNT
    first = json.loads(run("--json", "--limit", "3").stdout)
    rest = json.loads(run("--json", "--cursor", first["cursor"]).stdout)
    assert (names_in(first), names_in(rest)) == (names[:3], names[3:])
    assert "cursor" not in rest and "cursor" not in json.loads(run("--json", "--limit", str(COUNT)).stdout)
    monkeypatch.setattr(listing, "is_terminal", lambda: True)
    monkeypatch.setattr(listing, "ON_A_TERMINAL", 5)
    shown = run()
    assert len(shown.stdout.splitlines()) == 5
    assert "there are more: continue with --cursor" in shown.stderr
    assert len(json.loads(run("--json").stdout)[field]) == COUNT
