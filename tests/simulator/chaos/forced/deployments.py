"""Provides the steps in which the orchestrator replaces, scales and stops pods."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from tauraft.core import StepKind
from tauraft.limits import STANDBYS_TIMEOUT_S
from tests.simulator.chaos.faults import _changing
from tests.simulator.chaos.forced.script import Stage, forces
from tests.simulator.chaos.orchestrator import Orchestrator


@asynccontextmanager
async def _orchestrating(stage: Stage) -> AsyncIterator[Orchestrator]:
    assert isinstance(stage.nemesis, Orchestrator)
    async with stage.nemesis.supervising():
        yield stage.nemesis


@forces("scaled up", "scaled to ten replicas", "scaled down", "scaled to one replica")
async def scale_to_both_extremes(stage: Stage) -> None:
    async with _orchestrating(stage) as orchestrator:
        await orchestrator._scale_to_both_extremes()


@forces("stop counted for data")
async def stop_a_sole_member(stage: Stage) -> None:
    """Stop the last pod twice. The second start reads another boot clock, which is ahead and must not count."""
    async with _orchestrating(stage) as orchestrator:
        await orchestrator._scale_down(1)
        [pod] = orchestrator._pods
        for ahead_s in 0, 1_000:
            with stage.nemesis.workloads[0].idle("no client"):
                await stage.world.wait_until(lambda: len(stage.machine.sessions) == 0)
                await pod.stop_without_leaving()
                pod.clock._started_s -= ahead_s
                await trio.sleep(15)
                pod.start()
                await orchestrator._until_ready()
            await trio.sleep(2)


@forces("rollout with surge", "voter killed for good")
async def roll_out_and_kill_a_voter(stage: Stage) -> None:
    async with _orchestrating(stage) as orchestrator:
        await orchestrator._roll_out_with_surge()
        await orchestrator._kill_voter()


@forces("switched from blue to green", "automatic backup failed", "automatic backup written")
async def fail_frequent_backups(stage: Stage) -> None:
    async with _orchestrating(stage) as orchestrator:
        stage.world.backup_interval_s = 2  # only new pods read this
        await orchestrator._switch_to_green()
        orchestrator._storage.capacity_bytes = 0
        await stage.reached("automatic backup failed")
        orchestrator._storage.capacity_bytes = math.inf


@forces("closing node taken over by a standby")
async def terminate_a_leader_with_a_standby(stage: Stage) -> None:
    async with _orchestrating(stage) as orchestrator:
        pod = next(pod for pod in orchestrator._pods if pod is stage.leader)
        assert await pod.terminate(STANDBYS_TIMEOUT_S + 1) == ""
        orchestrator._forget(pod)


@forces("final backup of a removed member")
async def terminate_a_removed_pod(stage: Stage) -> None:
    """Remove a pod that has not asked to leave, so that no leader has confirmed that it has the pod's writes."""
    async with _orchestrating(stage) as orchestrator:
        await stage.world.wait_until(lambda: len(orchestrator._voters()) == len(stage.world.nodes))
        pod = next(pod for pod in orchestrator._pods if pod is not stage.leader)
        replica = pod.replica
        assert replica is not None
        await orchestrator._at_leader(stage.world.namespace, _changing(StepKind.REMOVE, pod))
        with trio.fail_after(30):
            while not replica.roster.is_removed:
                await trio.sleep(0.0005)  # the pod can join again between two polls of ``wait_until``
        stage.isolate(pod.peer_id)  # otherwise it would join again
        await orchestrator._terminate([pod])


@forces("all replicas stopped and replaced", "cluster restored automatically", "broken deployment fixed")
async def stop_all(stage: Stage) -> None:
    async with _orchestrating(stage) as orchestrator:
        await orchestrator._stop_all()
        await orchestrator._fix_broken_deployment()


@forces(
    "stopped replicas returned beside new ones", "replica restarted with its disk", "forgotten replica joined again"
)
async def bring_pods_back(stage: Stage) -> None:
    async with _orchestrating(stage) as orchestrator:
        await orchestrator._return_after_stop(is_late=True)
        await orchestrator._restart_in_place()
        await orchestrator._cut_off_until_forgotten()
