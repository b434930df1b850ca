"""Connects a session to the service of a replica without Raft, over a link that can break."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import msgpack
import trio
import trio.testing

from tauraft.client.links.connector import Connector
from tauraft.client.session import Session
from tauraft.client.waiters import Submission
from tauraft.fsm import Command
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol import (
    Hello,
)
from tauraft.server.service.command_service import CommandService
from tests.server.service.memory_replica import BreakingDialer, MemoryReplica, S, clock


class World:
    """A replica, its service, and one connected session."""

    def __init__(self, break_at: int | None, ttl_s: float = 10, only_reads: bool = False) -> None:
        self.only_reads = only_reads
        self.replica = MemoryReplica()
        self.service = CommandService(self.replica, clock, call=lambda *asked: self.replica.call(*asked))
        self.dialer = BreakingDialer(self.service, break_at)
        self.random = Random(7)
        self.lost_at: int | None = None
        self.connector = Connector(
            self.dialer, make_session=lambda reschedule: self._session(reschedule, ttl_s), clock=clock, random=self.random,
            hello=Hello(1, "test", "host", 1),
        )  # fmt: skip

    def _session(self, reschedule: Callable[[], None], ttl_s: float) -> Session:
        def lost() -> None:
            self.lost_at = clock()

        return Session(
            ttl_ns=int(ttl_s * S), clock=clock, random_bytes=self.random.randbytes, on_lost=lost, reschedule=reschedule,
            only_reads=self.only_reads,
        )  # fmt: skip

    @property
    def session(self) -> Session:
        return self.connector.session

    def begin(self, command: Command[Any], timeout: float | None = None, waits: bool | None = None) -> Result:
        result = Result()
        result.submission = self.session.submit(
            encode_message(command), waits=waits, timeout_ns=None if timeout is None else int(timeout * S),
            plain_timeout_ns=10 * S, done=result.done,
        )  # fmt: skip
        return result

    async def do(self, command: Command[Any], timeout: float | None = None, waits: bool | None = None) -> Any:
        result = self.begin(command, timeout, waits)
        value = await result.value()
        self.session.taken(result.submission)
        return value


class Result:
    submission: Submission

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.data: bytes | None = None
        self.error: BaseException | None = None

    def done(self, data: bytes | None, error: BaseException | None) -> None:
        assert not self.ended.is_set(), "one answer each"
        self.data, self.error = data, error
        self.ended.set()

    async def value(self) -> Any:
        await self.ended.wait()
        if self.error is not None:
            raise self.error
        assert self.data is not None
        return msgpack.unpackb(self.data)


@asynccontextmanager
async def world(break_at: int | None = None, ttl_s: float = 10, *, only_reads: bool = False) -> AsyncIterator[World]:
    made = World(break_at, ttl_s, only_reads)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(made.replica.run)
        nursery.start_soon(made.service.run)
        nursery.start_soon(made.connector.run)
        yield made
        nursery.cancel_scope.cancel()


async def attached(here: World) -> None:
    while not here.session.is_attached:
        await trio.sleep(0.01)
