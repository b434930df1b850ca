"""Describes how to acquire each kind of hold, and how to check that it has been released."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count
from typing import Any

import anyio
import pytest

from tauraft import errors
from tauraft.facade._blocking.primitives import Primitives
from tauraft.facade.primitives import AsyncPrimitives
from tauraft_plugins.barriers.doubles import DoubleBarriers
from tauraft_plugins.fencing.fsm import HOLDERS
from tauraft_primitives.partitions.handle import AsyncPartitioner
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


def leading(cluster: Any, name: str = "e") -> Any:
    block = cluster.leadership(name)
    block.acquire = cluster.election(name).campaign
    return block


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([*HOLDERS, DoubleBarriers])


def meeting(cluster: Any) -> Any:
    """Return a one-party double barrier with a lock's methods. A party left inside would block the next round."""
    barrier = cluster.double_barrier("d", 1)
    barrier.release = barrier.leave
    if isinstance(cluster, Primitives):

        def acquire(timeout: float) -> Any:
            barrier.enter(timeout)
            return barrier
    else:

        async def acquire(timeout: float) -> Any:
            await barrier.enter(timeout)
            return barrier

    barrier.acquire = acquire
    return barrier


class Steps:
    """Adapts two functions to a context manager with ``acquire`` and ``release``.

    In the async form, the results of ``enter`` and ``leave`` are awaited.
    """

    def __init__(self, enter: Callable[[Any], Any], leave: Callable[[Any], Any] = lambda entered: None) -> None:
        self._enter, self._leave = enter, leave
        self._entered: Any = None

    def __enter__(self) -> Any:
        self._entered = self._enter(None)
        return self._entered

    def __exit__(self, *exc: object) -> None:
        self._leave(exc)

    async def __aenter__(self) -> Any:
        self._entered = await self._enter(None)
        return self._entered

    async def __aexit__(self, *exc: object) -> None:
        left = self._leave(exc)
        if left is not None:
            await left

    def acquire(self, timeout: float) -> Any:
        return self._enter(timeout)

    def release(self) -> Any:
        return self._leave((None, None, None))


names = count()


def doing(cluster: Any, *, again: bool = False) -> Any:
    """Return a block that runs a ``once``. If the run is interrupted, another session must be able to run it at once.

    A completed ``once`` never runs again, so each call uses a new name. With ``again``, it reuses the previous name.
    """
    if not again:
        next(names)
    once = cluster.once(f"once {names!r}")
    if isinstance(cluster, Primitives):

        def run(timeout: float | None) -> Any:
            once.run(lambda turn: b"", timeout=timeout)
            return Steps(lambda timeout: None)
    else:

        async def run(timeout: float | None) -> Any:
            async def work(turn: object) -> bytes:
                return b""

            async def nothing() -> None: ...

            await once.run(work, timeout=timeout)
            return Steps(lambda timeout: nothing(), lambda exc: nothing())

    return Steps(run)


class Joining:
    """Joins a group in ``__enter__`` rather than in the constructor, so that the test can interrupt the join."""

    def __init__(self, cluster: Primitives) -> None:
        self._group = cluster.group("g")

    def __enter__(self) -> None:
        self._member = self._group._join(b"", "me")  # skips the wrapper that the async form needs

    def __exit__(self, *exc: Any) -> None:
        self._member.__exit__(*exc)


def joining(cluster: Any, *, alone: bool = False) -> Any:
    """Return a block that joins a group under a fixed id. A member left behind would block the next join.

    With ``alone``, the block only waits until that member is gone.
    """
    if not alone and isinstance(cluster, Primitives):
        return Joining(cluster)
    if not alone:
        return cluster.group("g").join(id="me")
    if isinstance(cluster, Primitives):
        return Steps(lambda timeout: without_member(cluster))
    return Steps(lambda timeout: awaited_without_member(cluster))


