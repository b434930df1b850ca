"""Manual restores and copies of a backup folder do not harm the original cluster. Covers: SAFETY 84, 85, 86."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

import pytest
import trio

from tauraft.errors import DataDirectoryError
from tauraft.node.backups.catalog import SIGN_FILE, complete_backups
from tauraft.node.backups.claims import FolderView
from tauraft.node.backups.folder import SILENCE_S, BackupFolder
from tauraft.node.backups.ownership import Standing
from tauraft.node.backups.resuming import FolderChecks
from tauraft.node.formation_records import FolderRecord, LogEnd, LogSummary, UncheckedRecovery
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import World
from tests.simulator.chaos.drills import copy_of
from tests.simulator.chaos.pods import Pod, assembling_pods
from tests.simulator.deployment import (
    KEY,
    OTHER_KEY,
    Deployment,
    add,
    checks_of,
    clusters_of,
    is_in_doubt,
    made_by_hand,
    may_resume,
    records_of,
    stopped_pod,
)

pytestmark = [pytest.mark.slow, pytest.mark.untimed, pytest.mark.simulation(seed=1, replicas=1)]


@pytest.fixture(autouse=True)
def _assembled_pods() -> Iterator[None]:
    with assembling_pods():
        yield


async def production(world: World) -> tuple[Deployment, Pod]:
    deployment, world.backup_interval_s = Deployment(world), 2
    [pod] = await add(deployment)
    await deployment.put(pod, b"old")
    await trio.sleep(3)
    return deployment, pod


async def rehearse_in_a_copy(deployment: Deployment, url: str = "memory://copy") -> MemoryBackupStorage:
    """Let an isolated pod restore from a copy of the folder. Pods that start afterwards get that copy."""
    copy = deployment.world.backup_storage = MemoryBackupStorage()
    copy.url, copy.files = url, dict(deployment.storage.files)
    [pod] = await add(deployment, apart=list(deployment.pods))
    await deployment.put(pod, b"drill")
    await pod.terminate()
    return copy


async def claim_backups(world: World, pod: Pod, key: str = KEY, last_url: str = "") -> None:
    folder = BackupFolder(world.backup_storage, world.random, lambda: (key,))
    assert await folder.give_to(records_of(pod).load_genesis().cluster_id.hex(), await folder.read(), last_url)


async def test_a_restore_that_has_seen_a_running_cluster_needs_a_command(world: World) -> None:
    deployment, original = await production(world)
    drill = await made_by_hand(deployment)
    with pytest.raises(DataDirectoryError, match="For a drill"):
        await may_resume(drill)
    await original.terminate()
    before = dict(deployment.storage.files)
    with pytest.raises(DataDirectoryError, match="has seen another cluster running"):
        await may_resume(drill)
    assert deployment.storage.files == before
    await claim_backups(world, drill)
    assert await may_resume(drill) and not await may_resume(original)


async def recovered_by_hand(deployment: Deployment, *, may_be_older: bool) -> Pod:
    """Return a stopped pod that was recovered from a log without any of production's writes."""
    log = LogSummary(LogEnd(deployment.sign.cluster_id, 1, 1), 0, "", 0)
    pod = await made_by_hand(deployment, is_restore=False)
    records_of(pod).save_unchecked(UncheckedRecovery(log, may_be_older))
    return pod


async def start_during_an_outage(deployment: Deployment, pod: Pod) -> FolderChecks:
    deployment.storage.is_down, checks = True, checks_of(pod)

    async def is_running() -> bool:
        return False

    assert await checks.may_resume(lambda reason: None, is_running, has_run=True)
    deployment.storage.is_down = False
    return checks


async def test_a_recovery_that_starts_during_an_outage_stops_if_the_old_cluster_turns_out_to_run(world: World) -> None:
    deployment, _ = await production(world)
    checks = await start_during_an_outage(deployment, await recovered_by_hand(deployment, may_be_older=True))
    assert await checks._folder.enter(checks._own) is Standing.RESTORE_PENDING
    with pytest.raises(DataDirectoryError, match="the old cluster still writes"):
        await checks.run()


