"""Tests that a process renews any number of holds with few commands, and that losing one hold affects no other."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import msgpack
import pytest

from tauraft import errors
from tauraft.client.session import Session
from tauraft.protocol.order import RENEWAL_NS
from tauraft.testing import AsyncMemoryCluster
from tauraft_primitives.locks.messages import Release

HELD = 300


@pytest.fixture
def renewals(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Return a list that grows by one item for each renewal command that is submitted."""
    calls: list[None] = []
    submit = Session.submit

    def counted(self: Session, payload: bytes, **options: Any) -> Any:
        if options.get("is_upkeep"):
            calls.append(None)
        return submit(self, payload, **options)

    monkeypatch.setattr(Session, "submit", counted)
    return calls


async def locks(cluster: AsyncMemoryCluster, count: int = HELD) -> list[Any]:
    return await asyncio.gather(*(cluster.lock(f"lock/{number}", ttl=5).acquire() for number in range(count)))


async def leases(cluster: AsyncMemoryCluster) -> list[Any]:
    return await asyncio.gather(*(cluster.lease(5) for _ in range(HELD)))


async def claims(cluster: AsyncMemoryCluster, blocks: AsyncExitStack) -> list[Any]:
    queue = cluster.queue("jobs")
    await queue.put_many([b"job"] * HELD)
    return [await blocks.enter_async_context(queue.claim(visibility=5)) for _ in range(HELD)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["locks", "leases", "claims"])
def test_many_holds_are_renewed_with_few_commands(kind: str, renewals: list[None]) -> None:
    async def story() -> None:
        async with AsyncMemoryCluster() as cluster, AsyncExitStack() as blocks:
            holds = await {
                "locks": lambda: locks(cluster),
                "leases": lambda: leases(cluster),
                "claims": lambda: claims(cluster, blocks),
            }[kind]()
            for _ in range(40):
                cluster.advance(0.5)
            assert not any(hold.lost.is_set() for hold in holds)

    asyncio.run(story())
    assert HELD / 20 <= len(renewals) < HELD, "they are renewed some eight times in 20 s"


@pytest.mark.backend("asyncio")
async def test_a_failed_renewal_loses_only_the_affected_holds() -> None:
    async with AsyncMemoryCluster() as cluster:
        holds = await locks(cluster)
        for number in (7, 200):
            await cluster.submit(Release(holds[number].name, holds[number].token))
        for _ in range(20):
            cluster.advance(0.5)
        assert [number for number, hold in enumerate(holds) if hold.lost.is_set()] == [7, 200]


@pytest.mark.slow
def test_renewals_refused_as_overloaded_are_retried_before_the_holds_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    submit, refused = Session.submit, 0

    def full(self: Session, payload: bytes, **options: Any) -> Any:
        nonlocal refused
        if options.get("is_upkeep") and refused < 60:
            refused += 1
            raise errors.Overloaded("full")
        return submit(self, payload, **options)

    monkeypatch.setattr(Session, "submit", full)

    async def story() -> None:
        async with AsyncMemoryCluster() as cluster:
            holds = await locks(cluster)
            for _ in range(100):
                cluster.advance(0.1)
            assert not any(hold.lost.is_set() for hold in holds)

    asyncio.run(story())
    assert refused == 60


@pytest.mark.backend("asyncio")
async def test_holds_are_kept_although_the_session_may_send_no_more_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.client.session.MAX_UNANSWERED", 20)
    async with AsyncMemoryCluster() as cluster:
        (hold,) = await locks(cluster, 1)
        await cluster.lock("taken").acquire()
        waits = [asyncio.ensure_future(cluster.lock("taken").acquire()) for _ in range(30)]
        await asyncio.wait(waits, return_when=asyncio.FIRST_EXCEPTION)
        with pytest.raises(errors.Overloaded):
            await cluster.kv.put("key", b"")
        for _ in range(20):
            cluster.advance(0.5)
        assert not hold.lost.is_set()
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)


@pytest.mark.backend("asyncio")
async def test_a_claim_extended_to_a_shorter_visibility_is_renewed_in_time() -> None:
    async with AsyncMemoryCluster() as cluster:
        await cluster.queue("jobs").put(b"job")
        async with cluster.queue("jobs").claim(visibility=60) as job:
            await job.extend(3)
            for _ in range(20):
                cluster.advance(0.5)
            job.check()


@pytest.mark.backend("asyncio")
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (None, ["RenewAll"]),
        (errors.InvalidCommand("the plugin lacks the command"), ["RenewAll", "Transaction", "Transaction"]),
        (errors.Unavailable("a retry was refused", outcome="unknown"), ["RenewAll"] * 3),
    ],
)
async def test_a_refused_command_for_many_locks_is_replaced_at_once(
    error: Exception | None, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    submit, tags = Session.submit, list[str]()

    def refuse_first(self: Session, payload: bytes, **options: Any) -> Any:
        if options.get("is_upkeep"):
            tags.append(msgpack.unpackb(payload)[1])
            if error is not None and len(tags) == 1:
                raise error
        return submit(self, payload, **options)

    monkeypatch.setattr(Session, "submit", refuse_first)
    async with AsyncMemoryCluster() as cluster:
        holds = await locks(cluster, 4)
        cluster.advance(2)
        assert tags == expected
        assert all(hold.remaining() > 4 for hold in holds)


@pytest.mark.backend("asyncio")
async def test_only_renewals_ask_the_leader_to_go_first(monkeypatch: pytest.MonkeyPatch) -> None:
    send, marked = Session._send, set[str]()

    def note(self: Session, submission: Any) -> None:
        if submission.wait_ns == RENEWAL_NS:
            marked.add(msgpack.unpackb(submission.payload)[1])
        send(self, submission)

    monkeypatch.setattr(Session, "_send", note)
    async with AsyncMemoryCluster() as cluster, cluster.lock("lock", ttl=5):
        await cluster.lease(5)
        cluster.advance(2)
    assert marked == {"Renew", "RenewLease"}


@pytest.mark.backend("asyncio")
@pytest.mark.parametrize(("slow", "timeout", "expected"), [(0, None, 1), (1, None, 2), (9, None, 3), (9, 1, 1)])
async def test_the_slow_confirmation_of_a_grant_is_repeated_within_limits(
    slow: int, timeout: float | None, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    transaction, count = AsyncMemoryCluster.transaction, 0

    async def delayed(self: AsyncMemoryCluster, *commands: Any) -> Any:
        nonlocal count
        count += 1
        if count <= slow:
            self.advance(4)
        return await transaction(self, *commands)

    monkeypatch.setattr("tauraft.holds.CONFIRM_AFTER", -1)
    monkeypatch.setattr(AsyncMemoryCluster, "transaction", delayed)
    async with AsyncMemoryCluster() as cluster:
        await cluster.lock("lock", ttl=5).acquire(timeout=timeout)
    assert count == expected
