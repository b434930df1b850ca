"""Tests that locks and TTLs are not cut short when idle members restart and the leader changes. Covers: SAFETY 15."""

from __future__ import annotations

import time

import pytest

from tests.cluster.harness import Processes, Worker, WorkerError
from tests.cluster.release_trees import lead
from tests.cluster.voters import voters
from tests.polling import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(400)]

IDLE_S = 60
# No session can be renewed without a majority, and a restart is slow on a busy machine.
SESSION_TTL_S = 40
DRIFT = 0.01


def stay_idle(member: Worker) -> None:
    """Let real time pass without any request. The length of this pause is the input of this test."""
    member.ask(f"time.sleep({IDLE_S})", 2 * IDLE_S)


def restart_two(processes: Processes, members: list[Worker]) -> list[Worker]:
    """Kill and restart the first two members, and return all three with the new leader first.

    The third member is paused meanwhile, so that the next leader is one that remembers no heartbeat.
    """
    *killed, stays = members
    stays.stop()
    for member in killed:
        member.kill()
    restarted = [processes.begin(**member.begun) for member in killed]
    for member in restarted:
        member.answer()
    stays.go_on()
    return [*sorted(restarted, key=lambda member: not member.ask("cluster.is_leader")), stays]


def acquire_and_put(holder: Worker, ttl_s: int) -> float:
    """Acquire the lock and write the key. Return the earliest time at which the key may expire."""
    holder.ask("kept.setdefault('hold', cluster.lock('lock').acquire()).token")
    began_s = time.monotonic()
    holder.ask(f"cluster.kv.put('key', b'value', ttl={ttl_s}) and None")
    return began_s + ttl_s * (1 - DRIFT)


def check_under_each_leader(members: list[Worker], holder: Worker, expires_s: float) -> None:
    for member in [*reversed(members), members[-1]]:
        lead(member, members)
        with pytest.raises(WorkerError) as caught:
            member.ask("cluster.lock('lock').acquire(timeout=1).token")
        assert caught.value.kind == "WaitTimeout"
        assert holder.ask("kept['hold'].check()") is None
        assert member.ask("cluster.get('key')") == "value"
    wait_until(
        lambda: holder.ask("cluster.get('key')") is None, "the key expires", timeout_s=expires_s - time.monotonic() + 90
    )
    late_s = time.monotonic() - expires_s
    print(f"the key expired {late_s:.1f} s after the earliest time allowed")
    assert late_s >= 0
    assert holder.ask("kept['hold'].check()") is None


def test_a_lock_and_a_key_survive_an_idle_minute_a_restart_of_two_members_and_each_leader(processes: Processes) -> None:
    members = voters(processes, session_ttl=SESSION_TTL_S)
    holder = processes.node(kind="Client", data_dir=members[-1].begun["data_dir"], session_ttl=SESSION_TTL_S)
    expires_s = acquire_and_put(holder, ttl_s=150)
    stay_idle(holder)
    check_under_each_leader(restart_two(processes, members), holder, expires_s)