class Sharing:
    """A worker that joins, acquires the only partition, releases it and leaves.

    If the worker were left behind, no other worker could get the partition.
    """

    def __init__(self, cluster: Any) -> None:
        self._mine = cluster.partitioner("p", 1)
        self._partition: Any = None

    def __enter__(self) -> None:
        self._mine.__enter__()
        try:
            self._partition = self._mine.next().__enter__()
        except BaseException as error:
            self._mine.__exit__(type(error), error, None)
            raise

    def __exit__(self, *exc: Any) -> None:
        try:
            self._partition.__exit__(*exc)
        finally:
            self._mine.__exit__(*exc)

    async def __aenter__(self) -> None:
        await self._mine.__aenter__()
        try:
            self._partition = await (await self._mine.next()).__aenter__()
        except BaseException as error:
            await self._mine.__aexit__(type(error), error, None)
            raise

    async def __aexit__(self, *exc: Any) -> None:
        try:
            await self._partition.__aexit__(*exc)
        finally:
            await self._mine.__aexit__(*exc)

    def acquire(self, timeout: float) -> Any:
        """Wait until no worker is left, which means that another session could get the partition."""
        return self._taken() if isinstance(self._mine, AsyncPartitioner) else self._taken_blocking()

    def _taken_blocking(self) -> Any:
        wait_until(lambda: not self._mine.info().workers, "nobody works", timeout_s=5)
        return Steps(lambda timeout: None)

    async def _taken(self) -> Any:
        async def nothing() -> None: ...

        with anyio.fail_after(5):
            while (await self._mine.info()).workers:
                await anyio.sleep(0.001)
        return Steps(lambda timeout: nothing(), lambda exc: nothing())


def without_member(cluster: Any) -> Any:
    wait_until(lambda: not cluster.group("g").members(), "nobody stays in", timeout_s=5)
    return Steps(lambda timeout: None)


async def awaited_without_member(cluster: Any) -> Any:
    async def nothing() -> None: ...

    with anyio.fail_after(5):
        while await cluster.group("g").members():
            await anyio.sleep(0.001)
    return Steps(lambda timeout: nothing(), lambda exc: nothing())


# For each kind: what the interrupted session acquires, and what another session must be able to acquire afterwards.
KINDS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "lock": (lambda c: c.lock("x"), lambda c: c.lock("x")),
    "ttl": (lambda c: c.lock("x", ttl=30), lambda c: c.lock("x")),
    "reentrant": (lambda c: c.lock("x", reentrant="session"), lambda c: c.lock("x")),
    "lock_all": (lambda c: c.lock_all(["a", "b"]), lambda c: c.lock_all(["a", "b"])),
    "semaphore": (lambda c: c.semaphore("s", 1), lambda c: c.semaphore("s", 1)),
    "write": (lambda c: c.rwlock("r").write, lambda c: c.rwlock("r").write),
    "read": (lambda c: c.rwlock("r").read, lambda c: c.rwlock("r").write),
    "double barrier": (lambda c: c.double_barrier("d", 1), meeting),
    "once": (doing, lambda c: doing(c, again=True)),
    "member": (joining, lambda c: joining(c, alone=True)),
    "partition": (Sharing, Sharing),
    "leadership": (lambda c: c.leadership("e"), leading),
    "raft": (lambda c: c.raft_leadership(), lambda c: leading(c, "tauraft.raft")),
}


async def is_free(other: AsyncPrimitives, wanted: Callable[[Any], Any]) -> None:
    try:
        async with wanted(other):
            pass
    except errors.WaitTimeout as error:
        raise AssertionError("something stayed held") from error


def take_and_give_back(other: Primitives, wanted: Callable[[Any], Any], where: str) -> None:
    try:
        found = wanted(other).acquire(timeout=5)
    except errors.WaitTimeout as error:
        raise AssertionError(f"interrupted at {where}, and something stayed held") from error
    for hold in found.values() if isinstance(found, Mapping) else [found]:
        hold.release()
