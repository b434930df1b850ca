"""The dense run of kazoo's sessions. An ephemeral znode lasts for its timeout, and then disappears (SAFETY 96)."""

from __future__ import annotations

from random import Random

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft_integrations.znodes import (
    RENEWAL_COVERS_S,
    Change,
    CloseSession,
    Connect,
    EndDeadSession,
    ListDeadlines,
    Look,
    MoveDeadline,
    Stamp,
    Write,
)
from tests.simulator.chaos.dense.scene import Scene, Subject


class Ephemerals(Subject):
    think_s = 2.0

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._promised_s: dict[int, float] = {}  # until when the znode of each session must exist

    async def script(self) -> None:
        async with self.scene.actor(ttl_s=2) as killed:
            session = await self._open(killed.cluster, 10)
        await trio.sleep(9)
        async with self.scene.actor() as other:
            await other.cluster.submit(EndDeadSession(session, _stamp()))
            await _report_from_another_clock(other.cluster)
            await self.inspect(other.cluster)

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        if recent := list(self._promised_s)[-20:]:  # even a false report of a death must not shorten the timeout
            await cluster.submit(EndDeadSession(random.choice(recent), _stamp()))
        if random.random() < 0.2:
            await _report_from_another_clock(cluster)
        timeout_s = random.choice((4, 10))
        session = await self._open(cluster, timeout_s)
        await trio.sleep(random.uniform(0, 4))
        if random.random() < 0.3:
            del self._promised_s[session]
            await cluster.submit(CloseSession(session, b""))
            self.require((await cluster.query(Look(f"/{session}"))).node is None, f"/{session} outlives its session")
        else:
            sent_s = trio.current_time()
            await cluster.submit(Connect(session, b"", timeout_s, sent=random.choice((None, _stamp()))))
            self._promised_s[session] = sent_s + RENEWAL_COVERS_S + timeout_s

    async def inspect(self, cluster: AsyncClient) -> None:
        expected = set(self._promised_s)
        for session in sorted(expected - await _owners(cluster)):
            early_s = self._promised_s.get(session, 0) - trio.current_time()
            self.require(early_s <= 0, f"the znode /{session} has disappeared {early_s:.1f} s early")

    async def judge(self, cluster: AsyncClient) -> None:
        await self.scene.require_none_left(lambda: _owners(cluster), "znodes have outlived their sessions")

    async def _open(self, cluster: AsyncClient, timeout_s: float) -> int:
        sent_s = trio.current_time()
        session = await cluster.submit(Connect(0, b"", timeout_s, sent=_stamp()))
        await cluster.submit(Write((Change("create", f"/{session}", ephemeral=True),), session))
        self._promised_s[session] = sent_s + RENEWAL_COVERS_S + timeout_s
        return session


def _stamp() -> Stamp:
    return Stamp("host", "process", int(trio.current_time() * 1e9))


async def _report_from_another_clock(cluster: AsyncClient) -> None:
    """Report deaths as a client does whose disk has moved to a host with a longer uptime."""
    for session, due in (await cluster.query(ListDeadlines("host")))[-3:]:
        now = Stamp("host", "process", int((trio.current_time() + 1_000) * 1e9), "another boot")
        if due.clock != now.clock:
            await cluster.submit(MoveDeadline(session, due, now))
        await cluster.submit(EndDeadSession(session, now))


async def _owners(cluster: AsyncClient) -> set[int]:
    return set(map(int, (await cluster.query(Look("/", with_children=True))).children))
