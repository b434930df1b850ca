"""Callers that retry through any gateway, while members crash and messages are lost and repeated (SAFETY 49 to 51)."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from hashlib import sha256
from itertools import combinations, count
from math import inf
from typing import Any

import pytest
import trio

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.protocol.delegation import SESSION_GONE, WAIT_TIMED_OUT, KeepAliveFor, OpenFor, RunFor
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft_primitives.counters.messages import Add, Count
from tauraft_primitives.locks.messages import Acquire, Info, Release

pytestmark = pytest.mark.untimed

TTL_S = 20
MARGIN_S = 1.0  # for the drift of the simulated clocks


def wrapped(command: Command[Any], session: int = 0, secret: bytes = b"", request_id: str = "") -> RunFor:
    return RunFor("web", Rank.CLIENT, (encode_message(command),), session, secret, request_id, 2 * SECOND_NS)


async def send(gateway: SimulatedClient, command: Command[Any]) -> bytes:
    """Send a command as ``Delegate`` does, and return its encoded answer. Cancelling this withdraws it."""
    session, done, result = gateway.connector.session, trio.Event(), list[Any]()

    def finish(data: bytes | None, error: BaseException | None) -> None:
        result.extend((data, error))
        done.set()

    submission = session.submit(
        encode_message(command), waits=None, timeout_ns=6 * SECOND_NS, plain_timeout_ns=0, done=finish
    )
    try:
        await done.wait()
    except trio.Cancelled:
        session.abandon(submission)
        raise
    if result[1] is not None:
        raise result[1]
    session.taken(submission)
    data: bytes = result[0]
    return data


class Site:
    """The gateways in the members' processes, and unreliable connections to them."""

    def __init__(self, world: World) -> None:
        self.world, self.random = world, world.random
        self.gateways: dict[SimulatedNode, SimulatedClient] = {}
        self.holders: dict[int, Worker] = {}  # the workers that believe they hold the lock, by token
        self.tokens: list[int] = []
        self.sums: list[int] = []
        self.counts: Counter[str] = Counter()
        self.ids = map(str, count())
        self.is_over = False

    async def gateway(self, node: SimulatedNode) -> SimulatedClient:
        if node not in self.gateways or self.gateways[node].is_lost:
            self.drop_gateway(node)
            self.gateways[node] = await self.world.client(home=node, ttl_s=5).__aenter__()
        return self.gateways[node]

    def drop_gateway(self, node: SimulatedNode) -> None:
        if node in self.gateways:
            self.gateways.pop(node).kill()

    async def request(self, command: Command[Any]) -> bytes:
        """Retry ``command`` at random members until one gives a definite answer."""
        while True:
            replies, received = trio.open_memory_channel[bytes | errors.Refused](1)
            connection = trio.CancelScope()
            self.world.nursery.start_soon(self._attempt, command, connection, replies)
            with trio.move_on_after(self.random.choice([0.004, 0.05, 0.5, 3.0])):
                reply = await received.receive()
                if isinstance(reply, errors.Refused):
                    raise reply
                return reply
            self.counts["retries"] += 1
            # The gateway notices the disconnect at once, or only after the retry has been answered.
            connection.deadline = trio.current_time() + self.random.choice([0, 0, 0.01, 0.3, 2.0])

    async def _attempt(self, command: Command[Any], connection: trio.CancelScope, replies: Any) -> None:
        await trio.sleep(self.random.choice([0, 0, 0, 0.3]))  # so a retry may overtake this attempt
        node = self.random.choice(self.world.nodes)
        if not node.is_up:
            return
        gateway = await self.gateway(node)
        with connection, suppress(errors.Unavailable, errors.WaitTimeout, errors.Shutdown):
            try:
                replies.send_nowait(await send(gateway, command))
            except errors.Refused as refusal:
                replies.send_nowait(refusal)

    async def make_faults(self, rounds: int) -> None:
        world = self.world
        for one, other in combinations(world.nodes, 2):
            world.network.set_faults(one.peer_id, other.peer_id, loss=0.02, duplication=0.2, delay_s=(0.001, 0.02))
        for _ in range(rounds):
            await trio.sleep(self.random.uniform(1, 4))
            victim = self.random.choice([await world.wait_for_leader(), *world.nodes])
            if self.random.random() < 0.3:
                world.network.partition([victim.peer_id], [one.peer_id for one in world.nodes if one is not victim])
                await trio.sleep(self.random.uniform(1, 7))
                world.network.heal()
            else:
                self.drop_gateway(victim)
                await self.random.choice([victim.kill, victim.cut_power])()
                self.drop_gateway(victim)
                await trio.sleep(self.random.uniform(0, 4))
                victim.start()
            world.observe()
        self.is_over = True


