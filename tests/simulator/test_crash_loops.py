"""Workers that are voters, in a crash loop: killed at random, started again by a supervisor, each under the name it had.

Each joins a group by its own name and takes a lock, as a service does that is to run once; it exits when its name is taken, as one does
that finds another of itself.  So the cluster comes up only if what the dead held is given back before the next life asks for it, although no
life is long enough for a session to run out.  Afterwards no session, name or lock of the dead is left, within seconds.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
import trio

from tauraft.client.connector import Connector, LinkFailed, LocalDialer
from tauraft.errors import MemberExists
from tauraft.protocol import Hello, Link, LinkUser
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World, run_world
from tauraft_plugins.groups.fsm import Groups
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.groups.messages import Join
from tauraft_primitives.locks.messages import Acquire

SESSION_TTL_S = 600.0  # nothing of the dead runs out by itself
CRASHES_S = 20.0


class Worker(SimulatedClient):
    """A program in the process that runs ``node``: it ends with it, and reaches nobody else."""

    def __init__(self, world: World, node: SimulatedNode) -> None:
        super().__init__(world, f"worker-{node.number}", SESSION_TTL_S)
        self.clock = node.clock
        self._node = node

    async def _live(self, task_status: Any) -> None:
        with self._scope:
            self.connector = Connector(
                LocalDialer(self._connect),
                make_session=self._make_session,
                clock=self.clock.boottime_ns,
                random=self._random,
                hello=Hello(1, self.name, self.name, 1),
            )
            task_status.started()
            await self.connector.run()

    def _connect(self, user: LinkUser) -> Link:
        if not self._node.is_up:
            raise LinkFailed("it is starting")
        return self._node.service.connect_local(user, presence=presence_of(self._node))


def presence_of(node: SimulatedNode) -> str:
    return f"{node.peer_id} life {node.lives}"


class Supervisor:
    """Keeps one worker running, and kills it as long as ``crashes`` says so."""

    def __init__(self, world: World, node: SimulatedNode) -> None:
        self.world, self.node = world, node
        self.random = Random(world.random.getrandbits(64))
        self.has_joined = False
        self.found_itself = 0
        node.has_ended = lambda presence: presence != presence_of(node)

    async def run(self, crashes_until: float) -> None:
        while True:
            self.node.start()
            left = crashes_until - trio.current_time()
            with trio.move_on_after(self.random.uniform(0.2, 6) if left > 0 else float("inf")):
                await self.work()
            self.has_joined = False
            await self.node.kill()
            await trio.sleep(self.random.uniform(0.05, 1))

    async def work(self) -> None:
        """Returns when it finds that it runs already."""
        name = self.node.peer_id
        async with Worker(self.world, self.node) as worker:
            await worker.opened()
            try:
                await worker.submit(Join("workers", name))
            except MemberExists:
                self.found_itself += 1
                return
            await worker.submit(Acquire(name), waits=True)
            self.has_joined = True
            await trio.sleep_forever()


async def story(world: World) -> None:
    supervisors = [Supervisor(world, node) for node in world.nodes]
    until = trio.current_time() + CRASHES_S
    for supervisor in supervisors:
        world.nursery.start_soon(supervisor.run, until)
    await trio.sleep(CRASHES_S + 8)  # the last that were to be killed have been
    await world.wait_until(lambda: all(one.has_joined for one in supervisors), 15)
    assert sum(one.found_itself for one in supervisors) == 0, "a worker met its own former life"
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    machine = leader.replica.machine
    alive = {presence_of(node) for node in world.nodes}
    sessions = {session.id for session in machine.sessions if session.presence in alive}
    await world.wait_until(lambda: len(machine.sessions) == len(world.nodes), 5)
    fsms = {type(fsm): fsm for fsm in machine.active_fsms()}
    groups, locks = fsms[Groups], fsms[Locks]
    assert isinstance(groups, Groups) and isinstance(locks, Locks)
    assert {row.owner.session for _, row in groups.members.range()} == sessions
    assert {hold.session for _, hold in locks.holds.range()} == sessions
    world.observe()


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 60))])
def test_restarted_workers_never_wait_for_their_own_old_locks_and_leave_nothing_behind(seed: int) -> None:
    run_world(seed, story)
