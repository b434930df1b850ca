"""Plays one seed of the runs with scripts. Each script starts all members, makes its calls, and stops them again."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Final
from unittest.mock import patch

import trio

from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import WALL_BOUND_NS
from tauraft.server.replica.proposing import pacing
from tauraft.server.state_machine import AT_ONCE
from tauraft.server.state_machine.hold_off import HOLD_OFF
from tauraft.simulator.clock import SimulatedClock
from tauraft.simulator.world import SeedFailed, SimulatedClient, World, run_world
from tauraft.storage.file_system import read_whole
from tauraft.storage.memory_file_system import MemoryFileSystem
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas
from tests.simulator.chaos.restores import Backup
from tests.simulator.chaos.runs import ROUNDS, Outcome
from tests.simulator.chaos.scripts.customer import HOLD_OFF_S, SESSION_TTL_S, TIME_STOOD, Customer
from tests.simulator.chaos.scripts.plugin import Seats, View
from tests.simulator.chaos.scripts.real_time import RealTime

HOUR_S: Final = 3_600
YEAR_S: Final = 365 * 24 * HOUR_S
# What can happen while a script runs, and how it can end apart from a clean stop.
INCIDENTS: Final = ("burst", "set_back", "dead_holder")
ENDINGS: Final = {"kill": 0.2, "reboot": 0.2, "restore": 0.08}  # each with its probability
EVENTS: Final = (*INCIDENTS, *ENDINGS, "one_wrong_clock", "wrong_date")
VOTERS: Final = (1, 1, 2, 1, 1, 3)  # consecutive seeds take these in turn
SCRIPTS_PER_ROUND: Final = 5
SYNC_S: Final = 0.01  # without it, a burst would take no time
WALL_ERROR_S: Final = WALL_BOUND_NS / SECOND_NS + 0.5  # of a leader whose own clock is wrong
START_S: Final = 0.5  # what a stop, a start and an election may take from a clock


def play_scripts(seed: int, *, script_events: Sequence[str] = EVENTS, rounds: int = ROUNDS) -> Outcome:
    """Play one seed with these events. A failure raises ``SeedFailed``, with the command that replays the run."""
    found: list[Outcome] = []

    async def story(world: World) -> None:
        found.append(await _Run(world, script_events).play(rounds * SCRIPTS_PER_ROUND))

    check_simulated_replicas()
    try:
        with patch.object(pacing, "MOST_AT_ONCE", AT_ONCE):  # otherwise one entry would fire a whole burst
            run_world(seed, story, replicas=VOTERS[seed % len(VOTERS)])
    except SeedFailed as failed:
        options = "".join(f" --only {event}" for event in script_events if tuple(script_events) != EVENTS)
        command = f"python -m tests.simulator.chaos {seed} --scripts --rounds {rounds}{options}"
        raise SeedFailed(f"{failed}\nthe same run: {command}") from failed.__cause__
    return found[0]


class _Run:
    def __init__(self, world: World, events: Sequence[str]) -> None:
        self._world, self._random, self._events = world, Random(f"scripts of {world.seed}"), events
        self._time = RealTime(world)
        self._customer = Customer(world, self._time, self._random)
        self._is_alone = len(world.nodes) == 1
        self._done: list[str] = []
        self._lowest_error_s = 0.0  # of the date in the log's last entry
        self._has_restored = False
        self._slow_clock: SimulatedClock | None = None
        world.plugins, world.timing = [Seats], replace(world.timing, heartbeat_s=0.2)
        for node in world.nodes:
            node.loads_lazily = True

    async def play(self, scripts: int) -> Outcome:
        customer, time = self._customer, self._time
        last: tuple[View, float] | None = None  # what the previous script saw at its end, and the gap that must count
        for _ in range(scripts if self._is_alone else scripts // 2):
            await self._start()
            async with customer.connect() as client:
                view = await customer.look(client)
                if last is not None:
                    missing_s = last[1] - START_S - (view.cluster_s - last[0].cluster_s)
                    assert missing_s <= 0, f"{TIME_STOOD}: the cluster clock lacks {missing_s:.3f} s of a clean stop"
                    customer.reached["clean stop counted"] += 1
                await customer.write(client)
                for name in self._random.sample(INCIDENTS, len(INCIDENTS)):
                    if self._happens(name, 0.25 if self._is_alone else 0.4):
                        await getattr(self, f"_{name}")(client)
                await self._linger(client)
                view = await customer.look(client)
                if self._happens("one_wrong_clock", 0.3):
                    await self._break_one_clock(client)
            gap_s = await self._stop()
            last = (view, gap_s) if gap_s else None
        reached = customer.reached
        trace = hashlib.sha256(repr((self._done, reached, time.now())).encode()).hexdigest()
        return Outcome(reached.total(), 0, 0, tuple(self._done), trace, +reached)

    def _happens(self, name: str, chance: float) -> bool:
        is_possible = {"restore": self._is_alone and not self._has_restored, "one_wrong_clock": not self._is_alone}
        if name not in self._events or not is_possible.get(name, True) or self._random.random() >= chance:
            return False
        self._done.append(f"{trio.current_time():.3f} {name}")
        self._customer.reached[name] += 1
        return True

    # While a script runs.

    async def _start(self) -> None:
        world = self._world
        for node in world.nodes:
            node.slow_disk(lambda: SYNC_S)
        world.start_all()
        await world.wait_until(lambda: all(node.replica and node.replica.raft.leader for node in world.nodes))
        self._lowest_error_s = self._time.error_s

    async def _linger(self, client: SimulatedClient) -> None:
        """Perhaps run for long enough to see a dead process's session or a hold-off end."""
        machine = (await self._world.wait_for_leader()).assemblies[self._world.namespace].replica.machine
        if self._random.random() < 0.5:
            await trio.sleep(SESSION_TTL_S * (len(machine.sessions) > 1) * self._random.uniform(0.7, 1.3))
            await trio.sleep(HOLD_OFF_S * (HOLD_OFF in machine.system.timer_places) * self._random.uniform(0.5, 1.1))

    async def _burst(self, client: SimulatedClient) -> None:
        await self._customer.meet_a_burst(client)

    async def _dead_holder(self, client: SimulatedClient) -> None:
        await self._customer.die_with_locks()

    async def _set_back(self, client: SimulatedClient) -> None:
        self._time.set_error(self._time.error_s - self._random.choice((3, 45, 2 * HOUR_S)))
        self._lowest_error_s = self._time.error_s
        await trio.sleep(self._random.uniform(0, 2))

    async def _break_one_clock(self, client: SimulatedClient) -> None:
        """Let one of two running voters be far behind until the stop. The cluster's wall clock must run on (SAFETY 20)."""
        leader = await self._world.wait_for_leader()
        follower, *others = [node for node in self._world.nodes if node is not leader]
        for node in others:
            await node.kill()
        await trio.sleep(1)  # the leader may have to set the wall clock back first
        wrong, right = self._random.sample([leader, follower], 2)
        self._slow_clock = wrong.clock
        wrong.clock.wall_offset_s -= 2 * HOUR_S
        self._time.excuse(WALL_ERROR_S)
        await trio.sleep(2 * WALL_ERROR_S)
        behind_s = right.clock.wall_ns() / SECOND_NS - (await self._customer.look(client)).wall_s
        assert behind_s <= WALL_ERROR_S, f"{TIME_STOOD}: one slow clock holds the wall clock back by {behind_s:.3f} s"

    # Between two scripts.

    async def _stop(self) -> float:
        """Stop all members, and let time pass. Return how much of it the cluster clock must count."""
        world, random, time = self._world, self._random, self._time
        machine = (await world.wait_for_leader()).assemblies[self._world.namespace].replica.machine
        is_waited_for = bool(len(machine.sessions) or machine.system.timers.rows)
        kill, reboot, restore = (self._happens(name, chance) for name, chance in ENDINGS.items())
        backup = await self._take_backup() if restore else None
        for node in world.nodes:
            await (node.kill if kill else node.stop_gracefully)()
            if reboot:
                await node.cut_power()
        if self._slow_clock is not None:
            self._slow_clock.wall_offset_s += 2 * HOUR_S
            self._slow_clock = None
        time.skip(gap_s := random.choice((1, 20, HOUR_S, 12 * HOUR_S)) * random.uniform(1, 1.5))
        if self._happens("wrong_date", 0.3):
            time.set_error(random.choice((-YEAR_S, -2 * HOUR_S, 2 * HOUR_S, YEAR_S)))
        elif random.random() < 0.7:
            time.set_error(0)
        if reboot or not self._is_alone:
            time.excuse(time.error_s - self._lowest_error_s)
        if backup is not None:
            await backup.restore(world)
            self._has_restored = True
            self._customer.begin_anew()
        return 0 if kill or reboot or restore or is_waited_for or not self._is_alone else gap_s

    async def _take_backup(self) -> Backup:
        backup, files = Backup(), MemoryFileSystem()
        await self._world.nodes[0].administration.backups.write_archive(files, "/backup")
        backup.data = read_whole(files, "/backup")
        return backup
