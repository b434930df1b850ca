"""Tests which edits of a plugin a member accepts. Covers: SAFETY 117."""

import pytest
import trio

from tauraft.fsm.packing import unpack_bytes
from tauraft.server.administration import report
from tauraft.server.replica.maintenance.periodic import Upkeep
from tauraft.server.state_machine import levels
from tauraft.testing.rolling_upgrade import UpgradeFailed
from tests.simulator.rollout.releases import NAME, deploy, release, start

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0)]


async def test_a_new_cluster_replays_its_whole_log_with_edited_declarations(world):
    await start(world, "refund")
    async with world.client() as client:
        await client.submit(release().order("a"))
    for node in world.nodes:
        await node.kill()
    await start(world, "discount", "note")
    assert world.leader.replica.raft.log.first_index <= 2
    async with world.client() as client:
        assert await client.submit(release("discount").discount("a")) == 90


@pytest.mark.usefixtures("old_levels")
async def test_below_level_8_an_edit_is_refused_until_tauraft_is_upgraded(world):
    for node in world.nodes:
        node.newest_level = levels.LOGS_EFFECTS - 1
    *_, last = await start(world)
    assert not report.status(last.replica)["may_edit_plugins"]
    last.newest_level = levels.NEWEST
    with pytest.raises(UpgradeFailed, match=r"the command discount was added.*finish upgrading tauraft first"):
        await deploy(last, "discount")
    for node in (last, *(one for one in world.nodes if one is not last)):
        node.newest_level = levels.NEWEST
        await deploy(node)
    await world.wait_until(lambda: report.status(last.replica)["may_edit_plugins"])
    await deploy(last, "discount")


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        ("other default", r"the default of command order.price was 100 and is now 200.*give the method a new name"),
        ("other answer", r"command order's answer was int and is now str.*give the method a new name"),
    ],
)
async def test_an_edit_that_would_misread_calls_or_answers_is_refused(world, edit, reason):
    *_, last = await start(world)
    with pytest.raises(UpgradeFailed, match=reason):
        await deploy(last, edit)


@pytest.mark.simulation(seed=0, replicas=1)
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_sole_member_accepts_other_signatures_and_stores_them(world, has_snapshot):
    (node,) = await start(world)
    for edits, answer in [(["other default"], 200), (["other answer"], "100"), (["other timer"], 100), ([], 100)]:
        if has_snapshot:
            await node.administration.call("snapshot", {})
        await deploy(node, *edits)
        async with world.client() as client:
            assert await client.submit(release(*edits).order("a")) == answer
        machine = node.replica.machine
        machine.registry.must_match(NAME, machine.system.schemas[NAME])  # as a member that joins now does


@pytest.mark.simulation(seed=0, replicas=1)
async def test_a_sole_member_refuses_another_signature_until_its_timers_are_gone(world):
    (node,) = await start(world)
    async with world.client() as client:
        await client.submit(release().remind_later("a"))
    with pytest.raises(
        UpgradeFailed, match=r"stores calls of it \(timers: 1\): command remind has the new field 'times'"
    ):
        await deploy(node, "other timer")
    await deploy(node)
    async with world.client() as client:
        await client.submit(release().forget("a"))
    await deploy(node, "other timer")
    async with world.client() as client:
        await client.submit(release("other timer").remind("a", 2))


async def test_a_renamed_table_is_refused_unless_a_release_has_had_both(world):
    *_, last = await start(world)
    async with world.client() as client:
        await client.submit(release().order("a"))
    with pytest.raises(UpgradeFailed, match=r"the table orders of acme\.orders may have been renamed to sales"):
        await deploy(last, "new name")
    await deploy(last, "sales")
    await world.wait_until(lambda: world.leader is last)
    await deploy(last, "new name")


@pytest.mark.simulation(seed=0, replicas=1)
async def test_a_leader_that_refuses_an_edit_stores_nothing_of_it(world):
    (node,) = await start(world)
    async with world.client() as client:
        await client.submit(release().order("a"))
    for _ in range(2):
        with pytest.raises(UpgradeFailed, match="renamed to sales"):
            await deploy(node, "new name")
        await trio.sleep(5)


@pytest.mark.simulation(seed=0, replicas=1)
@pytest.mark.parametrize(
    ("before", "edits"),
    [
        ((), ("new name", "note")),
        (("note",), ("new name",)),
        (("tip or label",), ("new name", "tip and note")),
        ((), ("new name", "other default")),
        ((), ("new name", "other field")),
        ((), ("unrelated table",)),
    ],
)
async def test_a_renamed_table_is_refused_however_its_rows_change(world, before, edits):
    (node,) = await start(world, *before)
    async with world.client() as client:
        await client.submit(release().order("a"))
    with pytest.raises(UpgradeFailed, match=r"orders of acme\.orders may have been renamed.*drops=\('orders',\)"):
        await deploy(node, *edits)


@pytest.mark.simulation(seed=0, replicas=1)
async def test_an_empty_table_may_be_renamed(world):
    (node,) = await start(world)
    await deploy(node, "new name")
    async with world.client() as client:
        assert await client.submit(release("new name").order("a")) == 100


async def test_a_second_canary_cannot_give_a_new_field_another_meaning(world):
    _, first, second = await start(world)
    await deploy(first, "note")
    await deploy(first)
    with pytest.raises(UpgradeFailed, match="field 2 of table orders was 'note' and is now 'weight'"):
        await deploy(second, "weight")


@pytest.mark.simulation(seed=0, replicas=1)
async def test_an_overdue_timer_waits_until_the_cluster_has_accepted_the_new_declarations(world, monkeypatch):
    (node,) = await start(world)
    async with world.client() as client:
        await client.submit(release().remind_later("a"))
    await node.kill()
    monkeypatch.setattr(Upkeep, "_due_descriptions", lambda self: [])  # The periodic check may always come too late.
    node.plugins, stored = [release("discount")], []
    node.start()
    await world.wait_until(lambda: node.is_up)
    replica = node.replica
    replica.machine.listeners.on_changes.append(
        lambda frames: (
            replica.machine.state.fsms[NAME].reminded
            and stored.append(unpack_bytes(replica.machine.system.schemas[NAME].schema))
        )
    )
    await world.wait_until(lambda: bool(stored), 60)
    assert "command discount" in stored[0]