@pytest.mark.parametrize("may_be_older", [False, True])
async def test_a_recovery_that_starts_during_an_outage_replaces_a_newer_backup_only_on_request(
    world: World, may_be_older: bool
) -> None:
    deployment, original = await production(world)
    recovered = await recovered_by_hand(deployment, may_be_older=may_be_older)
    await original.kill()
    checks = await start_during_an_outage(deployment, recovered)
    await checks.run()
    assert (await checks._folder.enter(checks._own) is Standing.CURRENT) == may_be_older


async def test_a_drill_that_is_recovered_stays_a_drill(world: World) -> None:
    deployment, _ = await production(world)
    drill = await made_by_hand(deployment)
    records_of(drill).save_origin("d" * 32, records_of(drill), is_restore=False)
    with pytest.raises(DataDirectoryError, match="For a drill"):
        await may_resume(drill)


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_a_restore_supersedes_a_cluster_after_its_mark_or_silence(world: World, has_crashed: bool) -> None:
    deployment, original = await production(world)
    restored = await made_by_hand(deployment)
    await (original.kill() if has_crashed else original.terminate())
    began_s = trio.current_time()
    assert await may_resume(restored)
    assert (trio.current_time() - began_s >= SILENCE_S) == has_crashed
    assert not await may_resume(original)


async def test_the_earlier_of_two_restores_does_not_serve(world: World) -> None:
    deployment = Deployment(world)
    await stopped_pod(deployment)
    earlier = await made_by_hand(deployment)
    await trio.sleep(60)
    assert await may_resume(await made_by_hand(deployment))
    with pytest.raises(DataDirectoryError, match="a later restore"):
        await may_resume(earlier)


async def test_an_inspected_restore_does_not_replace_later_writes(world: World) -> None:
    deployment, original = await production(world)
    restored = await made_by_hand(deployment)
    records_of(restored).note_unclaimed_run(original.clock.wall_ns())
    await trio.sleep(2)
    await deployment.put(original, b"later")
    await original.terminate()
    with pytest.raises(DataDirectoryError, match="has written a backup"):
        await may_resume(restored)


async def test_a_drill_that_began_during_an_outage_ends_when_it_sees_the_running_cluster(world: World) -> None:
    deployment, _ = await production(world)
    checks = checks_of(await made_by_hand(deployment), is_disposable=False)
    deployment.storage.is_down = True
    assert await checks.may_resume(print, pytest.fail, has_run=True)
    deployment.storage.is_down = False
    with pytest.raises(DataDirectoryError, match="For a drill"), trio.fail_after(SILENCE_S):
        await checks.run()


async def test_a_recovery_serves_during_an_outage_and_claims_afterwards(world: World) -> None:
    deployment, original = await production(world)
    recovered = await made_by_hand(deployment, is_restore=False)
    await original.kill()
    deployment.storage.is_down = True
    deployment.restart([recovered])
    await deployment.until_ready([recovered])
    deployment.storage.is_down = False
    await trio.sleep(3)
    assert not await may_resume(original) and not records_of(recovered).load_predecessors()


async def test_the_replacement_of_a_recovered_pod_claims_when_the_storage_returns(world: World) -> None:
    deployment, original = await production(world)
    recovered = await made_by_hand(deployment, is_restore=False)
    await original.kill()
    deployment.storage.is_down = True
    deployment.restart([recovered])
    await deployment.until_ready([recovered])
    replacement = await joined_during_an_outage(deployment, recovered, deployment.storage)
    with trio.move_on_after(1):  # unlike the recovered pod, it would not restart without the storage or a leader
        await checks_of(replacement).may_resume(print, trio.sleep_forever, has_run=True)
        pytest.fail("the replacement would have served")
    deployment.storage.is_down = False
    await trio.sleep(3)
    assert not await may_resume(original), "the old cluster would serve beside the recovered one"
    await replacement.terminate()
    [new] = await add(deployment)
    assert await deployment.get(new) == b"later" and not records_of(replacement).load_predecessors()


async def test_a_new_member_learns_the_predecessors(world: World) -> None:
    deployment, predecessors = Deployment(world), ("ab" * 16,)
    [first] = deployment.start(1, expect=1)
    await deployment.until_ready([first])
    await deployment.put(first, b"old")
    deployment.storage.is_down = True
    records_of(first).save_predecessors(predecessors)
    [new] = await add(deployment)
    assert records_of(new).load_predecessors() == predecessors


