"""A member serves watches of rows and keys that its code cannot decode. Covers: SAFETY 115."""

from dataclasses import field, make_dataclass
from typing import Literal

import pytest
import trio

from tauraft.client.watch import watch_request
from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, Table, TableName, applies
from tests.simulator.helpers import started
from tests.watch.roamer import Roamer
from tests.watch.simulated_watches import caught_up

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0)]


def release(shelves, *added):
    key, row = tuple[str, shelves], make_dataclass("Box", [("count", int), *added], frozen=True)

    class Store(FSM, name="acme.store"):
        boxes: Table[key, row]

        @applies
        def put(self, context: Context, owner: str, shelf: str) -> None:
            self.boxes[owner, shelf] = row(1, *["red" for _ in added])

    return Store, TableName("acme.store", "boxes", key, row)


OldStore, OLD = release(Literal["low"])
NewStore, NEW = release(Literal["high", "low"], ("colour", str, field(default="")))


def request(table, **options):
    defaults = {"key": None, "low": None, "high": None, "since_revision": None, "with_state": False}
    return watch_request(table, **defaults | options)


async def test_old_code_passes_the_stored_bytes_on_and_ends_a_range_that_may_hold_an_undecodable_key(world):
    world.plugins = [NewStore]
    world.calm_links()
    leader, old, _ = await started(world)
    await old.kill()
    old.plugins = [OldStore]
    old.start()
    await caught_up(world, world.nodes)
    roamer = Roamer(world, "roamer", 10.0)
    roamer.stays_with = old.peer_id
    ada, bob = ({"low": (name, "low"), "high": (f"{name}!", "low")} for name in ("ada", "bob"))
    async with world.client(home=leader) as writer, roamer:
        await roamer.opened()
        whole, older, unsure = [
            await roamer.watch(one) for one in (request(NEW), request(OLD, **ada), request(NEW, **bob))
        ]
        for key in (("ada", "low"), ("bob", "high")):
            await writer.submit(NewStore.put(*key))
        await trio.sleep(1)
        states = [
            request(NEW, with_state=True, **keys) for keys in ({}, {"key": ("bob", "high")}, {"low": ("c", "low")})
        ]
        late = [await roamer.watch(one) for one in states]
        await trio.sleep(1)
        for watched in (whole, older, *late):
            watched.read()
        with pytest.raises(Refused, match=r"a key of acme\.store/boxes was written by other code"):
            unsure.read()
    rows = [(("ada", "low"), NEW.row(1, "red")), (("bob", "high"), NEW.row(1, "red"))]
    assert [(change.key, change.new) for frame in whole.seen for change in frame.changes] == rows
    assert [change.new for frame in older.seen for change in frame.changes] == [OLD.row(1)]
    assert [list(watched.seen[0].rows) for watched in late] == [rows, rows[1:], []]
