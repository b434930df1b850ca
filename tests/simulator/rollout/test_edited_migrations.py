"""Tests a migration that is edited just after its switch. Covers: SAFETY 117."""

import pytest
import trio

from tauraft.commands import Put
from tauraft.fsm import Context
from tauraft.server.replica.maintenance.old_versions import OldVersions
from tauraft.testing.rolling_upgrade import UpgradeFailed, restart_with
from tests.simulator.plugin_upgrades import BOTH, NAME, Add, TallyV1, TallyV2, started, version_of

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0)]


class OtherRows(TallyV2, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        super().upgrade(from_version, context)
        self.sums["a"] += 1


class WritesElsewhere(TallyV2, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        super().upgrade(from_version, context)
        context.run(Put("upgraded", b""))


class Fails(TallyV2, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        raise ValueError


class OtherHandler(TallyV2, version=2):
    def add(self, command: Add, context: Context) -> int:
        return -self.sums[command.name]


@pytest.fixture(autouse=True)
def snapshots_come_too_late(monkeypatch):
    monkeypatch.setattr(OldVersions, "_has_reliable_rows", lambda self: False)


async def upgrade_and_cut_power(world):
    world.snapshot_commands = 100_000
    await started(world)
    async with world.client() as client:
        await client.submit(Add("a"))
    for node in world.nodes:
        await restart_with(node, BOTH)
    await world.wait_until(lambda: all(version_of(node) == 2 for node in world.nodes))
    await trio.sleep(1)
    node = world.nodes[0]
    await node.cut_power()
    return node


@pytest.mark.simulation(seed=0, replicas=1)
@pytest.mark.parametrize("edited", [OtherRows, WritesElsewhere, Fails])
async def test_a_sole_member_refuses_to_replay_an_edited_migration(world, edited):
    node = await upgrade_and_cut_power(world)
    with pytest.raises(UpgradeFailed, match=f"the migration of {NAME}"):
        await restart_with(node, (TallyV1, edited))
    await restart_with(node, (TallyV1, OtherHandler))
    async with world.client() as client:
        assert await client.submit(Add("a")) == -10


async def test_a_member_that_replays_an_edited_migration_fetches_the_leaders_state(world):
    node = await upgrade_and_cut_power(world)
    await restart_with(node, (TallyV1, OtherRows))
    assert dict(node.replica.machine._fsms[NAME].sums) == {"a": 10}
