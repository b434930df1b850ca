"""A starting replica closes the sessions of exited processes, and only those, before it opens new sessions."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from tauraft.client.links.connector import Connector, LocalDialer
from tauraft.client.session import Session
from tauraft.errors import SessionLost
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol import Hello
from tauraft.protocol.system import Close
from tauraft.server.service.command_service import CommandService
from tauraft.server.state_machine.batch import Item
from tauraft.server.state_machine.sessions.store import SessionEvent
from tests.async_tests import async_fixture
from tests.polling import until
from tests.server.service.memory_replica import MemoryReplica, S, Take, clock


class Host:
    """One data directory: the replica's state, which outlives its processes, and the set of exited processes."""

    def __init__(self) -> None:
        self.replica = MemoryReplica()
        self.ended: set[str] = set()
        self.random = Random(5)

    @asynccontextmanager
    async def node(self) -> AsyncIterator[CommandService]:
        """Simulate a process that serves the replica. Leaving the block kills the process without closing anything."""
        service = CommandService(
            self.replica, clock, call=lambda *asked: self.replica.call(*asked), has_ended=self.ended.__contains__
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.run)
            yield service
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def program(self, service: CommandService, presence: str) -> AsyncIterator[Session]:
        connector = Connector(
            LocalDialer(lambda user: service.connect_local(user, presence=presence)),
            make_session=lambda reschedule: Session(
                ttl_ns=100 * S, clock=clock, random_bytes=self.random.randbytes, reschedule=reschedule
            ),
            clock=clock,
            random=self.random,
            hello=Hello(1, presence, "host", 1),
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connector.run)
            yield connector.session
            nursery.cancel_scope.cancel()


async def take(session: Session, name: str) -> None:
    taken = trio.Event()
    session.submit(
        encode_message(Take(name)), waits=True, timeout_ns=None, plain_timeout_ns=S, done=lambda d, e: taken.set()
    )
    with trio.fail_after(1):
        await taken.wait()


@async_fixture
async def host() -> AsyncIterator[Host]:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.replica.run)
        yield host
        nursery.cancel_scope.cancel()


async def held_by_killed(host: Host, *presences: str) -> None:
    """Let one program per presence acquire a lock, then kill the programs and their node."""
    async with host.node() as service:
        for presence in presences:
            async with host.program(service, presence) as session:
                await take(session, presence)


@pytest.mark.virtual_clock
async def test_the_locks_of_a_dead_process_are_released_before_a_new_session_opens(host: Host) -> None:
    await held_by_killed(host, "old")
    host.ended.add("old")
    async with host.node() as service, host.program(service, "new") as session:
        await until(lambda: session.is_attached, timeout_s=5, every_s=0.001)
        assert host.replica.held == {}, "a program that starts again must not meet its own lock"


@pytest.mark.virtual_clock
async def test_the_session_of_a_dead_process_ends_even_if_the_first_close_is_lost(host: Host) -> None:
    await held_by_killed(host, "old")
    host.ended.add("old")
    propose, lost = host.replica.propose, list[Item]()

    def lose_the_first_close(items: Sequence[Item]) -> None:
        closes = [item for item in items if isinstance(host.replica.decode(item.payload), Close)]
        if closes and not lost:
            lost.extend(closes)
            items = [item for item in items if item not in closes]
        propose(items)

    host.replica.propose = lose_the_first_close  # type: ignore[method-assign]
    async with host.node() as service, host.program(service, "new") as session:
        await until(lambda: session.is_attached, timeout_s=5, every_s=0.001)
        assert lost
        assert host.replica.held == {}


@pytest.mark.virtual_clock
async def test_new_sessions_wait_for_the_first_check_for_dead_processes(host: Host) -> None:
    await held_by_killed(host, "old")
    host.ended.add("old")
    confirmed: list[Callable[[int | None], object]] = []
    host.replica.read_index = confirmed.append  # type: ignore[method-assign]
    async with host.node() as service, host.program(service, "new") as session:
        await trio.sleep(3)  # the replica has not yet confirmed that its state is up to date
        assert not session.is_attached
        confirmed[0](host.replica.applied_index)
        await until(lambda: session.is_attached, timeout_s=5, every_s=0.001)
        assert host.replica.held == {}


@pytest.mark.virtual_clock
async def test_a_disconnected_process_keeps_its_session_until_it_exits(host: Host) -> None:
    await held_by_killed(host, "stopped", "killed")
    host.ended.add("killed")
    async with host.node() as service, host.program(service, "new") as session:
        await until(lambda: session.is_attached, timeout_s=5, every_s=0.001)
        await trio.sleep(20)
        assert list(host.replica.held) == ["stopped"]
        host.ended.add("stopped")
        await trio.sleep(1.1)
        assert not host.replica.held, "it is looked at as long as it has no link"


@pytest.mark.virtual_clock
async def test_a_replayed_close_of_a_dead_process_spares_its_successors_session(host: Host) -> None:
    await held_by_killed(host, "old")
    host.ended.add("old")
    async with host.node() as service, host.program(service, "new") as session:
        await take(session, "lock")
        news = [item for item in host.replica.taken if isinstance(host.replica.decode(item.payload), Close)]
        assert news
        host.replica.propose(news)
        await trio.sleep(1)
        assert list(host.replica.held) == ["lock"]
        await take(session, "another")


def revoke(host: Host, service: CommandService, session: int, kind: str) -> None:
    """Report a revocation as a replica does, which has either applied the command or installed a later snapshot."""

    def refuse(session: int, sequence: int) -> Any:
        raise SessionLost("the session is revoked")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(host.replica, "stored", refuse)
        event = SessionEvent("revoked", session) if kind == "revoked" else SessionEvent("replaced", 0)
        service.applied(host.replica.applied_index, (), (event,))


@pytest.mark.parametrize("kind", ["revoked", "replaced"])
@pytest.mark.virtual_clock
async def test_a_revoked_session_keeps_its_lock_until_its_process_has_exited(host: Host, kind: str) -> None:
    async with host.node() as service:
        async with host.program(service, "hung") as session:
            await take(session, "lock")
            [hung] = host.replica.presences()
            revoke(host, service, hung, kind)
            await trio.sleep(5)
        await trio.sleep(5)
        assert list(host.replica.held) == ["lock"]
        host.ended.add("hung")
        await trio.sleep(1.1)
        assert not host.replica.held


@pytest.mark.virtual_clock
async def test_a_revoked_session_of_another_host_is_not_judged_by_this_hosts_file_locks(host: Host) -> None:
    async with host.node() as service, host.program(service, "relayed") as session:
        await take(session, "lock")
        [relayed] = host.replica.presences()
        host.replica.presences = dict  # type: ignore[method-assign]  # it lists only this host's sessions
        host.ended.add("relayed")  # the process holds its file lock on its own host, so the lock is free here
        revoke(host, service, relayed, "revoked")
        await trio.sleep(5)
        assert list(host.replica.held) == ["lock"]