@pytest.mark.parametrize("url", ["memory://copy", "memory://backups"])
async def test_a_member_serves_with_a_rehearsed_copy_that_lacked_its_writes(world: World, url: str) -> None:
    """The copy has the original's URL if only the endpoint or the mounted volume differs."""
    deployment, original = await production(world)
    copy = await rehearse_in_a_copy(deployment, url)
    await deployment.put(original, b"later")
    await original.terminate()
    if url == deployment.storage.url:  # this looks like its own folder without its last backup, until that is copied
        assert await is_in_doubt(original)
        copy.files |= deployment.storage.files
    assert await may_resume(original)


@pytest.mark.parametrize("kind", ["copy", "alias"])
async def test_a_member_keeps_its_data_and_does_not_serve_if_another_url_shows_a_successor(
    world: World, kind: str
) -> None:
    deployment, original = await production(world)
    await original.terminate()
    if kind == "copy":
        await rehearse_in_a_copy(deployment)
    else:
        deployment.storage.url = "memory://alias"
        await add(deployment)
    assert await is_in_doubt(original)


def as_left_by_0_6_0(pod: Pod) -> None:
    pod.disk.unlink(f"{pod.make_folder(pod.world.namespace)}/backup-folder")


async def test_an_upgraded_member_keeps_its_data_even_if_new_nodes_restore_a_rehearsed_copy(world: World) -> None:
    deployment, original = await production(world)
    await rehearse_in_a_copy(deployment)
    await deployment.put(original, b"later")
    await original.terminate()
    as_left_by_0_6_0(original)
    deployment.restart([original])
    [new] = await add(deployment)
    await trio.sleep(10)
    assert "claim-backups" in original.namespace.unavailable_reason
    await new.terminate()
    await claim_backups(world, original)
    await deployment.until_ready([original])
    assert await deployment.get(original) == b"later"


async def test_an_upgraded_member_gives_way_in_its_own_folder(world: World) -> None:
    deployment, original = await production(world)
    await original.terminate()
    await (await add(deployment))[0].terminate()
    as_left_by_0_6_0(original)
    deployment.restart([original])
    await deployment.until_ready([original])
    assert original.disk.exists("/node.old-1")


async def test_a_member_that_has_never_read_the_folder_suspects_a_copy_only_with_evidence(world: World) -> None:
    deployment, original = await production(world)
    copy = await rehearse_in_a_copy(deployment)
    await deployment.put(original, b"later")
    await original.terminate()
    as_left_by_0_6_0(original)
    records_of(original).note_new_member(())
    assert not await is_in_doubt(original)
    assert await is_in_doubt(original, finds_leader=True)
    assert await is_in_doubt(original)  # it remembers that leader
    records_of(original).note_new_member(())
    copy.files |= deployment.storage.files
    assert await is_in_doubt(original)


async def test_a_new_node_does_not_restore_a_rehearsal_beside_a_leader(world: World) -> None:
    deployment, original = await production(world)
    copy = await rehearse_in_a_copy(deployment)
    copy.delay_s = lambda: 0.3  # the leader answers before the storage does
    [new] = deployment.start(1, expect=1)
    new.key_names = (KEY,)
    await trio.sleep(SILENCE_S + 10)
    assert "still has a leader" in new.namespace.unavailable_reason and not new.disk.exists("/node.old-1")
    await claim_backups(world, original)
    await deployment.until_ready([new])
    assert len(clusters_of([original, new])) == 1


async def test_new_nodes_wait_if_the_original_has_continued_after_a_rehearsal(world: World) -> None:
    deployment, original = await production(world)
    copy = await rehearse_in_a_copy(deployment)
    await deployment.put(original, b"later")
    await original.terminate()
    copy.files |= deployment.storage.files
    [new] = deployment.start(1, expect=1)
    new.key_names = (KEY,)
    await trio.sleep(SILENCE_S + 10)
    assert "two clusters have used" in new.namespace.unavailable_reason
    await claim_backups(world, original)
    await deployment.until_ready([new])
    assert await deployment.get(new) == b"later"