class Worker:
    """A caller that increments a counter under a lock, and follows the rules for its deadline."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.session, self.secret, self.deadline_s = 0, b"", -inf

    async def work(self) -> None:
        site = self.site
        while not site.is_over:
            self.secret, sent_s = site.random.randbytes(32), trio.current_time()
            opening = OpenFor("web", Rank.CLIENT, sha256(self.secret).digest(), TTL_S * SECOND_NS, None)
            self.session = decode_answer(opening, await site.request(opening))
            self.deadline_s = sent_s + TTL_S - MARGIN_S
            try:
                while not site.is_over:
                    await self._take_turn()
            except errors.Refused as refusal:
                if refusal.code != SESSION_GONE:
                    raise
                assert trio.current_time() >= self.deadline_s, "the cluster ended a session before its caller did"

    async def _take_turn(self) -> None:
        site, sent_s = self.site, trio.current_time()
        await site.request(KeepAliveFor("web", Rank.CLIENT, self.session, self.secret))
        self.deadline_s = sent_s + TTL_S - MARGIN_S
        try:
            token = (await self._run(Acquire("lock"), self.session)).token
        except errors.Refused as refusal:
            if refusal.code != WAIT_TIMED_OUT:
                raise
            return
        if trio.current_time() < self.deadline_s:
            assert all(other.deadline_s <= trio.current_time() for other in site.holders.values()), "two holders"
            site.tokens.append(token)
            site.holders[token] = self
        site.sums.append(await self._run(Add("n"), 0))
        await trio.sleep(site.random.uniform(0, 0.4))
        site.holders.pop(token, None)
        await self._run(Release("lock", token), self.session)  # raises NotHolder if the grant was withdrawn

    async def _run(self, command: Command[Any], session: int) -> Any:
        message = wrapped(command, session, self.secret if session else b"", next(self.site.ids))
        return decode_answer(command, await self.site.request(message))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 41))])
@pytest.mark.simulation
async def test_retries_take_effect_once_and_a_lock_never_has_two_holders(world: World, seed: int) -> None:
    world.snapshot_commands = 50
    world.start_all()
    await world.wait_for_leader()
    site = Site(world)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.make_faults, 10)
        for _ in range(4):
            nursery.start_soon(Worker(site).work)
    await trio.sleep(3)  # the last delayed attempts arrive, while the sessions are still alive
    async with world.client() as client:
        await client.opened()
        lock = await client.query(Info("lock"))
        assert (lock.holder, lock.waiters) == (None, ())
        assert sorted(site.sums) == list(range(1, await client.query(Count("n")) + 1))
    assert site.tokens == sorted(set(site.tokens))
    assert len(site.tokens) >= 5
    assert site.counts["retries"] >= 20
    world.observe()


@pytest.mark.simulation(seed=1)
async def test_the_leader_authorizes_a_forwarded_command_as_its_caller(world: World) -> None:
    asked: set[tuple[str, str, Rank, str]] = set()

    def install(node: SimulatedNode) -> None:
        def authority(peer_id: str, rank: Rank, action: str, names: object = None) -> errors.Refused | None:
            asked.add((node.peer_id, peer_id, rank, action))
            return errors.Refused("not-authorized") if node is world.leader and rank is Rank.CLIENT else None

        node.authority = authority

    for node in world.nodes:
        install(node)
    world.start_all()
    leader = await world.wait_for_leader()
    follower = next(node for node in world.nodes if node is not leader)
    async with world.client(home=follower) as gateway:
        await gateway.opened()
        with pytest.raises(errors.WaitTimeout):
            await send(gateway, wrapped(Add("n")))
        assert await gateway.query(Count("n")) == 0
    assert (leader.peer_id, "web", Rank.CLIENT, "commands") in asked


@pytest.mark.simulation(seed=1)
@pytest.mark.slow
async def test_a_session_in_an_idle_namespace_expires_on_time(world: World) -> None:
    world.other_namespaces = 1
    world.start_all()
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    async with world.client(home=leader) as gateway:
        await gateway.opened()
        opening = OpenFor("web", Rank.CLIENT, bytes(32), 60 * SECOND_NS, None)
        session = decode_answer(opening, await send(gateway, opening))
        await trio.sleep(60 - 2 * MARGIN_S)
        assert leader.replica.machine.sessions.get(session) is not None
        await trio.sleep(4 * MARGIN_S)
        assert leader.replica.machine.sessions.get(session) is None
