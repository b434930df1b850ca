"""Pods replay their simulated disks with edited code. Covers: SAFETY 56."""

from __future__ import annotations

import pytest
import trio

from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.node.backups import catalog
from tauraft.records import dataclass
from tauraft.simulator.world import World
from tests.simulator.chaos.pods import assembling_pods
from tests.simulator.deployment import Deployment

pytestmark = [pytest.mark.slow, pytest.mark.untimed]


@dataclass(frozen=True, slots=True)
class Note(Command[None], fsm="test.notes"):
    pass


def notes(value: int) -> type[FSM]:
    class Notes(FSM, name="test.notes"):
        rows: Table[str, int]

        @applies(Note)
        def note(self, command: Note, context: Context) -> None:
            self.rows["note"] = value

    return Notes


@pytest.mark.simulation(seed=1, replicas=1)
async def test_a_replay_with_an_edited_handler_keeps_its_rows_and_gets_a_final_backup(world: World) -> None:
    with assembling_pods():
        deployment = Deployment(world)
        world.plugins, world.backup_interval_s, world.snapshot_commands = (notes(1),), 3_600, 10_000
        [pod] = deployment.start(1, expect=1)
        await deployment.until_ready([pod])
        await trio.sleep(5)
        async with world.client(host=pod) as client:
            await client.submit(Note())
        await pod.kill()
        pod.plugins = (notes(2),)
        deployment.restart([pod])
        await deployment.until_ready([pod])
        await trio.sleep(5)
        await deployment.put(pod, b"later")
        before = catalog.all_backups(deployment.storage.sizes)
        assert pod.namespace.replica.machine.tables["test.notes/rows"]["note"] == 1
        await pod.terminate()
        assert pod.namespace.shutdown.failure is None
        assert set(catalog.all_backups(deployment.storage.sizes)) - set(before)