async def test_an_upload_that_a_claim_overtakes_is_kept_and_holds_nobody_up(world: World) -> None:
    deployment = Deployment(world)
    [original] = await deployment.begin(1, is_disposable=False)
    storage, write = deployment.storage, deployment.storage.write
    successor = await made_by_hand(deployment, is_restore=False)

    async def write_after_a_claim(name: str, pieces: Iterable[bytes]) -> None:
        if name.endswith(".tar"):
            await may_resume(successor)
        await write(name, pieces)

    storage.write, original.key_names = write_after_a_claim, (KEY,)  # type: ignore[method-assign]
    await deployment.put(original, b"late")
    await trio.sleep(5)
    view = FolderView(storage.files[SIGN_FILE], storage.sizes)
    assert len(view.cutoffs) == 2 and not view.rival and view.backups[0].name not in view.prunable


@pytest.mark.parametrize("sign", ["whole", "half-written"])
async def test_a_cluster_with_another_key_writes_nothing(world: World, sign: str) -> None:
    deployment, original = await production(world)
    await original.terminate()
    staging = await made_by_hand(deployment, OTHER_KEY, is_restore=False)
    if sign == "half-written":
        deployment.storage.files[SIGN_FILE] = b""
    before = dict(deployment.storage.files)
    deployment.restart([staging])
    await deployment.until_ready([staging])
    await deployment.put(staging, b"staging")
    await staging.terminate()
    assert deployment.storage.files == before and "claim-backups" in str(staging.namespace.shutdown.failure)


@pytest.mark.parametrize("source", ["related", "unrelated"])
async def test_a_restore_with_a_new_key_serves_only_after_the_command(world: World, source: str) -> None:
    deployment, original = await production(world)
    await original.terminate()
    restored = await made_by_hand(deployment, OTHER_KEY)
    if source == "unrelated":
        records_of(restored).save_folder_record(FolderRecord(restored_from=("d" * 32,)))
    with pytest.raises(DataDirectoryError, match="another key"):
        await may_resume(restored, OTHER_KEY)
    await claim_backups(world, restored, OTHER_KEY)
    deployment.restart([restored])
    await deployment.until_ready([restored])
    await deployment.put(restored, b"later")
    await restored.terminate()
    [new] = await add(deployment, key=OTHER_KEY)
    assert await deployment.get(new) == b"later"


@pytest.mark.parametrize("claimant", ["command", "restore"])
async def test_new_nodes_wait_for_a_backup_of_the_chosen_cluster(world: World, claimant: str) -> None:
    deployment, original = await production(world)
    restored = await made_by_hand(deployment)
    await deployment.put(original, b"mistake")
    await original.terminate()
    await (claim_backups(world, restored) if claimant == "command" else may_resume(restored))
    [new] = deployment.start(1, expect=1)
    new.key_names = (KEY,)
    await trio.sleep(SILENCE_S + 10)
    assert "has no intact backup there" in new.namespace.unavailable_reason
    deployment.restart([restored])
    await deployment.until_ready([restored, new])
    assert await deployment.get(new) == b"old"


def add_cut_off_backup(deployment: Deployment, **fields: object) -> None:
    files = deployment.storage.files
    model = complete_backups({name: len(data) for name, data in files.items()})[0]
    files[replace(model, **fields).name] = b"x"


async def test_new_nodes_do_not_advise_deleting_the_backups_of_a_displaced_cluster(world: World) -> None:
    deployment, original = await production(world)
    restored = await made_by_hand(deployment)
    await original.terminate()
    await claim_backups(world, restored)
    add_cut_off_backup(deployment, revision=1 << 52, cluster_id=records_of(restored).load_genesis().cluster_id.hex())
    [new] = deployment.start(1, expect=1)
    new.key_names = (KEY,)
    await trio.sleep(SILENCE_S + 10)
    assert "To restore a displaced cluster instead" in new.namespace.unavailable_reason


async def test_a_restore_continues_above_the_revisions_of_a_displaced_cluster(world: World) -> None:
    deployment, original = await production(world)
    await original.terminate()
    await claim_backups(world, other := await made_by_hand(deployment))
    add_cut_off_backup(deployment, revision=1 << 52, cluster_id=records_of(other).load_genesis().cluster_id.hex())
    await claim_backups(world, original)
    [new] = await add(deployment)
    assert new.replica.machine.state.revision > 1 << 52


async def test_the_command_brings_a_displaced_cluster_back(world: World) -> None:
    deployment, original = await production(world)
    await original.terminate()
    await claim_backups(world, await made_by_hand(deployment))
    await claim_backups(world, original)
    [new] = await add(deployment)
    assert await deployment.get(new) == b"old"


