"""Plays one run about the past: injects each event under load, and judges the members whenever the cluster is calm."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final
from unittest.mock import patch

import trio

from tauraft.limits import KIB, MIB
from tauraft.server.replica.snapshots import retention
from tauraft.server.sql import archive, backlog, history, writer
from tauraft.simulator.world import SeedFailed, SimulatedNode, World, run_world
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas
from tests.simulator.chaos.editing.customers import Customers
from tests.simulator.chaos.editing.releases import draw_releases
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.mechanisms import MECHANISMS
from tests.simulator.chaos.past.disks import DIRECTORY, Disks, history_on_disks
from tests.simulator.chaos.past.readers import Readers
from tests.simulator.chaos.past.record import NOTES, SUMS, Record
from tests.simulator.chaos.past.writers import write_keys
from tests.simulator.chaos.programs import containing_background_work
from tests.simulator.chaos.reach import counting
from tests.simulator.chaos.runs import PEACE_S, ROUNDS, Outcome
from tests.simulator.chaos.scale import scaled_down
from tests.simulator.chaos.tally import TallyAsBefore, TallyWithNotes
from tests.simulator.chaos.workload import Workload

EVENTS: Final = (
    "crash", "absence", "torn-files", "full-disk", "lost-disk", "edit", "upgrade", "lost-range", "rolling-replacement",
)  # fmt: skip
FAULTS: Final = ("halves", "isolate_leader", "one_way", "cut_a_mesh", "bad_network", "slow_follower", "slow_disk")
CRASHES: Final = (
    "kill_one", "kill_leader", "kill_all", "power_off_leader", "power_off_majority", "power_off_all", "fail_sync",
    "kill_while_writing", "cut_power_while_writing", "restart_again_and_again",
)  # fmt: skip
# Consecutive seeds take these in turn. Each has the ``history_bytes`` of the first member, and that of the others.
BUDGETS: Final = ((64 * MIB, 64 * MIB), (96 * KIB, 96 * KIB), (48 * KIB, 160 * KIB))
CALM_S: Final = 70.0  # a member waits up to 30 s between attempts to copy, and may depend on another that does so


def play_history(seed: int, *, history_events: Sequence[str] = EVENTS, rounds: int = ROUNDS) -> Outcome:
    """Play one seed, in which each round has all ``history_events`` in a random order.

    A failure raises ``SeedFailed``, whose message includes the command that replays the run.
    """
    found: list[Outcome] = []
    record, draw = Record(), Random(f"thresholds of history {seed}")

    async def story(world: World) -> None:
        found.append(await _Run(world, record, disks, rounds, reached).play(history_events))

    check_simulated_replicas()
    try:
        with (
            scaled_down(draw),
            patch.object(retention, "KEPT_LOG_BYTES", 0),
            patch.object(backlog, "FLUSH_CHANGES", draw.choice((4, 16, 64))),
            patch.object(backlog, "BATCH_CHANGES", draw.choice((8, backlog.BATCH_CHANGES))),
            patch.object(writer, "SPARE_BYTES", draw.choice((2 * KIB, writer.SPARE_BYTES))),
            patch.object(archive, "MIB", draw.choice((KIB, MIB))),  # the size of the parts in which a file is copied
            patch.object(history, "_MIN_FILE_BYTES", 4 * KIB),
            patch.object(history, "_MAX_FILE_BYTES", draw.choice((16 * KIB, 128 * KIB))),
            containing_background_work(),
            history_on_disks(record) as disks,
            counting(one for one in MECHANISMS if one.name == "snapshot installed from the leader") as reached,
        ):
            run_world(seed, story, replicas=5 if seed % 7 == 6 else 3)
    except SeedFailed as failed:
        options = "".join(f" --only {event}" for event in history_events if tuple(history_events) != EVENTS)
        command = f"python -m tests.simulator.chaos {seed} --history --rounds {rounds}{options}"
        raise SeedFailed(f"{failed}\nthe same run: {command}") from failed.__cause__
    return found[0]


class _Run:
    def __init__(self, world: World, record: Record, disks: Disks, rounds: int, reached: Counter[str]) -> None:
        self._world, self._record, self._disks, self._rounds, self._reached = world, record, disks, rounds, reached
        self._random = random = Random(f"history of {world.seed}")
        releases = draw_releases(self._fork(), rounds)
        modules = [release.build(self._fork()) for release in releases]
        self._shops = [module.Shop for module in modules]
        self._workload = Workload(world, think_s=1.5)
        self._customers = Customers(self._workload, releases, modules)
        self._readers = Readers(self._workload, record, disks)
        self._faults, self._crashes = Nemesis(world, self._fork(), FAULTS), Nemesis(world, self._fork(), CRASHES)
        self._done = self._faults.done = self._crashes.done = list[str]()
        first, others = BUDGETS[world.seed % len(BUDGETS)]
        disks.world, disks.budgets = world, {node.peer_id: others if node.number else first for node in world.nodes}
        world.timing, world.snapshot_commands = replace(world.timing, heartbeat_s=0.2), random.choice((16, 40))
        world.nodes[-1].is_far = random.random() < 0.4
        for node in world.nodes:
            node.plugins, node.loads_lazily = [self._shops[0], TallyAsBefore], random.random() < 0.7
        world.calm_links()

    async def play(self, names: Sequence[str]) -> Outcome:
        world, random, readers = self._world, self._random, self._readers
        world.start_all()
        await world.wait_for_leader()
        for _ in range(self._rounds):
            async with self._under_load():
                for name in random.sample(names, len(names)):
                    await self._inject(name)
            await self._calm_down()
            if "rolling-replacement" in names:
                with self._disks.losing_nothing():
                    async with self._under_load():
                        await self._replace_all()
                    await self._calm_down()
        reached = self._reached + readers.reached + self._disks.reached
        trace = hashlib.sha256(repr((self._done, reached, self._record.revision, readers.horizon)).encode())
        return Outcome(self._workload.acknowledged, 0, 0, tuple(self._done), trace.hexdigest(), reached)

    def _fork(self) -> Random:
        return Random(self._random.getrandbits(64))

    def _note(self, event: str, nodes: Sequence[SimulatedNode]) -> None:
        self._reached[event] += 1
        self._done.append(f"{trio.current_time():.2f} {event} {' '.join(node.peer_id for node in nodes)}")

    def _some_nodes(self) -> list[SimulatedNode]:
        """Return one node, or all but one."""
        return self._random.sample(self._world.nodes, self._random.choice((1, len(self._world.nodes) - 1)))

    @asynccontextmanager
    async def _under_load(self) -> AsyncIterator[None]:
        workload, record = self._workload, self._record
        workload.is_over = False
        async with trio.open_nursery() as nursery:
            for work in (self._customers.shop, partial(write_keys, workload, record)):
                nursery.start_soon(workload.employ, work, self._fork())
            await self._world.wait_until(lambda: {NOTES, SUMS} <= {change.view for change in record.changes})
            await trio.sleep(1)  # a plugin's views exist only on the members that have applied its activation
            for node in self._world.nodes:
                nursery.start_soon(self._readers.employ, node, self._fork())
            yield
            workload.is_over = True
            nursery.cancel_scope.deadline = trio.current_time() + PEACE_S
        assert not nursery.cancel_scope.cancelled_caught, f"{PEACE_S:g} s after the last fault a client still waits"

    async def _calm_down(self) -> None:
        """Leave the cluster alone, so that no query or write helps it to recover. Then judge it."""
        await trio.sleep(CALM_S)
        self._world.observe()
        await self._readers.judge(self._fork())

    async def _inject(self, name: str) -> None:
        events: dict[str, Callable[[], Awaitable[None]]] = {
            "crash": partial(self._crashes.torment, 1),
            "absence": self._stay_away,
            "torn-files": self._tear_files,
            "full-disk": lambda: self._fill_disks(self._some_nodes()),
            "lost-disk": self._lose_disk,
            "edit": self._deploy,
            "upgrade": self._upgrade,
            "lost-range": self._lose_range,
        }
        if name in events:  # the rolling replacement needs a calm cluster
            async with trio.open_nursery() as nursery:
                if self._random.random() < 0.4:
                    nursery.start_soon(self._faults.torment, 1)
                await events[name]()
            await trio.sleep(self._random.choice((0, 0.3, 2)))

    async def _stay_away(self) -> None:
        """Make one member need a snapshot, or each member in turn, so that all of them have different gaps."""
        world, random = self._world, self._random
        for node in random.sample(world.nodes, random.choice((1, 1, len(world.nodes)))):
            stop = random.choice((node.kill, node.cut_power_with_gaps, None))
            self._note("absence" if stop else "absence of a running member", [node])
            others = [one for one in world.nodes if one is not node]
            if stop:
                await stop()
            else:  # the member keeps its database and its unwritten changes
                world.network.partition([node.peer_id], [one.peer_id for one in others])
            await trio.sleep(2)  # until then, the leader queues entries that the member would still receive
            await self._until_compacted(others)
            (node.start if stop else world.network.heal)()
            await trio.sleep(random.choice((0.1, 0.5, 2)))

    async def _until_compacted(self, nodes: Sequence[SimulatedNode]) -> None:
        """Wait until the logs of ``nodes`` no longer have the entry that comes next."""
        await self._world.wait_until(lambda: all(one.replica for one in nodes), PEACE_S)
        index = 1 + max(one.replica.raft.last_index for one in nodes if one.replica)
        await self._world.wait_until(
            lambda: all(one.replica and one.replica.log.store.first_index > index for one in nodes), 4 * PEACE_S
        )

    async def _tear_files(self) -> None:
        """Crash a member between two steps of sealing, copying or retention, or after a sync of its history fails."""
        world, random = self._world, self._random
        node = random.choice(world.nodes)
        archive = self._disks.archive_of(node)
        if random.random() < 0.5:  # it then has a gap to fill
            await node.kill()
            await trio.sleep(2)
            await self._until_compacted([one for one in world.nodes if one is not node])
            node.start()
        if random.random() < 0.3:
            self._note("failed sync of the history", [node])
            node.disk.fail_syncs(1, prefix=DIRECTORY)
            await trio.sleep(random.uniform(1, 4))
            node.disk.fail_syncs(0)
        else:
            node.is_doomed, archive.steps_to_crash = True, random.randrange(16)
            with suppress(trio.TooSlowError):
                await world.wait_until(lambda: archive.steps_to_crash is None, 6)
                self._note("crash while history files change", [node])
            archive.steps_to_crash = None
        await random.choice((node.kill, node.cut_power, node.cut_power_with_gaps))()
        node.start()

    async def _fill_disks(self, nodes: Sequence[SimulatedNode]) -> None:
        """Fill the disks until each has refused to store history. The log has space left in its current segment."""
        refused = {one: one.refused_writes for one in map(self._disks.archive_of, nodes)}
        self._note("full disk", nodes)
        for node in nodes:
            node.disk.set_capacity(node.disk.used_bytes + self._random.randrange(2_000))
        with suppress(trio.TooSlowError):
            await self._world.wait_until(lambda: all(one.refused_writes > count for one, count in refused.items()), 8)
        await trio.sleep(self._random.uniform(0, 3))
        for node in nodes:
            node.disk.set_capacity(1 << 40)
        self._reached["history write refused"] += sum(one.refused_writes - count for one, count in refused.items())

    async def _lose_disk(self) -> None:
        self._note("lost disk", [])
        await self._random.choice((self._crashes._lose_disk, self._crashes._take_out_and_in))()

    async def _lose_range(self) -> None:
        """Delete the history files of some members. In odd seeds, it may strike all of them, or fill all disks."""
        nodes = self._world.nodes if self._world.seed % 2 else self._some_nodes()
        if self._world.seed % 4 == 3:
            await self._fill_disks(nodes)
            return
        await self._until_compacted(self._world.nodes)  # otherwise a replay would record everything again
        self._note("history deleted", nodes)
        for node in nodes:
            await node.kill()
            self._disks.archive_of(node).wipe()
        for node in nodes:
            node.start()

    async def _deploy(self) -> None:
        """Deploy the next release on some members, so that the others record rows and tables that their code lacks."""
        number = self._customers.newest = min(self._customers.newest + 1, len(self._shops) - 1)
        nodes = self._some_nodes()
        self._note("plugin edited", nodes)
        for node in nodes:
            await node.kill()
            node.plugins = [self._shops[number], *(node.plugins or ())[1:]]
            node.start()
            await trio.sleep(self._random.uniform(0.5, 1.5))
        await self._crashes._transfer(nodes[0].peer_id)

    async def _upgrade(self) -> None:
        """Roll out the version of the tally that adds a table. The past of its other table must remain."""
        for node in self._random.sample(self._world.nodes, len(self._world.nodes)):
            await node.kill()
            node.plugins = [*(node.plugins or ())[:1], TallyAsBefore, TallyWithNotes]
            node.start()
            await trio.sleep(self._random.uniform(0.1, 1.5))
        self._note("plugin upgraded", [])

    async def _replace_all(self) -> None:
        """Let each member leave gracefully, and replace it with an empty one as soon as it has left."""
        for node in self._random.sample(self._world.nodes, len(self._world.nodes)):
            self._note("graceful replacement", [node])
            await node.engine.perform(node.administration.copying.hand_over)
            await self._crashes._depart(node, self._fork())
            await node.lose_disk()
            node.start()
            await self._crashes._add(node)
