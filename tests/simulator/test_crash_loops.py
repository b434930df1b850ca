"""Tests a crash loop of workers that are also voters. A supervisor restarts each killed worker under the same name.

Like a singleton service, each worker joins a group under its own name, acquires a lock, and exits if the name is
already taken. No session lives long enough to expire. The cluster therefore comes up only if a dead process's name and
lock are released before its successor asks for them. Within seconds of the last crash, no session, name or lock of a
dead process may remain.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
import trio

from tauraft.client.links.connector import Connector, LinkFailed, LocalDialer
from tauraft.errors import MemberExists
from tauraft.protocol import Hello, Link, LinkUser
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World, run_world
from tauraft_plugins.groups.fsm import Groups
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.groups.messages import Join
from tauraft_primitives.locks.messages import Acquire
from tests.tiers import seeds

pytestmark = pytest.mark.untimed

SESSION_TTL_S = 600.0  # so long that no session of a dead process expires during the test
CRASHES_S = 20.0


class Worker(SimulatedClient):
    """A client in the process of ``node``. It dies with that process, and can reach no other node."""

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
    """Keeps restarting one worker, and kills it at random times until ``crashes_until``."""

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
        """Join the group and hold the lock forever. Return if the worker's name is already taken."""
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
    await trio.sleep(CRASHES_S + 8)  # by now the last kills have happened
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


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60, before_soak=1))
def test_restarted_workers_never_wait_for_their_own_old_locks_and_leave_nothing_behind(seed: int) -> None:
    run_world(seed, story)
