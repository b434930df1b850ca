"""A member serves watches of a table that its code lacks (SAFETY 116)."""

import pytest
import trio

from tauraft.errors import InvalidCommand
from tauraft.fsm import FSM
from tauraft.server.administration.report import warnings
from tests.simulator.helpers import started
from tests.watch.board import BOARD, Board, Pin
from tests.watch.roamer import Roamer
from tests.watch.simulated_watches import caught_up, request

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0)]


class Empty(FSM, name=BOARD):
    pass


async def test_old_code_serves_the_whole_table_and_single_keys_but_refuses_a_range(world):
    world.plugins = [Board]
    world.calm_links()
    leader, old, _ = await started(world)
    await old.kill()
    old.plugins = [Empty]
    old.start()
    await caught_up(world, world.nodes)
    roamer = Roamer(world, "roamer", 10.0)
    roamer.stays_with = old.peer_id
    async with world.client(home=leader) as writer, roamer:
        await roamer.opened()
        watches = [await roamer.watch(request()), await roamer.watch(request(key="b"))]
        for name in ("aa", "b"):
            await writer.submit(Pin(name, name.upper()))
        late = await roamer.watch(request(with_state=True))
        with pytest.raises(InvalidCommand, match=f"lacks the table {BOARD}/notes, so it cannot order its keys"):
            await roamer.watch(request(low="a", high="b"))
        await trio.sleep(1)
        for watched in (*watches, late):
            watched.read()
    assert any("lacks the table notes, and keeps its 2 rows" in text for text in warnings(old.replica))
    texts = [[change.new.text for frame in watched.seen for change in frame.changes] for watched in watches]
    assert texts == [["AA", "B"], ["B"]]
    assert [(key, note.text) for key, note in late.seen[0].rows] == [("aa", "AA"), ("b", "B")]