async def test_a_chosen_cluster_without_data_writes_a_backup_for_new_nodes(world: World) -> None:
    deployment, original = await production(world)
    await original.terminate()
    world.backup_storage = MemoryBackupStorage()
    [empty] = await add(deployment)
    await empty.kill()
    world.backup_storage = deployment.storage
    await claim_backups(world, empty)
    deployment.restart([empty])
    await deployment.until_ready([empty])
    await empty.terminate()
    [new] = await add(deployment)
    assert not new.replica.machine.state.user_commands


async def test_the_command_replaces_a_lost_key(world: World) -> None:
    deployment, original = await production(world)
    await original.terminate()
    await claim_backups(world, original, OTHER_KEY)
    [new] = await add(deployment, key=OTHER_KEY)
    assert await deployment.get(new) == b"old"


async def test_a_successor_keeps_the_backup_whose_writes_it_lacks(world: World) -> None:
    world.backup_keep = 1
    deployment, original = await production(world)
    restored = await made_by_hand(deployment)
    await deployment.put(original, b"later")
    await original.terminate()
    [last] = complete_backups(deployment.storage.sizes)
    deployment.restart([restored])
    await deployment.until_ready([restored])
    await restored.terminate()
    [new] = await add(deployment)
    await new.terminate()
    assert complete_backups(deployment.storage.sizes)[1:] == [last]


@pytest.mark.parametrize("log", ["whole", "shorter", "deposed"])
async def test_a_recovered_cluster_prunes_the_last_backup_only_if_its_log_had_it(world: World, log: str) -> None:
    world.backup_keep = 1
    deployment, original = await production(world)
    recovered, term = await made_by_hand(deployment, is_restore=False), original.replica.raft.term
    await original.kill()
    [last] = complete_backups(deployment.storage.sizes)
    source = LogEnd(last.cluster_id, term - (log == "deposed"), last.index - (log == "shorter"))
    records_of(recovered).save_folder_record(FolderRecord(source=source))
    deployment.restart([recovered])
    await deployment.until_ready([recovered])
    await trio.sleep(3)
    assert (last.name in deployment.storage.files) == (log != "whole")


async def withheld_backup(deployment: Deployment, pod: Pod) -> dict[str, bytes]:
    """Back up a write, kill ``pod`` before it signs again, and take that backup out of the folder."""
    before = dict(deployment.storage.files)
    await deployment.put(pod, b"later")
    await trio.sleep(3)
    await pod.kill()
    after, deployment.storage.files = deployment.storage.files, before
    return {name: data for name, data in after.items() if name not in before}


async def test_a_late_upload_of_a_dead_member_holds_nobody_up(world: World) -> None:
    deployment, original = await production(world)
    late = await withheld_backup(deployment, original)
    [successor] = await add(deployment)
    deployment.storage.files |= late
    await deployment.put(successor, b"new")
    await successor.terminate()
    [new] = await add(deployment)
    assert await deployment.get(new) == b"new"


@pytest.mark.parametrize("evidence", ["date", "sign", "restart"])
async def test_a_running_drill_does_not_take_copied_backups_for_late_uploads(world: World, evidence: str) -> None:
    deployment, original = await production(world)
    copy = world.backup_storage = MemoryBackupStorage()
    copy.files = dict(deployment.storage.files)
    await deployment.put(original, b"before the drill")
    [drill] = await add(deployment, apart=[original])
    await trio.sleep(3)
    if evidence == "date":
        await deployment.put(original, b"during the drill")
    await original.terminate()
    if evidence == "restart":
        await drill.kill()
        deployment.restart([drill])
    copy.files |= {
        name: data for name, data in deployment.storage.files.items() if ".tar" in name or evidence == "sign"
    }
    await trio.sleep(SILENCE_S)
    assert FolderView(copy.files[SIGN_FILE], copy.sizes).rival


async def test_new_nodes_wait_for_a_write_that_a_rehearsed_copy_had_only_in_its_sign(world: World) -> None:
    deployment, original = await production(world)
    await deployment.put(original, b"later")
    await trio.sleep(15)
    await original.kill()
    name = complete_backups(deployment.storage.sizes)[0].name
    data = deployment.storage.files.pop(name)
    copy = await rehearse_in_a_copy(deployment)
    copy.files[name] = data
    assert FolderView(copy.files[SIGN_FILE], copy.sizes).rival


