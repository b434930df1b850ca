"""Upgrades through generated chains of versions, with skipped releases, writes, snapshots and crashes in between.

The rows must always equal those of ``version_chains.Model``, and each index must equal one that is rebuilt from them.
Covers: SAFETY 63, SAFETY 64, SAFETY 66, SAFETY 92.
"""

from collections import Counter, deque
from itertools import count, islice
from random import Random

import pytest
import trio

from tauraft.errors import Refused
from tauraft.protocol import AnswerKind
from tauraft.server.state_machine import Machine, Registry
from tauraft.simulator.world import run_world
from tests.primitives.harness import Harness
from tests.server.state_machine.upgrades.desks import activate, finish, trial_error
from tests.server.state_machine.upgrades.version_chains import (
    NAME,
    TABLE_CHANGES,
    Model,
    build,
    draw_chain,
    draw_write,
    features_of,
)
from tests.server.state_machine.upgrades.wrong_declarations import MISTAKES, chains_with
from tests.simulator.chaos.replay.logs import Snapshot

pytestmark = pytest.mark.untimed

SEEDS = range(25)
CLUSTER_SEEDS = range(3)
VERSIONS = 6
FIRST_WRITES = 30


class CrashingReplica(Harness):
    """A replica that keeps its last snapshot and the entries after it, and can restart from them."""

    def __init__(self, first):
        self._log = []
        super().__init__(first)
        self.take_snapshot()

    def commit(self, items):
        self._log.append((self.now_ns, self.wall_ns, items))
        super().commit(items)

    def take_snapshot(self):
        self._snapshot, self._log = Snapshot.of(self.machine), []

    def restart(self, package):
        before, log, self._log = self.machine.row_digests(), self._log, []
        self.registry = Registry(package)
        self.machine = Machine(self.registry)
        self._snapshot.load_into(self.machine)
        for self.now_ns, self.wall_ns, items in log:
            self.commit(items)
        assert self.machine.row_digests() == before


class Run:
    """Takes one replica through a chain, and compares it with the model after each action."""

    def __init__(self, seed):
        self.random = Random(seed)
        chain = draw_chain(self.random, VERSIONS)
        self.classes, self.model, self.reached = build(chain), Model(chain), features_of(chain)
        self.package = self.classes[:1]
        self.replica = CrashingReplica(self.classes[0])
        self._session, self._serials, self._replies = self.replica.open(), count(1), deque()

    def play(self):
        for _ in range(FIRST_WRITES):
            self._write()
        for release in draw_releases(self.random):
            active = self.model.version.number
            self.reached["skipped release"] += release > active + 1
            self.package = self.classes[active - 1 : release]  # without the classes that are no longer needed
            self.replica.take_snapshot()
            self.replica.restart(self.package)
            for fsm in self.package[1:]:
                self._upgrade(fsm)
        assert not self._replies

    def _upgrade(self, fsm):
        assert not trial_error(self.replica, fsm)
        activate(self.replica, fsm)
        for _ in range(1_000):
            if not self.replica.machine.state.paused:
                break
            self._act()
        assert not self.replica.machine.state.paused
        for _ in range(4):
            self._act()
        assert self.model.version.number == fsm.version

    def _act(self):
        replica = self.replica
        (action,) = self.random.choices(("write", "portion", "snapshot", "crash"), (5, 5, 1, 1))
        self.reached[f"{action} during a migration"] += replica.machine.state.successor is not None
        match action:
            case "write":
                self._write()
            case "portion":
                replica.advance(0.005)
            case "snapshot":
                replica.take_snapshot()
            case "crash":
                replica.restart(self.package)
        while self._replies and self._replies[0].is_done:
            reply = self._replies.popleft()
            assert (reply.outcome.kind is AnswerKind.ERROR) == reply.message.is_refused, reply.outcome
            if not reply.message.is_refused:
                self.model.write(reply.message, reply.value)
        self.model.check(replica.fsm(self.classes[0]))

    def _write(self):
        self._replies.append(self._session.run(draw_write(self.random, next(self._serials))))


def draw_releases(random):
    """Return the versions of the releases that are installed after the first. At least one release is skipped."""
    return [*sorted(random.sample(range(2, VERSIONS), random.randrange(VERSIONS - 2))), VERSIONS]


