"""Runs `tauraft doctor` against real nodes."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.cluster.harness import Processes
from tests.polling import wait_until

pytestmark = pytest.mark.slow


def doctor(processes: Processes, directory: str) -> tuple[int, Any]:
    done = processes.tauraft(directory, "doctor")
    assert not done.stderr
    return done.returncode, json.loads(done.stdout)


def test_doctor_reports_healthy_unresponsive_and_leaderless_members(processes: Processes) -> None:
    nodes = processes.nodes(3, expect=3)
    code, found = doctor(processes, "d0")
    assert code == 0, found
    assert [one["role"] for one in found["members"]] == ["voter"] * 3
    assert all(one["sync_ms"] > 0 and one["free_bytes"] and abs(one["clock_off_s"]) < 1 for one in found["members"])
    assert not any(one["is_urgent"] for one in found["findings"])

    nodes[2].stop()  # a stopped process still accepts connections, but never answers
    code, found = doctor(processes, "d0")
    assert code == 1
    assert [one["error"] != "" for one in found["members"]].count(True) == 1
    assert "the cluster stops if one more voter fails: 2 of 3 voters answer" in [
        one["text"] for one in found["findings"]
    ]

    nodes[1].kill()

    def first() -> str:
        code, found = doctor(processes, "d0")
        assert code == 1
        return str(found["findings"][0]["text"])

    wait_until(lambda: first().startswith("there is no leader"), "who led notices that he is alone")
