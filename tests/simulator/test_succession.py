"""Whole nodes give up data only if a backup folder proves that they have a successor. Covers: SAFETY 84, 85, 86."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest
import trio

from tauraft.errors import DataDirectoryError
from tauraft.formation import Dissolved
from tauraft.node.backups.catalog import SIGN_FILE, complete_backups
from tauraft.node.backups.claims import Claim, bids
from tauraft.node.backups.folder import SILENCE_S, BackupFolder, Outbid
from tauraft.node.formation_records import leave_cluster
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import World
from tauraft.storage.data_dir import NamespacePaths
from tests.simulator.chaos.pods import Pod, assembling_pods
from tests.simulator.deployment import KEY, OTHER_KEY, Deployment, add, clusters_of, may_resume, stopped_pod

pytestmark = [pytest.mark.slow, pytest.mark.untimed, pytest.mark.simulation(seed=1, replicas=1)]


@pytest.fixture(autouse=True)
def _assembled_pods() -> Iterator[None]:
    with assembling_pods():
        yield


async def production_with_a_used_url(deployment: Deployment, count: int) -> list[Pod]:
    """Start a cluster with its own folder. Pods that start afterwards get the folder of a stopped cluster."""
    deployment.world.backup_storage = MemoryBackupStorage()
    pods = await add(deployment, count)
    for _ in range(20):
        await deployment.put(pods[0], b"production")
    deployment.world.backup_storage = deployment.storage
    return pods


@pytest.mark.parametrize("key", [KEY, OTHER_KEY], ids=["same-key", "other-key"])
async def test_a_cluster_that_was_restored_elsewhere_does_not_take_over_a_folder(world: World, key: str) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    [staging] = await add(deployment, key=key)
    storage = deployment.storage = world.backup_storage = MemoryBackupStorage()
    [production] = await add(deployment, apart=[staging])
    await deployment.put(production, b"production")
    await trio.sleep(12)
    backups = set(complete_backups(storage.sizes))
    [mistaken] = await add(deployment, key=key, apart=[production])
    await staging.terminate()
    for _ in range(12):
        await deployment.put(mistaken, b"staging")
        await trio.sleep(2.1)
    await mistaken.terminate()
    after = set(complete_backups(storage.sizes))
    assert backups < after if key == KEY else backups == after
    assert deployment.sign.peer_id == production.peer_id
    await production.kill()
    deployment.restart([production])
    await deployment.until_ready([production])
    assert await deployment.get(production) == b"production"


@pytest.mark.parametrize(("count", "has_data"), [(1, False), (1, True), (3, True)])
async def test_voters_that_restart_with_a_used_url_keep_their_data(world: World, count: int, has_data: bool) -> None:
    deployment = Deployment(world)
    [earlier] = await (deployment.begin(1) if has_data else add(deployment))
    await earlier.terminate()
    pods = await production_with_a_used_url(deployment, count)
    for pod in pods[:2]:
        await pod.kill()
    deployment.restart(pods[:2])
    await deployment.until_ready(pods)
    assert await deployment.get(pods[0]) == b"production" and not pods[0].disk.exists("/node.old-1")


async def test_after_a_rollout_to_a_used_url_the_stop_fails_and_new_nodes_wait(world: World) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    unwanted, storage = deployment.sign.cluster_id, deployment.storage
    pods = await production_with_a_used_url(deployment, 1) + await add(deployment)
    for pod in pods:
        await trio.sleep(3)
        await pod.terminate()
    assert "would not restore this cluster" in str(pods[1].namespace.shutdown.failure)
    [new] = deployment.start(1, expect=1)
    await trio.sleep(SILENCE_S + 10)
    assert "two clusters have used" in new.namespace.unavailable_reason
    storage.files = {name: data for name, data in storage.files.items() if unwanted not in name}
    await deployment.until_ready([new])
    assert await deployment.get(new) == b"production"


@pytest.mark.parametrize(("has_claim", "key"), [(False, KEY), (True, KEY), (True, OTHER_KEY)])
async def test_a_replaced_lasting_member_is_refused_without_a_claim_and_after_a_rotation(
    world: World, has_claim: bool, key: str
) -> None:
    deployment = Deployment(world)
    pod = await stopped_pod(deployment, is_disposable=False)
    old = deployment.sign
    if not has_claim:
        del deployment.storage.files[Claim(1, old.cluster_id).name]
    [new] = await add(deployment)
    new.key_names = (OTHER_KEY,)
    await trio.sleep(12)
    with pytest.raises(DataDirectoryError, match="has replaced it"):
        await may_resume(pod, key, is_disposable=False)


async def test_a_stop_while_a_member_waits_for_the_folder_is_a_failure(world: World) -> None:
    deployment = Deployment(world)
    [pod] = await deployment.begin(1)
    deployment.storage.capacity_bytes = 0
    await pod.kill()
    deployment.restart([pod])
    await trio.sleep(10)
    await pod.terminate()
    assert "still waiting for the backup storage" in str(pod.namespace.shutdown.failure)


async def test_a_node_that_stops_during_its_turn_withdraws_its_bid(world: World) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    deployment.storage.delay_s = lambda: 0.5
    [pod] = deployment.start(1, expect=1)
    await world.wait_until(lambda: bool(bids(deployment.storage.sizes)))
    await pod.stop_without_leaving()
    assert not bids(deployment.storage.sizes) and pod.namespace.shutdown.failure is None


async def test_a_member_whose_log_is_ahead_of_the_stop_mark_keeps_its_data(world: World) -> None:
    deployment = Deployment(world)
    old = await stopped_pod(deployment, is_disposable=False)
    # The voter was disposable when it stopped, and an operator has removed that option to start it during an outage.
    deployment.storage.files[SIGN_FILE] = replace(deployment.sign, may_return=False).encode()
    deployment.storage.is_down = True
    deployment.restart([old])
    [new] = await add(deployment)
    await trio.sleep(3)
    await old.terminate()
    await deployment.put(new, b"acknowledged")
    await new.kill()
    deployment.storage.is_down = False
    deployment.restart([new])
    await deployment.until_ready([new])
    assert await deployment.get(new) == b"acknowledged"


@pytest.mark.parametrize("request_s", [1.3, 2])
async def test_a_backup_is_restored_from_a_slow_storage(world: World, request_s: float) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    deployment.storage.delay_s = lambda: request_s
    [pod] = deployment.start(1, expect=1)
    await world.wait_until(lambda: pod.is_ready, 150)
    assert await deployment.get(pod) == b"old"


async def test_a_later_turn_of_a_cluster_is_not_taken_for_an_abandoned_one(world: World) -> None:
    storage = MemoryBackupStorage()
    other = BackupFolder(storage, world.random)
    async with BackupFolder(storage, world.random).turn("aa"):
        await other.read()
    await trio.sleep(2 * SILENCE_S)
    async with BackupFolder(storage, world.random).turn("aa"):
        with pytest.raises(Outbid):
            async with other.turn("bb"):
                pass
    assert not bids(storage.sizes)


async def test_a_follower_claims_the_folder_of_the_cluster_that_was_dissolved_into_its_own(world: World) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    await production_with_a_used_url(deployment, 1)
    [follower] = await add(deployment)
    folder = follower.namespace.participant._backup_folder
    folder.predecessors = (deployment.sign.cluster_id,)
    await trio.sleep(15)
    assert folder.view.lineage == [follower.replica.roster.cluster_id.hex(), *folder.predecessors]


async def test_a_founder_that_has_never_run_gives_way_to_the_cluster_that_the_folder_names(world: World) -> None:
    deployment = Deployment(world)
    founder = await stopped_pod(deployment)
    deployment.storage.files.clear()
    await deployment.begin(1)
    assert not await may_resume(founder, has_run=False)


@pytest.mark.parametrize("fate", ["stopped", "replaced", "unknown"])
async def test_a_node_of_a_dissolved_cluster_waits_only_until_the_folder_shows_the_end_of_the_other(
    world: World, fate: str
) -> None:
    deployment = Deployment(world)
    pod = await stopped_pod(deployment)
    into = b"u" * 16 if fate == "unknown" else bytes.fromhex(deployment.sign.cluster_id)
    leave_cluster(pod.disk, NamespacePaths("/node"), Dissolved(b"d" * 16, into, False, ()))
    if fate == "replaced":
        pod.key_names = (KEY,)
        await add(deployment)
    deployment.restart([pod])
    if fate == "unknown":
        await trio.sleep(2 * SILENCE_S)
        assert "was dissolved into" in pod.namespace.unavailable_reason
    else:
        await deployment.until_ready([pod])
        assert await deployment.get(pod) == b"old"


async def heal(deployment: Deployment, kept: Pod, discarded: Pod) -> None:
    world, cluster_id = deployment.world, kept.replica.roster.cluster_id
    world.network.heal()
    await world.wait_until(lambda: bool(kept.replica.roster.rivals.known()), 120)
    await kept.namespace.administration.call("heal", {"keep": cluster_id.hex()})
    await world.wait_until(lambda: clusters_of([discarded]) == {cluster_id}, SILENCE_S)
    await trio.sleep(5)


@pytest.mark.parametrize("disk", ["lasting", "disposable"])
async def test_a_heal_gives_the_folder_back_to_a_superseded_cluster(world: World, disk: str) -> None:
    deployment, route = Deployment(world), MemoryBackupStorage()
    route.files, world.backup_storage = deployment.storage.files, route
    [kept] = await deployment.begin(1, is_disposable=False)
    route.is_down, world.backup_storage = True, deployment.storage
    [discarded] = deployment.start(1, expect=1, is_disposable=disk == "disposable")
    world.network.cut(kept.peer_id, discarded.peer_id)
    await deployment.until_ready([discarded])
    await deployment.put(discarded, b"discarded")
    await deployment.put(kept, b"kept")
    route.is_down = False
    await heal(deployment, kept, discarded)
    await discarded.terminate()
    await kept.terminate()
    assert kept.namespace.shutdown.failure is None
    [new] = await add(deployment)
    assert await deployment.get(new) == b"kept"


async def test_a_cluster_that_regains_the_folder_backs_up_before_its_next_interval(world: World) -> None:
    deployment, route = Deployment(world), MemoryBackupStorage()
    route.files, world.backup_storage, world.backup_interval_s = deployment.storage.files, route, 3600
    [kept] = deployment.start(1, expect=1, is_disposable=False)
    await world.wait_until(lambda: bool(deployment.sign.cluster_id) and kept.is_ready, SILENCE_S)
    await trio.sleep(3)
    route.is_down, world.backup_storage = True, deployment.storage
    [discarded] = deployment.start(1, expect=1)
    world.network.cut(kept.peer_id, discarded.peer_id)
    await deployment.until_ready([discarded])
    await deployment.put(discarded, b"discarded")
    await deployment.put(kept, b"kept")
    route.is_down = False
    await trio.sleep(2)
    await heal(deployment, kept, discarded)
    await discarded.kill()
    await kept.kill()
    [new] = await add(deployment)
    assert await deployment.get(new) == b"kept"


@pytest.mark.parametrize("had_data", [False, True])
async def test_silence_ends_the_wait_for_a_superseded_cluster_unless_an_operator_has_kept_it(
    world: World, had_data: bool
) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    kept = bytes.fromhex(deployment.sign.cluster_id)
    [pod] = await add(deployment)
    ended = Dissolved(pod.replica.roster.cluster_id, kept, had_data, ())
    await pod.kill()
    leave_cluster(pod.disk, NamespacePaths("/node"), ended)
    deployment.restart([pod])
    await trio.sleep(3 * SILENCE_S)
    assert pod.is_ready != had_data


async def test_a_heal_causes_a_backup_that_outranks_those_of_the_discarded_cluster(world: World) -> None:
    deployment = Deployment(world)
    [kept] = await deployment.begin(1)
    await world.wait_until(lambda: deployment.sign.has_data, SILENCE_S)
    world.backup_storage = MemoryBackupStorage()
    [discarded] = await add(deployment, apart=[kept])
    for _ in range(20):
        await deployment.put(discarded, b"discarded")
    await discarded.kill()
    world.backup_storage = deployment.storage
    deployment.restart([discarded])
    await trio.sleep(10)
    assert "also has later backups" in kept.replica.backup_report.problems["outranked"]
    await heal(deployment, kept, discarded)
    assert "outranked" not in kept.replica.backup_report.problems