@pytest.mark.slow
def test_a_replica_has_the_rows_and_indexes_of_upgrading_step_by_step(monkeypatch):
    reached = Counter()
    for seed in SEEDS:
        monkeypatch.setattr("tauraft.server.state_machine.upgrades.successor.PORTION_ROWS", (2, 5, 9)[seed % 3])
        monkeypatch.setattr("tauraft.server.state_machine.upgrades.activation.CATCH_UP_STEPS", (2, 50)[seed % 2])
        try:
            run = Run(seed)
            run.play()
        except Exception as error:
            error.add_note(f"with seed {seed}")
            raise
        reached += run.reached
    wanted = {*TABLE_CHANGES, "upgrade method", "add index", "change index", "drop index", "skipped release"}
    wanted |= {f"{action} during a migration" for action in ("write", "snapshot", "crash")}
    assert not {name for name in wanted if reached[name] < 5}, reached


@pytest.mark.slow
@pytest.mark.parametrize("chains", [4, pytest.param(60, marks=pytest.mark.soak)])
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_wrong_declaration_is_refused_or_gives_the_rows_of_the_model(mistake, chains):
    random, serials, refused = Random(mistake), count(1), 0
    for chain, classes in islice(chains_with(mistake, random), chains):
        replica, model = Harness(*classes, activate=False), Model(chain)
        activate(replica, classes[0])
        session = replica.open()
        for fsm in classes[1:]:
            for command in [draw_write(random, next(serials)) for _ in range(FIRST_WRITES)]:
                if not command.is_refused:
                    model.write(command, session.run(command).value)
            if error := trial_error(replica, fsm):
                assert fsm is classes[-1], error
                refused += 1
            else:
                activate(replica, fsm)
                finish(replica)
            model.check(replica.fsm(classes[0]))
            assert model.version.number == fsm.version - bool(error)
    assert refused


@pytest.mark.slow
@pytest.mark.parametrize("seed", CLUSTER_SEEDS)
def test_a_cluster_that_skips_releases_has_the_rows_and_indexes_of_upgrading_step_by_step(seed, monkeypatch):
    monkeypatch.setattr("tauraft.server.state_machine.upgrades.successor.PORTION_ROWS", 4)
    monkeypatch.setattr("tauraft.server.state_machine.upgrades.activation.BETWEEN_PORTIONS_NS", 100_000_000)
    random, serials = Random(f"cluster {seed}"), count(1)
    chain = draw_chain(random, VERSIONS)
    classes, model, crashed = build(chain), Model(chain), []

    async def write(client):
        command = draw_write(random, next(serials))
        try:
            version = await client.submit(command, timeout_s=100)
        except Refused:
            assert command.is_refused
        else:
            assert not command.is_refused
            model.write(command, version)

    async def keep_writing(client, is_done):
        while not is_done.is_set():
            await write(client)
            await trio.sleep(random.uniform(0, 0.3))

    async def crash_during_migrations(world):
        while True:
            await world.wait_until(lambda: any(machine.state.successor for machine in machines_of(world)), 100)
            await trio.sleep(random.uniform(0, 0.3))
            node = random.choice([world.leader or world.nodes[0], *world.nodes])
            crashed.append(node)
            with trio.CancelScope(shield=True):
                await node.cut_power()
                node.start()
            await trio.sleep(1)

    async def install(world, release):
        for node in world.nodes:
            await node.kill()
            node.plugins = classes[:release]
            node.start()
        async with trio.open_nursery() as faults:
            faults.start_soon(crash_during_migrations, world)
            await world.wait_until(lambda: all_run(world, release), 100)
            faults.cancel_scope.cancel()

    async def story(world):
        world.plugins, world.snapshot_commands = classes[:1], 7
        world.start_all()
        await world.wait_until(lambda: all_run(world, 1))
        async with world.client(ttl_s=100) as client:
            await client.opened()
            for _ in range(FIRST_WRITES):
                await write(client)
            for release in draw_releases(random):
                async with trio.open_nursery() as writers:
                    writers.start_soon(keep_writing, client, is_done := trio.Event())
                    await install(world, release)
                    is_done.set()
                await world.wait_until(lambda release=release: all_run(world, release))
                for machine in machines_of(world):
                    model.check(machine.state.fsms[NAME])

    run_world(seed, story)
    assert crashed


def machines_of(world):
    return [node.replica.machine for node in world.nodes if node.replica is not None]


def all_run(world, version):
    """Return whether all members are up, have applied the same entries, and serve ``version``."""
    machines = machines_of(world)
    states = {
        (one.applied_index, getattr(one.state.fsms.get(NAME), "version", 0), one.state.paused) for one in machines
    }
    return len(machines) == len(world.nodes) and states == {(machines[0].applied_index, version, "")}
