"""Whole nodes that find, replace and outlive a cluster with automatic backups. Covers: SAFETY 56, 84, 85."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import trio

from tauraft.client.departure import LEAVE_TIMEOUT_S
from tauraft.core import MembershipChange, Step, StepKind
from tauraft.limits import STANDBYS_TIMEOUT_S
from tauraft.node.backups import catalog
from tauraft.node.backups.claims import Claim
from tauraft.node.backups.folder import SILENCE_S
from tauraft.node.backups.writer import SIGN_EVERY_S
from tauraft.simulator.world import World
from tests.simulator.chaos.pods import assembling_pods
from tests.simulator.deployment import Deployment, clusters_of

pytestmark = [pytest.mark.slow, pytest.mark.untimed]


@pytest.fixture(autouse=True)
def _assembled_pods() -> Iterator[None]:
    with assembling_pods():
        yield


@pytest.mark.parametrize(("standby_s", "lives"), [(STANDBYS_TIMEOUT_S - 1, 1), (STANDBYS_TIMEOUT_S + 1, 2)])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_the_last_process_writes_the_final_backup(world: World, standby_s: float, lives: int) -> None:
    deployment = Deployment(world)
    [old] = deployment.start(1, expect=1)
    await deployment.until_ready([old])
    await deployment.put(old, b"last")
    assert await old.terminate(standby_s) == ""
    assert old.lives == lives and deployment.sign.is_stopped
    [new] = deployment.start(1, expect=1)
    await deployment.until_ready([new])
    assert await deployment.get(new) == b"last"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_the_backup_does_not_wait_for_a_hopeless_departure(world: World) -> None:
    deployment = Deployment(world)
    world.backup_interval_s = 3_600
    survivor, *lost = pods = deployment.start(3, expect=3)
    await deployment.until_ready(pods)
    await trio.sleep(5)
    await deployment.put(survivor, b"last")
    revision = survivor.replica.machine.state.revision
    for pod in lost:
        await pod.kill()
    async with trio.open_nursery() as tasks:
        tasks.start_soon(survivor.terminate)
        await trio.sleep(LEAVE_TIMEOUT_S / 3)
        early = catalog.complete_backups(deployment.storage.sizes)
        assert survivor.is_up and early[0].revision >= revision
    assert catalog.complete_backups(deployment.storage.sizes) == early


@pytest.mark.parametrize("max_voters", [1, 3])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_node_that_voted_for_a_cluster_restores_it_after_it_has_stopped(world: World, max_voters: int) -> None:
    """The last node accepts the genesis, and is cut off before it learns the result. With 3 voters, it is one of them."""
    deployment = Deployment(world)
    world.max_voters = max_voters
    *founders, late = deployment.start(3, expect=3)

    def has_accepted() -> bool:
        formation = late.namespace and late.namespace.participant.formation
        return bool(formation and formation._acceptor.record.accepted)

    with trio.fail_after(SILENCE_S):
        while not has_accepted():
            await trio.sleep(0.0002)
    for founder in founders:
        world.network.cut(founder.peer_id, late.peer_id, both_ways=False)
    await deployment.until_ready(founders)
    await deployment.put(founders[0], b"kept")
    for founder in founders:
        await founder.terminate()
    assert deployment.sign.is_stopped and late.replica is None

    await deployment.until_ready([late, *deployment.start(2, expect=3)])
    assert await deployment.get(late) == b"kept"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_new_node_does_not_restore_while_a_survivor_of_a_stopped_cluster_is_recovered(world: World) -> None:
    deployment = Deployment(world)
    world.max_voters = 1
    voter, survivor = deployment.start(2, expect=2, is_disposable=False)
    await deployment.until_ready([voter, survivor])
    await deployment.put(voter, b"kept")
    assert voter.namespace is not None and survivor.namespace is not None
    await voter.namespace.end()  # without leaving, as with on_close="stay"
    await trio.sleep(SIGN_EVERY_S + 5)
    assert deployment.sign.is_stopped

    # The real recovery needs real files. It takes long if the state is large, or below cluster level 4.
    survivor.namespace.participant._recovery.run = trio.sleep_forever  # type: ignore[method-assign]
    survivor.namespace.participant._recovery.is_requested.set()
    await trio.sleep(1)
    (new,) = deployment.start(1, expect=1)
    await trio.sleep(SILENCE_S + 10)
    assert new.namespace is not None and new.replica is None
    assert "still writes to" in new.namespace.unavailable_reason


@pytest.mark.parametrize("is_confirmed", [False, True])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_removed_member_writes_a_final_backup_unless_a_leader_has_confirmed_its_departure(
    world: World, is_confirmed: bool
) -> None:
    """Without that confirmation, a slow leader may stop before it has applied what the member has acknowledged."""
    deployment = Deployment(world)
    world.backup_interval_s = 3_600
    pods = deployment.start(2, expect=2)
    await deployment.until_ready(pods)
    await trio.sleep(5)
    follower, leader = sorted(pods, key=lambda pod: pod.replica.roster.is_leader)
    leader.replica.raft.pause_applying(not is_confirmed)
    await deployment.put(follower, b"last")
    if is_confirmed:
        before = catalog.complete_backups(deployment.storage.sizes)
        assert await follower.terminate() == ""
        assert catalog.complete_backups(deployment.storage.sizes) == before
        await leader.terminate()
    else:
        removal = MembershipChange((Step(StepKind.REMOVE, follower.replica.roster.me),))
        leader.replica.raft.change_membership(removal)
        leader.replica.intake.wake()
        await world.wait_until(lambda: follower.replica.roster.is_removed)
        await leader.engine.perform(leader.namespace.end)
        await leader.kill()
        await world.wait_until(lambda: follower.replica.raft.leader is None)
        assert await follower.terminate() == ""
    [new] = deployment.start(1, expect=1)
    await deployment.until_ready([new])
    assert await deployment.get(new) == b"last"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_removed_member_writes_no_backup_into_the_storage_of_a_later_cluster(world: World) -> None:
    deployment = Deployment(world)
    pods = deployment.start(2, expect=2, is_disposable=False)
    await deployment.until_ready(pods)
    await trio.sleep(5)
    overlooked, leader = sorted(pods, key=lambda pod: pod.replica.roster.is_leader)
    await deployment.put(overlooked, b"old")
    leader.replica.raft.change_membership(MembershipChange((Step(StepKind.REMOVE, overlooked.replica.roster.me),)))
    leader.replica.intake.wake()
    await world.wait_until(lambda: overlooked.replica.roster.is_removed and overlooked.replica.raft.leader is None)
    await leader.terminate()
    deployment.storage.files.clear()
    [new] = deployment.start(1, expect=1)
    world.network.partition([new.peer_id], [overlooked.peer_id])
    await deployment.until_ready([new])
    await deployment.put(new, b"new")
    await new.terminate()
    before = dict(deployment.storage.files)
    assert await overlooked.terminate() == ""
    assert deployment.storage.files == before


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_members_that_return_with_their_disks_join_the_successor(world: World, count: int) -> None:
    deployment = Deployment(world)
    old = await deployment.begin(count)
    for pod in old:
        await (pod.terminate() if count == 1 else pod.kill())
    new = deployment.start(count, expect=count)
    await deployment.until_ready(new)
    await deployment.put(new[0], b"new")
    deployment.restart(old)
    await deployment.until_united(old + new)
    assert await deployment.get(old[0]) == b"new" and old[0].disk.exists("/node.old-1/member")


@pytest.mark.parametrize("requests", range(0, 18, 2))
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_restart_at_any_step_of_a_restore_leaves_one_cluster(world: World, requests: int) -> None:
    deployment = Deployment(world)
    [old] = await deployment.begin(1)
    await old.terminate()
    delays: list[float] = []
    deployment.storage.delay_s = lambda: delays.append(world.random.uniform(0.05, 0.3)) or delays[-1]
    [new] = deployment.start(1, expect=1)
    await world.wait_until(lambda: len(delays) > requests + 4)
    deployment.restart([old])
    await deployment.until_united([old, new])
    assert await deployment.get(new) == b"old"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_paused_member_joins_its_successor_without_overwriting_the_sign(world: World) -> None:
    deployment = Deployment(world)
    [old] = await deployment.begin(1)
    old.pause()
    [new] = deployment.start(1, expect=1)
    await deployment.until_ready([new])
    old.resume()
    await trio.sleep(0.5)
    assert deployment.sign.peer_id == new.peer_id
    await deployment.until_united([old, new])


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_disposable_member_does_not_join_a_superseded_cluster_again(world: World) -> None:
    deployment = Deployment(world)
    await deployment.begin(1, is_disposable=False)
    [pod] = deployment.start(1, expect=1)
    await deployment.until_ready([pod])
    deployment.storage.files[Claim(2, "f" * 32, (), (deployment.sign.cluster_id,)).name] = b"x"
    await trio.sleep(SILENCE_S - 5)
    assert pod.replica is None and not pod.disk.exists("/node.old-2")


@pytest.mark.parametrize(
    ("count", "is_disposable", "starts"),
    [(1, True, False), (1, False, True), (3, True, True)],
    ids=["alone", "lasting", "cluster-runs"],
)
@pytest.mark.simulation(seed=1, replicas=1)
async def test_an_outage_only_keeps_disposable_members_from_starting_a_stopped_cluster(
    world: World, count: int, is_disposable: bool, starts: bool
) -> None:
    deployment = Deployment(world)
    pods = await deployment.begin(count, is_disposable=is_disposable)
    before, deployment.storage.is_down = clusters_of(pods), True
    await pods[0].kill()
    deployment.restart(pods[:1])
    await trio.sleep(20)
    assert pods[0].is_ready == starts
    deployment.storage.is_down = False
    await deployment.until_ready(pods)
    assert clusters_of(pods) == before


@pytest.mark.parametrize("has_left", [True, False])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_former_member_that_returns_with_its_disk_helps_to_restore(world: World, has_left: bool) -> None:
    """If it has left, the others crash. If it has crashed, the others stop gracefully."""
    deployment = Deployment(world)
    former, *others = await deployment.begin(3)
    await (former.terminate() if has_left else former.kill())
    assert former.disk.exists("/node") != has_left
    await deployment.put(others[0], b"late")
    await trio.sleep(5)
    for pod in others:
        await (pod.kill() if has_left else pod.terminate())
    deployment.restart([former])
    await deployment.until_ready([former, *deployment.start(2, expect=3)])
    assert await deployment.get(former) == b"late"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_new_nodes_that_met_a_survivor_restore_once_it_is_gone(world: World) -> None:
    deployment = Deployment(world)
    survivor, *lost = await deployment.begin(3)
    for pod in lost:
        await pod.kill()
    new = deployment.start(2, expect=3)
    await trio.sleep(5)
    await survivor.terminate()
    await deployment.until_ready(new + deployment.start(1, expect=3))
    assert await deployment.get(new[0]) == b"old"


@pytest.mark.parametrize("is_cluster_lost", [False, True])
@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_removed_disposable_member_serves_again_without_a_restart(world: World, is_cluster_lost: bool) -> None:
    deployment = Deployment(world)
    [leader] = await deployment.begin(1)
    [removed] = deployment.start(1, expect=1)
    await deployment.until_ready([removed])
    await trio.sleep(5)
    leader.replica.raft.change_membership(MembershipChange((Step(StepKind.REMOVE, removed.replica.roster.me),)))
    leader.replica.intake.wake()
    await world.wait_until(lambda: removed.replica.roster.is_removed)
    if is_cluster_lost:
        await leader.kill()
        await trio.sleep(SILENCE_S)
    await deployment.until_ready([removed])
    assert await deployment.get(removed) == b"old"


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_superseded_member_reports_that_it_has_no_final_backup(world: World) -> None:
    deployment = Deployment(world)
    [pod] = await deployment.begin(1, is_disposable=False)
    deployment.storage.files[Claim(2, "f" * 32, (), (deployment.sign.cluster_id,)).name] = b"x"
    backups = len(catalog.all_backups(deployment.storage.sizes))
    await deployment.put(pod, b"late")
    await pod.terminate()
    assert "has replaced this one" in str(pod.namespace.shutdown.failure) and not deployment.sign.is_stopped
    assert len(catalog.all_backups(deployment.storage.sizes)) == backups
