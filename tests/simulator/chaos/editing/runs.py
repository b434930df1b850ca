"""Plays one run of deployments: rolls random releases out and back during faults, and may restore a backup.

No member may stop, fetch the leader's state or suspend the plugin. At the end all members get the last release, and each
of them must serve everything that was ever acknowledged.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random
from typing import Final

import trio

from tauraft.server.replica import Replica
from tauraft.server.replica.condition import Trouble
from tauraft.server.state_machine import levels
from tauraft.simulator.world import SeedFailed, SimulatedNode, World, run_world
from tests.simulator.chaos.checkers.cluster_time import checking_cluster_time
from tests.simulator.chaos.checkers.effects import checking_effects
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas, fail_the_story
from tests.simulator.chaos.editing.customers import TIMERS_S, Customers
from tests.simulator.chaos.editing.releases import EDITS, NAME, draw_releases
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.mechanisms import OF_EFFECTS
from tests.simulator.chaos.programs import containing_background_work
from tests.simulator.chaos.reach import Call, Mechanism, counting
from tests.simulator.chaos.restores import Backup
from tests.simulator.chaos.runs import PEACE_S, ROUNDS, Outcome
from tests.simulator.chaos.scale import scaled_down
from tests.simulator.chaos.workload import Workload

FAULTS: Final = (
    "halves", "isolate_leader", "bring_old_leader_back", "bad_network", "slow_follower", "transfer",
    "elect_again_and_again", "kill_client",
)  # fmt: skip
CRASHES: Final = (
    "kill_leader", "kill_all", "power_off_leader", "power_off_majority", "power_off_all", "cut_power_while_writing",
    "stay_away", "lose_disk",
)  # fmt: skip
FORBIDDEN: Final = Trouble.PLUGIN_MISSING | Trouble.RESYNCING | Trouble.RESULTS_DIFFER | Trouble.SPLIT


def play_edits(
    seed: int, *, edits: Sequence[str] = EDITS, rounds: int = ROUNDS, newest_level: int = levels.NEWEST
) -> Outcome:
    """Play one seed with these kinds of ``edits``. It deploys ``rounds + 1`` releases after the first.

    A failure raises ``SeedFailed``, whose message includes the command that replays the run.
    """
    found: list[Outcome] = []

    async def story(world: World) -> None:
        found.append(await _Run(world, edits, rounds + 1, newest_level, reached).play())

    check_simulated_replicas()
    counted = counting([*OF_EFFECTS, Mechanism("trouble", Replica, "trouble_began", _forbid_trouble)])
    lowered = scaled_down(Random(f"thresholds of edits {seed}"), has_small_pieces=_has_small_pieces(seed))
    try:
        with lowered, containing_background_work(), checking_cluster_time(), checking_effects(), counted as reached:
            run_world(seed, story, replicas=Random(f"replicas of {seed}").choices((1, 3, 5), (2, 17, 1))[0])
    except SeedFailed as failed:
        options = "".join(f" --only {edit}" for edit in edits if tuple(edits) != EDITS)
        command = f"python -m tests.simulator.chaos {seed} --edits --rounds {rounds}{options}"
        raise SeedFailed(f"{failed}\nthe same run: {command}") from failed.__cause__
    return found[0]


def _has_small_pieces(seed: int) -> bool:
    return seed % 2 == 1


def _forbid_trouble(call: Call) -> None:
    replica, trouble = call.arguments
    if trouble & FORBIDDEN:
        fail_the_story(
            AssertionError(
                f"{replica.roster.peer_id} has stopped serving: {replica.availability.missing_plugin or trouble}"
            )
        )


class _Run:
    def __init__(
        self, world: World, edits: Sequence[str], count: int, newest_level: int, reached: Counter[str]
    ) -> None:
        self._world, self._random, self._reached = world, Random(f"edits of {world.seed}"), reached
        self._releases = draw_releases(self._fork(), count, edits)
        modules = [release.build(self._fork()) for release in self._releases]
        self._shops = [module.Shop for module in modules]
        self._workload = Workload(world, think_s=1.5)
        self._customers = Customers(self._workload, self._releases, modules)
        crashes = [*CRASHES, *["depose_between_pieces"] * 4 * _has_small_pieces(world.seed)]
        self._faults, self._crashes = Nemesis(world, self._fork(), FAULTS), Nemesis(world, self._fork(), crashes)
        self._faults.workloads = [self._workload]
        self._done = self._faults.done = self._crashes.done = list[str]()
        world.timing = replace(world.timing, heartbeat_s=0.2)
        world.snapshot_commands, world.segment_bytes = self._random.choice((40, 200, 200, 100_000)), 8 << 10
        are_far = self._random.random() < 0.4  # the leader then prepares several entries at once
        for node in world.nodes:
            node.plugins, node.newest_level, node.is_far = self._shops[:1], newest_level, are_far
            node.loads_lazily = True
        world.calm_links()

    async def play(self) -> Outcome:
        world, last = self._world, len(self._releases) - 1
        restores_after = self._random.randint(1, last) if world.seed % 3 == 0 else 0
        world.start_all()
        await world.wait_for_leader()
        world.nursery.start_soon(self._observe)
        if restores_after:
            await self._deploy_and_restore(restores_after)
        async with self._under_load():
            for number in range(restores_after + 1, last + 1):
                await self._deploy(number)
            await self._roll([node for node in world.nodes if node.release != last], last)
        await self._judge()
        trace = hashlib.sha256(repr((self._done, self._workload.acknowledged, trio.current_time())).encode())
        reached = self._reached + self._customers.reached
        return Outcome(self._workload.acknowledged, 0, 0, tuple(self._done), trace.hexdigest(), reached)

    def _fork(self) -> Random:
        return Random(self._random.getrandbits(64))

    def _note(self, event: str, detail: str = "") -> None:
        self._reached[event] += 1
        self._done.append(f"{trio.current_time():.2f} {event} {detail}".rstrip())

    @asynccontextmanager
    async def _under_load(self) -> AsyncIterator[None]:
        workload, customers = self._workload, self._customers
        workload.is_over = False
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(workload.employ, customers.shop, self._fork())
            nursery.start_soon(workload.employ_program, customers.order_through_a_gateway, self._fork())
            await trio.sleep(1)
            yield
            workload.is_over = True
            nursery.cancel_scope.deadline = trio.current_time() + PEACE_S
        assert not nursery.cancel_scope.cancelled_caught, f"{PEACE_S:g} s after the last fault a client still waits"

    async def _deploy(self, number: int) -> None:
        """Deploy one release in a random way, during a fault of the network, and then crash some members."""
        world, random = self._world, self._random
        self._note("release deployed", f"with {', '.join(self._releases[number].edits)}")
        self._customers.newest = number
        async with trio.open_nursery() as nursery:
            if len(world.nodes) > 1 and random.random() < 0.6:
                nursery.start_soon(self._faults.torment, 1)
            await random.choice((self._roll_out, self._try_a_canary, self._roll_out_and_back, self._replace_all))(
                number
            )
        if len(world.nodes) > 1 and random.random() < 0.6:
            await self._crashes.torment(1)

    async def _roll_out(self, number: int) -> None:
        await self._roll(self._world.nodes, number)

    async def _try_a_canary(self, number: int) -> None:
        """Let one member lead with the release, and then take that member back or let the others lead without it."""
        canary = self._random.choice(self._world.nodes)
        self._note("canary", canary.peer_id)
        previous = canary.release
        await self._roll([canary], number)
        await self._crashes._transfer(canary.peer_id)
        await trio.sleep(self._random.uniform(1, 2.5))
        if self._random.random() < 0.5:
            await self._roll([canary], previous)
        else:
            await self._crashes._down([canary], power=True)

    async def _roll_out_and_back(self, number: int) -> None:
        await self._roll_out(number)
        await trio.sleep(self._random.uniform(0.5, 2))
        earlier = self._random.randrange(number)
        self._note("rollback", f"to release {earlier}")
        await self._roll(self._world.nodes, earlier)

    async def _replace_all(self, number: int) -> None:
        """Stop all members at once, and start each with the release or with an earlier one."""
        self._note("all members replaced at once")
        for node in self._world.nodes:
            self._install(node, self._random.choice((number, number, self._random.randrange(number))))
        await self._crashes._down(self._world.nodes, power=self._random.random() < 0.5)
        await trio.sleep(self._random.uniform(2, 3))

    async def _roll(self, nodes: Sequence[SimulatedNode], number: int) -> None:
        for node in self._random.sample(nodes, len(nodes)):
            await self._random.choice((node.kill, node.cut_power))()
            self._install(node, number)
            node.start()
            await trio.sleep(self._random.uniform(0.2, 1.5))

    def _install(self, node: SimulatedNode, number: int) -> None:
        node.release, node.plugins = number, [self._shops[number]]

    async def _deploy_and_restore(self, last: int) -> None:
        """Take a backup while the releases up to ``last`` are deployed, and restore it with any of them."""
        world, backup = self._world, Backup()
        async with self._under_load(), trio.open_nursery() as nursery:
            nursery.start_soon(backup.take, self._workload, self._fork())
            for number in range(1, last + 1):
                await self._deploy(number)
        self._install(world.nodes[0], self._random.randint(0, last))
        self._note("restore", f"with release {world.nodes[0].release}")
        await backup.restore(world)
        self._customers.forget_since(backup.began_s)
        await self._crashes.admit_all()

    async def _observe(self) -> None:
        while True:
            self._world.observe()
            for node in self._world.nodes:
                active = node.replica and node.replica.machine.system.manifest.get(NAME)
                assert not (active and active.suspended), f"{node.peer_id} has suspended the plugin: {active}"
            await trio.sleep(0.5)

    async def _judge(self) -> None:
        await self._world.wait_for_leader()
        await trio.sleep(TIMERS_S)
        for node in self._world.nodes:
            async with self._world.client(host=node) as client:
                with trio.fail_after(PEACE_S):
                    await client.opened()
                    await self._customers.judge(client)
                    if node is self._world.nodes[-1]:
                        await self._customers.write_once_more(client)
        self._world.observe()