async def test_a_member_whose_last_backup_was_moved_away_does_not_serve_beside_its_successor(world: World) -> None:
    deployment, original = await production(world)
    await withheld_backup(deployment, original)
    await add(deployment)
    assert await is_in_doubt(original)


async def joined_during_an_outage(deployment: Deployment, original: Pod, storage: MemoryBackupStorage) -> Pod:
    """Replace ``original`` with a pod that has never read ``storage``."""
    deployment.world.backup_storage, storage.is_down = storage, True
    [new] = await add(deployment)
    await trio.sleep(5)
    await original.terminate()
    await deployment.put(new, b"later")
    return new


async def test_a_rollout_to_a_rehearsed_copy_that_is_unreachable_at_first_loses_nothing(world: World) -> None:
    deployment, original = await production(world)
    copy = await rehearse_in_a_copy(deployment)
    new = await joined_during_an_outage(deployment, original, copy)
    copy.is_down = False
    await trio.sleep(2 * SILENCE_S)
    assert await deployment.get(new) == b"later"
    assert "claim-backups" in new.replica.backup_report.problems["outranked"]
    await new.kill()
    assert await is_in_doubt(new)


async def test_a_member_that_has_never_read_the_folder_gives_way_to_a_running_successor(world: World) -> None:
    deployment, original = await production(world)
    route = MemoryBackupStorage()
    route.files = deployment.storage.files
    new = await joined_during_an_outage(deployment, original, route)
    world.backup_storage = deployment.storage
    await add(deployment, apart=[new])
    route.is_down = False
    await world.wait_until(lambda: new.replica is None, SILENCE_S)


@pytest.mark.parametrize("remedy", ["copy", "copy-and-claim", "restart", "delete"])
async def test_new_nodes_do_not_restore_a_copy_that_was_claimed_for_a_running_cluster(
    world: World, remedy: str
) -> None:
    deployment, original = await production(world)
    copy = world.backup_storage = copy_of(deployment.storage, "memory://copy")
    await claim_backups(world, original)
    copy.files |= deployment.storage.files
    await deployment.put(original, b"later")
    await (original.terminate() if "copy" in remedy else original.kill())
    [new] = deployment.start(1, expect=1)
    new.key_names = (KEY,)
    await trio.sleep(SILENCE_S + 10)
    assert not new.is_ready and "is moving" in new.namespace.unavailable_reason
    if "copy" in remedy:
        copy.files |= deployment.storage.files
    if "claim" in remedy:
        await claim_backups(world, original)
    if remedy == "delete":
        [mark] = [name for name in copy.files if f"delete {copy.url}/{name} " in new.namespace.unavailable_reason]
        del copy.files[mark]
    if remedy == "restart":
        deployment.restart([original])
    await deployment.until_ready([new])
    assert await deployment.get(new) == (b"old" if remedy == "delete" else b"later")


async def test_a_members_claim_marks_a_move_even_if_the_sign_is_a_drills(world: World) -> None:
    deployment, original = await production(world)
    folder = BackupFolder(await rehearse_in_a_copy(deployment), world.random)
    await claim_backups(world, original, last_url=deployment.storage.location)
    await folder.read()
    assert folder.move_mark


async def test_a_claim_through_another_spelling_of_the_url_does_not_hold_up_a_restore(world: World) -> None:
    deployment, original = await production(world)
    await original.kill()
    alias = world.backup_storage = MemoryBackupStorage()
    alias.url, alias.files = "memory://alias", deployment.storage.files
    await claim_backups(world, original)
    world.backup_storage = deployment.storage
    [new] = await add(deployment)
    assert await deployment.get(new) == b"old"


async def test_a_finished_move_does_not_hold_up_a_restore_from_an_unclaimed_copy(world: World) -> None:
    deployment, original = await production(world)
    home, away = deployment.storage, copy_of(deployment.storage, "memory://copy")
    for old, new in (home, away), (away, home):
        new.files |= old.files
        world.backup_storage = new
        await claim_backups(world, original)
        await original.kill()
        deployment.restart([original])
        await deployment.until_ready([original])
        await trio.sleep(1)
    await original.kill()
    world.backup_storage = copy_of(home, "memory://replica")
    [pod] = await add(deployment)
    assert await deployment.get(pod) == b"old"
