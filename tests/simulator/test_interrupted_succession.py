"""Restores that are interrupted or outdated, and members that miss one. Covers: SAFETY 84, 85."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import trio

from tauraft.node.backups.catalog import SIGN_FILE
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import World
from tests.simulator.chaos.pods import assembling_pods
from tests.simulator.deployment import OTHER_KEY, Deployment, add, clusters_of, made_by_hand, stopped_pod

pytestmark = [pytest.mark.slow, pytest.mark.untimed, pytest.mark.simulation(seed=1, replicas=1)]


@pytest.fixture(autouse=True)
def _assembled_pods() -> Iterator[None]:
    with assembling_pods():
        yield


def as_written_by_0_5_0(deployment: Deployment, *, keep_claim_of: str = "none") -> None:
    files = deployment.storage.files
    for name in [name for name in files if name.startswith("claim-") and name.split("-")[2] != keep_claim_of]:
        del files[name]
    sign = json.loads(files[SIGN_FILE])
    fields = ("cluster_id", "host", "revision", "is_stopped", "nonce")
    files[SIGN_FILE] = json.dumps({name: sign[name] for name in fields}).encode()


async def test_an_earlier_recovery_does_not_replace_a_later_cluster(world: World) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    stale = await made_by_hand(deployment, is_restore=False)
    pods = await add(deployment, 3)
    await deployment.put(pods[0], b"production")
    await trio.sleep(20)
    revision = pods[0].replica.machine.state.revision
    deployment.restart([stale])
    await trio.sleep(40)
    await deployment.until_ready(pods)
    fall = max(0, revision - pods[0].replica.machine.state.revision)
    assert (await deployment.get(pods[0]), fall) == (b"production", 0)


async def test_a_disposable_learner_does_not_replace_a_lasting_voter_that_restarts(world: World) -> None:
    deployment = Deployment(world)
    world.max_voters = 1
    [voter] = await deployment.begin(1, is_disposable=False)
    await deployment.until_ready(deployment.start(1, expect=1))
    await voter.stop_without_leaving()
    await trio.sleep(20)
    deployment.restart([voter])
    await trio.sleep(15)
    assert voter.is_ready


async def test_an_interrupted_restore_keeps_the_mark_of_the_stop(world: World) -> None:
    deployment = Deployment(world)
    world.max_voters = 1
    [voter] = await deployment.begin(1)
    [crashed] = await add(deployment)
    await crashed.kill()
    await trio.sleep(5)
    await voter.terminate()
    assert deployment.sign.is_stopped
    [first] = deployment.start(1, expect=1)
    await world.wait_until(lambda: not json.loads(deployment.storage.files[SIGN_FILE])["is_stopped"])
    await first.stop_without_leaving()
    deployment.restart([crashed])
    [new] = deployment.start(1, expect=1)
    await deployment.until_ready([crashed, new])


@pytest.mark.parametrize("phase_s", range(10))
async def test_a_cut_off_member_does_not_undo_a_stop_during_a_restore(world: World, phase_s: int) -> None:
    deployment = Deployment(world)
    world.max_voters = 1
    [voter] = await deployment.begin(1)
    [cut_off] = await add(deployment)
    world.network.cut(voter.peer_id, cut_off.peer_id)
    await trio.sleep(15 + phase_s)
    await voter.terminate()
    assert deployment.sign.is_stopped
    [new] = deployment.start(1, expect=1)
    world.network.cut(new.peer_id, cut_off.peer_id)
    await trio.sleep(20)
    world.network.heal()
    await deployment.until_ready([cut_off, new])


async def test_a_restore_survives_a_failed_request_after_a_rollback(world: World) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    first = deployment.sign.cluster_id
    await stopped_pod(deployment)
    as_written_by_0_5_0(deployment, keep_claim_of=first)
    [new] = deployment.start(1, expect=1)
    await world.wait_until(lambda: not json.loads(deployment.storage.files[SIGN_FILE])["is_stopped"])
    deployment.storage.is_down = True
    await trio.sleep(2)
    deployment.storage.is_down = False
    await trio.sleep(60)
    await deployment.until_ready([new])


async def test_a_recovery_with_a_new_key_names_the_key(world: World) -> None:
    deployment = Deployment(world)
    [old] = await add(deployment)
    await deployment.put(old, b"old")
    await old.terminate()
    pod = await made_by_hand(deployment, OTHER_KEY, is_restore=False)
    deployment.restart([pod])
    await trio.sleep(30)
    assert "key" in pod.replica.backup_report.problems["outranked"]


async def test_a_lasting_member_that_was_down_follows_a_dissolution(world: World) -> None:
    deployment = Deployment(world)
    pods = deployment.start(3, expect=3, is_disposable=False)
    await deployment.until_ready(pods)
    await trio.sleep(3)
    await pods[2].kill()
    world.backup_storage = MemoryBackupStorage()
    [kept] = await add(deployment, apart=pods)
    await deployment.put(kept, b"kept")
    world.network.heal()
    await world.wait_until(lambda: len(clusters_of([kept, *pods])) == 1, 120)
    await trio.sleep(15)
    world.backup_storage = deployment.storage
    deployment.restart([pods[2]])
    await trio.sleep(30)
    assert pods[2].is_ready
