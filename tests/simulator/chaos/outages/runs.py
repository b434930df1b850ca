"""Plays one run with outages: fills the cluster with deadlines, injects an event, lets it recover, and repeats that."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Final
from unittest.mock import patch

import trio

from tauraft.server.replica.proposing import pacing
from tauraft.server.state_machine import AT_ONCE, levels
from tauraft.server.state_machine.scheduler import Scheduler
from tauraft.server.state_machine.timers.firing import Firing
from tauraft.simulator.world import SeedFailed, World, run_world
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas
from tests.simulator.chaos.outages.customers import SESSION_TTL_S, Call, Customers
from tests.simulator.chaos.outages.events import OUTAGES, STEPS, Events
from tests.simulator.chaos.outages.plugins import Bookings, Payments
from tests.simulator.chaos.outages.timeline import Timeline
from tests.simulator.chaos.reach import Mechanism, counting
from tests.simulator.chaos.runs import ROUNDS, Outcome

EVENTS: Final = (*OUTAGES, *STEPS)
VOTERS: Final = (1, 3, 5, 3)  # consecutive seeds take these in turn
PROGRAMS: Final = 3
IDLE_S: Final = 3
SYNC_S: Final = 0.01
MECHANISMS: Final = (
    Mechanism("pass of timers left for a later entry", Firing, "_store", lambda call: call.arguments[2]),
    Mechanism("command run at the end of a pass", Scheduler, "run_postponed_command"),
)


def play_outages(
    seed: int, *, events: Sequence[str] = EVENTS, rounds: int = ROUNDS, newest_level: int = levels.NEWEST
) -> Outcome:
    """Play one seed with ``rounds + 1`` of these ``events``.

    A failure raises ``SeedFailed``, whose message lists the broken promises, and the command that replays the run.
    """
    found: list[Outcome] = []

    async def story(world: World) -> None:
        found.append(await _Run(world, newest_level).play(events, rounds + 1))

    check_simulated_replicas()
    # Over slow links, a leader fires larger portions, so no backlog of these runs would outlast an entry.
    portions = patch.object(pacing, "MOST_AT_ONCE", pacing.MOST_AT_ONCE if seed % 3 == 2 else AT_ONCE)
    try:
        with portions, counting(MECHANISMS) as reached:
            run_world(seed, story, replicas=VOTERS[seed % len(VOTERS)])
    except SeedFailed as failed:
        options = "".join(f" --only {event}" for event in events if tuple(events) != EVENTS)
        command = f"python -m tests.simulator.chaos {seed} --outages --rounds {rounds}{options}"
        raise SeedFailed(f"{failed}\nthe same run: {command}") from failed.__cause__
    return replace(found[0], reached=reached + Counter(found[0].reached))


class _Run:
    def __init__(self, world: World, newest_level: int) -> None:
        self._world, self._random = world, (random := Random(f"outages of {world.seed}"))
        self._timeline = timeline = Timeline(world)
        self._customers, self._events = Customers(world, timeline), Events(world, timeline, self._fork())
        world.plugins, world.timing = [Bookings, Payments], replace(world.timing, heartbeat_s=0.2)
        world.snapshot_commands = random.choice((40, 200, 100_000))
        are_far = random.random() < 0.4  # a backlog then lasts for long enough to meet commands and faults
        for node in world.nodes:
            node.newest_level, node.is_far, node.loads_lazily = newest_level, are_far, True
            if len(world.nodes) == 1:
                node.slow_disk(lambda: SYNC_S)  # otherwise its entries would take no time
        world.calm_links()
        # The other runs have idle spells, in which namespaces share their heartbeats, and bursts of expiring holds.
        self._is_plain = world.seed % 7 not in (3, 6)
        world.other_namespaces = int(world.seed % 7 == 6)
        if random.random() < 0.4:
            timeline.skew(random)
        if world.seed % 5 == 4 and len(world.nodes) > 1:
            self._events.break_a_clock()

    async def play(self, names: Sequence[str], count: int) -> Outcome:
        world, customers, done = self._world, self._customers, self._events.done
        world.start_all()
        await self._settle()
        for _ in range(PROGRAMS):
            world.nursery.start_soon(customers.employ, self._fork())
        await world.wait_until(lambda: bool(customers.clients))
        await customers.clients[0].submit(Bookings.start_audits(self._random.choice((2, 2 * AT_ONCE))))
        for _ in range(count):
            await self._play_round(self._random.choice(names))
            assert not customers.broken, f"{customers.broken}, after {', '.join(done)}"
        await self._read_without_writers()
        assert not customers.broken, f"{customers.broken}, in the quiet spell after {', '.join(done)}"
        if "stop" in names and len(world.nodes) == 1:
            await self._claim_after_a_stop()
            assert not customers.broken, f"{customers.broken}, after {', '.join(done)}"
        reached = customers.reached
        trace = hashlib.sha256(repr((done, reached, trio.current_time())).encode()).hexdigest()
        return Outcome(reached["command judged"], 0, 0, tuple(done), trace, reached)

    async def _play_round(self, name: str) -> None:
        world, customers, random = self._world, self._customers, self._random
        await world.wait_until(lambda: any(not client.is_past_deadline for client in customers.clients))
        client = next(client for client in customers.clients if not client.is_past_deadline)
        for clock in ("wall", "data"):
            await customers.book(client, random, clock, random.choice((AT_ONCE + 10, 2 * AT_ONCE, 4 * AT_ONCE)))
        for call in (customers.put_key, customers.put_key, customers.lock, customers.pay):
            await call(client, random)
        await customers.book(client, random, "cluster", 1 if self._is_plain else 2 * AT_ONCE)
        # Without writers, the leader must log the outage by itself.
        customers.calls = customers.reads + customers.writes * (random.random() < 0.75)
        customers.is_idle = not self._is_plain and random.random() < 0.6
        await trio.sleep(random.uniform(0, 0.5) + IDLE_S * customers.is_idle)
        customers.reached[name] += 1
        with self._timeline.event():
            async with trio.open_nursery() as nursery:
                await self._events.inject(name)
                nursery.start_soon(self._call_at_once, () if customers.is_idle else customers.calls)
                await self._events.follow_up(name)
                nursery.start_soon(self._call_at_once, customers.calls)
            await self._settle()
            await self._call_at_once(customers.reads + customers.writes)
        world.observe()

    async def _read_without_writers(self) -> None:
        """Read the keys when the last entry is old, so that their remaining time must be estimated (SAFETY 52)."""
        self._customers.is_idle = True
        for _ in range(2):
            await trio.sleep(0.7)
            await self._call(self._customers.read_entries, self._fork())

    async def _claim_after_a_stop(self) -> None:
        """Claim an item while the delays of many others are overdue."""
        async with self._world.client(ttl_s=SESSION_TTL_S) as client:
            await client.opened()
            await self._customers.stock(client)
        with self._timeline.event():
            await self._events.inject("stop")
            async with self._world.client(ttl_s=SESSION_TTL_S) as client:
                await client.opened()
                await self._customers.claim(client)

    async def _call_at_once(self, calls: Sequence[Call]) -> None:
        """Make each call within the time that a backlog of timers lasts."""
        async with trio.open_nursery() as nursery:
            for call in calls:
                nursery.start_soon(self._call, call, self._fork())

    async def _call(self, call: Call, random: Random) -> None:
        await trio.sleep(random.uniform(0, random.choice((0, 0.03, 0.2))))
        if self._customers.clients:
            await self._customers.attempt(call, random.choice(self._customers.clients), random)

    async def _settle(self) -> None:
        """Wait until all members follow one leader, and have heard its time."""

        def is_settled() -> bool:
            terms = {node.replica and node.replica.machine.applied_term for node in self._world.nodes}
            leader = self._world.leader
            return leader is not None and leader.replica is not None and terms == {leader.replica.raft.term}

        await self._world.wait_until(is_settled)
        await trio.sleep(0.6)

    def _fork(self) -> Random:
        return Random(self._random.getrandbits(64))
