"""Tests commands at the size limits, on three nodes with restarts and snapshots.

Any command that the cluster accepts must also be applied, answered, stored and delivered to watchers.

Covers: SAFETY 38.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Final

import pytest
import trio

from tauraft.client.watch import watch_request
from tauraft.errors import TooLarge
from tauraft.fsm import FSM, Command, Context, Query, Table, TableName, answers, applies
from tauraft.handle import State
from tauraft.limits import MAX_ANSWER_BYTES, MAX_COMMAND_BYTES, MAX_KEY_BYTES, MAX_ROW_BYTES, MIB
from tauraft.simulator.world import SimulatedClient, World
from tests.tiers import seeds
from tests.watch.roamer import Roamer

pytestmark = pytest.mark.untimed

NAME: Final = "test.store"
SIZES: Final = (10, MIB, MAX_COMMAND_BYTES // 2, MAX_COMMAND_BYTES - 200, MAX_COMMAND_BYTES - 30, MAX_COMMAND_BYTES)


@dataclass(frozen=True, slots=True)
class Keep(Command[bytes | None], fsm=NAME):
    """Stores a value, and returns the previous one."""

    name: str
    value: bytes


@dataclass(frozen=True, slots=True)
class Grow(Command[int], fsm=NAME):
    name: str
    value: bytes


@dataclass(frozen=True, slots=True)
class Later(Command[None], fsm=NAME):
    """Schedules a timer that stores the value one second later."""

    name: str
    value: bytes


@dataclass(frozen=True, slots=True)
class Join(Query[bytes], fsm=NAME):
    names: tuple[str, ...]


class Store(FSM, name=NAME, version=1):
    rows: Table[str, bytes]

    @applies(Keep)
    def keep(self, command: Keep, context: Context) -> bytes | None:
        before = self.rows.get(command.name)
        self.rows[command.name] = command.value
        return before

    @applies(Grow)
    def grow(self, command: Grow, context: Context) -> int:
        self.rows[command.name] = self.rows.get(command.name, b"") + command.value
        return len(self.rows[command.name])

    @applies(Later)
    def later(self, command: Later, context: Context) -> None:
        context.schedule(command.name, context.now_ns + 1_000_000_000, Keep(command.name, command.value))

    @answers(Join)
    def join(self, query: Join) -> bytes:
        return b"".join(self.rows.get(name, b"") for name in query.names)


ROWS: Final = TableName(NAME, "rows", str, bytes)
NAMES: Final = ("a", "b", "k" * (MAX_KEY_BYTES - 100), "k" * MAX_KEY_BYTES)


async def do_something(client: SimulatedClient, random: Random, model: dict[str, bytes]) -> None:
    """Send one random command or query. It must either agree with ``model`` or fail with ``TooLarge``."""
    name, value = random.choice(NAMES), bytes([random.randrange(256)]) * random.choice(SIZES)
    kind = random.choice((Keep, Grow, Later, Join))
    before, is_key_valid = model.get(name, b""), len(name) < MAX_KEY_BYTES
    try:
        if kind is Join:
            names = tuple(random.choices(NAMES[:3], k=random.randrange(1, 4)))
            expected = b"".join(model.get(one, b"") for one in names)
            assert await client.query(Join(names), timeout_s=60) == expected
            assert len(expected) <= MAX_ANSWER_BYTES
            return
        await client.submit(kind(name, value), timeout_s=60)
    except TooLarge:
        if kind is not Join:
            total = len(value) + (len(before) if kind is Grow else 0)
            assert not is_key_valid or total + len(name) > MAX_COMMAND_BYTES - 200, "refused without need"
        return
    if kind is Later:
        await trio.sleep(2)
    if is_key_valid:
        model[name] = before + value if kind is Grow else value
        assert len(model[name]) <= MAX_ROW_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(6, before_soak=2))
@pytest.mark.simulation
async def test_any_admitted_command_can_be_applied_answered_stored_and_watched(world: World, seed: int) -> None:
    random, model = Random(seed), dict[str, bytes]()
    world.plugins, world.snapshot_commands = (Store,), 8
    world.start_all()
    await world.wait_for_leader()
    async with world.client(ttl_s=600) as client, Roamer(world, "watcher", 600) as watcher:
        await client.opened()
        await watcher.opened()
        watched = await watcher.watch(
            watch_request(ROWS, key=None, low=None, high=None, since_revision=None, with_state=True)
        )
        for number in range(12):
            await do_something(client, random, model)
            watched.read()
            if number % 4 == 3:
                victim = random.choice(world.nodes)
                await victim.kill()
                victim.start()
                await world.wait_for_leader()
        for node in world.nodes:
            await node.kill()
        for node in world.nodes:
            node.start()
        for name, value in model.items():
            assert await client.query(Join((name,)), timeout_s=60) == value
        seen: dict[str, bytes] = {}
        for _ in range(100):
            watched.read()
            await trio.sleep(0.1)
        for event in watched.seen:
            if isinstance(event, State):
                seen = dict(event.rows)
            else:
                seen |= {change.key: change.new for change in event.changes}
        assert seen == model
    assert all(node.is_running for node in world.nodes)


@pytest.mark.simulation(seed=1)
async def test_concurrent_answers_larger_than_the_connection_buffer_all_arrive(world: World) -> None:
    world.plugins = (Store,)
    world.start_all()
    await world.wait_for_leader()
    async with Roamer(world, "client", 600) as client:
        await client.opened()
        await client.submit(Keep("a", bytes(MIB)))
        links, answered = client.links, []

        async def ask() -> None:
            answered.append(len(await client.query(Join(("a",) * 4), timeout_s=60)))

        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(ask)
        assert answered == [4 * MIB] * 30
        assert client.links == links, "its link was never given up"
