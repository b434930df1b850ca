"""Reads the state of cron jobs and queues for the facades' tests."""

from __future__ import annotations

from typing import Any

from tests.server.service.machine_replica import MachineHost


def states(cluster: Any, job: str = "job") -> list[str]:
    return [row.state for row in cluster.schedules.history(job)]


def waiters(host: MachineHost) -> int:
    assert host.replica is not None
    return len(host.replica.machine.state.fsms["tauraft.queues"].waiters)  # type: ignore[attr-defined]
