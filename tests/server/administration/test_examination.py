"""Tests the facts that a member collects from the other members for `tauraft doctor`."""

from __future__ import annotations

import errno
import threading
from pathlib import Path
from typing import Any

import pytest
import trio

from tauraft.facade.doctor.findings import examination
from tauraft.node import facts
from tauraft.server.administration.administration import Administration
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.replica import LeaderInfo
from tauraft.simulator.world import World
from tauraft.storage.file_system import RealFile
from tauraft.transport.transport import PeerUnreachable
from tests.server.replica.cluster import Cluster, ManualClock


def test_examine_all_reports_a_member_of_another_cluster_as_such() -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")

    async def ask(member: LeaderInfo, method: str, arguments: dict[str, Any]) -> dict[str, Any]:
        about: dict[str, Any] = await Administration(cluster[member.peer_id]).call("examine", {})
        return about | {"cluster_id": "c00bae"} if member.peer_id == "c" else about

    examined = Administration(cluster["a"], NodeServices(ask=ask))
    told = {one["peer_id"]: one for one in trio.run(examined.call, "examine_all", {})}
    assert "another cluster with the same name, c00bae" in told["c"]["error"] and "connected" not in told["c"]
    assert "error" not in told["b"] and "connected" in told["b"]


def test_a_probe_that_raises_on_the_examining_member_does_not_hide_the_others() -> None:
    cluster = Cluster("abc").start()
    cluster.elect("a")

    async def ask(member: LeaderInfo, method: str, arguments: dict[str, Any]) -> Any:
        return await Administration(cluster[member.peer_id]).call(method, arguments)

    async def broken(addresses: object) -> dict[str, Any]:
        raise RuntimeError

    examined = Administration(cluster["a"], NodeServices(ask=ask, facts_of_node=broken))
    errors = [one.get("error") for one in trio.run(examined.call, "examine_all", {})]
    assert errors == ["the check failed with RuntimeError", None, None]


@pytest.mark.parametrize("asked", range(2))
@pytest.mark.simulation(seed=1)
async def test_a_voter_that_has_just_frozen_is_an_urgent_finding(world: World, asked: int) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(5)
    *running, frozen = sorted(world.nodes, key=lambda node: node is not leader)
    frozen.pause()

    async def ask(member: LeaderInfo, method: str, arguments: dict[str, Any]) -> Any:
        if member.peer_id == frozen.peer_id:
            raise PeerUnreachable("it did not answer")
        node = next(node for node in running if node.peer_id == member.peer_id)
        return await node.administration.call(method, arguments)

    told = await Administration(running[asked].replica, NodeServices(ask=ask)).call("examine_all", {})
    first = examination(told).findings[0]
    assert first.is_urgent and first.text.endswith("2 of 3 voters answer")


def test_a_disk_that_refuses_writes_is_reported_with_its_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fsync(file: RealFile) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(RealFile, "sync_data", fsync)
    found = trio.run(facts.probe_disk, str(tmp_path), ManualClock(), trio.CapacityLimiter(1))
    assert found["disk_problem"] == "refused a test write (No space left on device)" and "free_bytes" in found


def test_a_disk_that_hangs_does_not_hold_up_the_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answered = threading.Event()
    monkeypatch.setattr(RealFile, "sync_data", lambda file: answered.wait())
    monkeypatch.setattr(facts, "PROBE_S", 0.05)
    try:
        found = trio.run(facts.probe_disk, str(tmp_path), ManualClock(), trio.CapacityLimiter(1))
    finally:
        answered.set()
    assert found["disk_problem"].startswith("did not complete a test write")


def test_a_slow_disk_gets_only_one_test_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, this_thread = ManualClock(), threading.current_thread()

    def sync_slowly(file: RealFile) -> None:
        if threading.current_thread() is this_thread:  # the abandoned probe of another test may still be syncing
            clock.now_ns += 600_000_000

    monkeypatch.setattr(RealFile, "sync_data", sync_slowly)
    began_ns = clock.now_ns
    assert facts.sync_ms(str(tmp_path), clock) == (clock.now_ns - began_ns) / 1e6 == 600
