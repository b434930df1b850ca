"""Tests migrations whose code gives another result when it runs again. Covers: SAFETY 117."""

from contextlib import suppress
from uuid import uuid4

import pytest
import trio

from tauraft.commands import Put
from tauraft.errors import PluginSuspended
from tauraft.fsm import FSM, Context, Table, answers, applies, session_ended
from tauraft.protocol.system import Suspend
from tauraft.server.replica.maintenance.old_plugin_versions import OldVersions
from tauraft.testing.rolling_upgrade import UpgradeFailed, restart_with
from tests.simulator.plugin_upgrades import BOTH, NAME, Add, TallyV1, TallyV2, started, version_of

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0), pytest.mark.usefixtures("rare_heartbeats")]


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


class Guests(FSM, name="acme.guests"):
    farewells: Table[int, str]

    @applies
    def greet(self, context: Context) -> int:
        return len(self.farewells)

    @answers
    def gone(self) -> int:
        return len(self.farewells)

    @session_ended
    def leave(self, session: int, context: Context) -> None:
        self.farewells[session] = uuid4().hex


class MendedGuests(Guests, version=2):
    pass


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
    assert dict(node.replica.machine.state.fsms[NAME].sums) == {"a": 10}


async def test_only_the_leader_makes_the_calls_that_a_plugin_has_missed_until_its_new_version(world):
    world.plugins, name, seen = [Guests], Guests.fsm_name, []
    world.start_all()
    leader = await world.wait_for_leader()
    async with world.client() as client:
        await client.submit(Guests.greet())
        leader.replica.proposer.propose_first(Suspend(name, 1, "it has hung"))
    await world.wait_until(lambda: leader.replica.machine.system.missed_calls)

    def ask(machine):
        with suppress(PluginSuspended):
            seen.append(machine.runner.answer(Guests.gone()))

    for node in world.nodes:
        await restart_with(node, [Guests, MendedGuests])
        node.replica.machine.listeners.on_changes.append(lambda frames, machine=node.replica.machine: ask(machine))
    machines = [node.replica.machine for node in world.nodes]
    await world.wait_until(lambda: all(one.state.fsms[name].farewells for one in machines))
    assert len({tuple(one.state.fsms[name].farewells.items()) for one in machines}) == 1
    assert set(seen) == {1}
