"""Starts a cluster of real processes in which every member votes."""

from __future__ import annotations

from typing import Any

from tests.cluster.harness import Processes, Worker
from tests.polling import wait_until

ROLES = "[m.role for m in cluster.members()]"


def voters(processes: Processes, count: int = 3, **options: Any) -> list[Worker]:
    """Start ``count`` members, wait until all of them are voters, and return them with the leader first."""
    started = processes.nodes(count, **{"expect": count, **options})
    wait_until(lambda: started[0].ask(ROLES) == ["voter"] * count, "all founders become voters")
    return sorted(started, key=lambda node: not node.ask("cluster.is_leader"))
