"""Tests a plugin release that adds a field to a command, while some members still run the previous release.

Covers: SAFETY 41.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import pytest
import trio

from tauraft.errors import InvalidCommand, PluginMissing, TauraftError
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Transaction
from tauraft.server.state_machine import levels
from tauraft.simulator.world import World
from tests.primitives.harness import Harness

pytestmark = pytest.mark.untimed

NAME = "acme.notes"


@dataclass(frozen=True, slots=True)
class OldAdd(Command[int], fsm=NAME, tag="Add"):
    name: str


@dataclass(frozen=True, slots=True)
class NewAdd(Command[int], fsm=NAME, tag="Add"):
    name: str
    note: str = ""


class OldNotes(FSM, name=NAME, version=1):
    sums: Table[str, int]

    @applies(OldAdd)
    def add(self, command: OldAdd, context: Context) -> int:
        self.sums[command.name] = self.sums.get(command.name, 0) + 1
        return self.sums[command.name]


class NewNotes(FSM, name=NAME, version=1):
    sums: Table[str, int]

    @applies(NewAdd)
    def add(self, command: NewAdd, context: Context) -> int:
        self.sums[command.name] = self.sums.get(command.name, 0) + 1 + len(command.note)
        return self.sums[command.name]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.simulation
@pytest.mark.usefixtures("old_levels")
async def test_a_new_field_is_used_once_every_member_knows_it(world: World, seed: int) -> None:
    for node in world.nodes:
        node.newest_level = levels.LOGS_EFFECTS - 1  # at later levels, only the leader reads the command
    world.plugins = (OldNotes,)
    world.start_all()
    await world.wait_for_leader()
    async with world.client(ttl_s=600, has_choice=True) as client:
        await client.opened()
        for count, node in enumerate(world.nodes, 1):
            with pytest.raises(InvalidCommand):
                await client.submit(NewAdd("a", "new"))
            await node.kill()
            node.plugins = (NewNotes,)
            node.start()
            # Let an upgraded member lead and serve the client, because it can decode the field itself.
            while (leader := await world.wait_for_leader()) is not node:
                with suppress(TauraftError):
                    await leader.administration.call("transfer_leadership", {"to": node.peer_id})
                await trio.sleep(0.5)
            await trio.sleep(1)
            assert await client.submit(NewAdd("a"), timeout_s=30) == count, "without it, it is an old one"
        while True:
            try:
                assert await client.submit(NewAdd("a", "new")) == 3 + 4
            except InvalidCommand:
                await trio.sleep(0.5)  # the last member has not yet reported which fields it can read
            else:
                break
    assert all(node.is_running for node in world.nodes)


@pytest.mark.parametrize("is_part", [False, True])
def test_a_downgraded_member_stops_before_a_command_with_an_unknown_field(is_part: bool) -> None:
    """A member has been downgraded, and the leader does not know yet that it cannot read the new field."""
    old = Harness(OldNotes)
    session = old.open()
    session.run(OldAdd("a"))
    before = old.machine.state.revision, old.machine.applied_index, old.machine.tables.digest()
    command: Command[object] = NewAdd("a", "new")
    with pytest.raises(PluginMissing, match="newer version"):
        session.run(Transaction((encode_message(OldAdd("b")), encode_message(command))) if is_part else command)
    assert (old.machine.state.revision, old.machine.applied_index, old.machine.tables.digest()) == before
