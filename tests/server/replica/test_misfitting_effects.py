"""Tests a member whose state is not the one on which the leader has prepared an entry (SAFETY 113)."""

import pytest
import trio

from tauraft_primitives.kv.messages import Get
from tests.simulator.edits.bookings import NAME, Book, Code, bookings
from tests.simulator.edits.customers import Customers

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=1)]


async def test_a_follower_whose_state_does_not_fit_the_effects_fetches_the_leaders(world, caplog):
    world.plugins = (bookings(Code(puts=1)),)
    world.start_all()
    leader = await world.wait_for_leader()
    follower = next(node for node in world.nodes if node is not leader)
    writer, reader = await Customers(world).connect(leader), await Customers(world).connect(follower)
    await reader.submit(Book("first"))
    for name in "ab":
        await trio.sleep(2)
        machine = follower.replica.machine
        generation = machine.generation
        machine.state.revision += 5
        await writer.submit(Book(name))
        await world.wait_until(lambda: machine.generation > generation)  # noqa: B023
        assert await reader.query(Get(f"{name}/0")) == await writer.query(Get(f"{name}/0")) is not None
    assert "from before cluster level 8, was edited or is not deterministic, or this member's memory" in caplog.text
    assert "serves again once it has the leader's state" in caplog.text
    assert not leader.replica.machine.system.manifest[NAME].suspended
