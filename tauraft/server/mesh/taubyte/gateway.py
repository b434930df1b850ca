"""Passes commands from clients of Taubyte, a cloud platform built on libp2p, to the replica of one namespace.

All clients share one session. The session forwards a write to the leader, and resends it after an election so that it
takes effect once. The session is opened only when the first command arrives, so an unused namespace has no overhead.

Each command carries its client's peer id and rank (privilege level). The command therefore runs with the client's
rights, and never with those of the member that forwards it (docs/internals/detached-sessions.md).
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, Final, Protocol, TypeVar

import trio

from tauraft import errors
from tauraft.client.links.connector import Connector, LocalDialer
from tauraft.client.session import Session
from tauraft.client.waiters import Done
from tauraft.fsm import Command, Query
from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.keys import Key, Rank
from tauraft.limits import SECOND_NS
from tauraft.protocol import PROTOCOLS, Hello
from tauraft.protocol.delegation import AskFor, RunFor
from tauraft.records import dataclass
from tauraft.server.administration.administration import Administration
from tauraft.server.mesh.taubyte.commands import Commands
from tauraft.server.mesh.taubyte.server import Server
from tauraft.server.mesh.taubyte.wire import protocol_of
from tauraft.server.mesh.transport import MeshTransport
from tauraft.server.replica import Authority, Clock
from tauraft.server.service.command_service import CommandService
from tauraft.types import Consistency

R = TypeVar("R")

SESSION_TTL_NS: Final = 10 * SECOND_NS
SESSION_LABEL: Final = "Taubyte commands"


class Node(Protocol):
    """The attributes and methods of ``NodeHost`` that this module needs."""

    clock: Clock
    random: Random
    keys: tuple[Key, ...]

    @property
    def presence(self) -> str: ...

    def admits_client(self, peer_id: str, namespace: str, rank: Rank) -> bool: ...


class Gateway:
    """Serves Taubyte's commands for one namespace of a node that runs on a libp2p host, while ``run`` runs."""

    def __init__(
        self,
        node: Node,
        namespace: str,
        service: CommandService,
        administration: Administration,
        authority: Authority | None,
    ) -> None:
        self._node, self._namespace, self._administration = node, namespace, administration
        self._started_ms = node.clock.wall_ns() // 1_000_000
        self._authority = authority
        self._is_used = trio.Event()
        self._connector = Connector(
            LocalDialer(partial(service.connect_local, presence=node.presence)),
            make_session=self._make_session,
            clock=node.clock.boottime_ns,
            random=node.random,
            hello=Hello(PROTOCOLS[0], SESSION_LABEL, socket.gethostname(), os.getpid()),
        )

    async def run(self, mesh: MeshTransport, server: Server) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mesh.offer, protocol_of(self._namespace), partial(server.serve, self))
            await self._is_used.wait()
            await self._connector.run()

    # Used by the server.

    @property
    def keys(self) -> Sequence[Key]:
        return self._node.keys

    def commands_of(self, peer_id: str, rank: Rank) -> Commands:
        if not self._node.admits_client(peer_id, self._namespace, rank):
            raise errors.Refused(
                "not-authorized",
                f"the allow-list or a plugin (tauraft_authorize) does not let {peer_id} send commands to "
                f"{self._namespace}; nothing changed",
            )
        return Commands(_Caller(self, peer_id, rank), self._started_ms)

    # Used by the callers.

    async def status_for(self, peer_id: str, rank: Rank) -> Mapping[str, Any]:
        if self._authority is not None and (refused := self._authority(peer_id, rank, "call:status")) is not None:
            raise refused
        status: Mapping[str, Any] = await self._administration.call("status", {})
        return status

    async def send(self, begin: Callable[[Session, Done], object]) -> bytes:
        """Send a request by calling ``begin(session, done)``, and wait for the answer that is passed to ``done``.

        If this call is cancelled, the request is simply left to finish or time out, which is safe because no Taubyte
        command acquires a lock or other hold.
        """
        self._is_used.set()
        sending, receiving = trio.open_memory_channel[tuple[bytes | None, BaseException | None]](1)
        try:
            begin(self._connector.session, lambda data, error: sending.send_nowait((data, error)))
            data, error = await receiving.receive()
            if error is not None:
                raise error
        except errors.SessionLost as lost:  # the sender has no session, so this error would mislead it
            tail = "nothing changed" if lost.outcome == "not-applied" else "the command may have taken effect"
            raise errors.Unavailable(
                f"this member lost contact with the cluster; {tail}", outcome=lost.outcome
            ) from lost
        assert data is not None
        return data

    def _make_session(self, reschedule: Callable[[], None]) -> Session:
        return Session(
            ttl_ns=SESSION_TTL_NS,
            clock=self._node.clock.boottime_ns,
            random_bytes=os.urandom,
            on_lost=lambda: self._connector.begin_next_session(),
            reschedule=reschedule,
        )


@dataclass(frozen=True, slots=True)
class _Caller:
    """Sends one peer's commands to the cluster with that peer's identity. It implements ``commands.Caller``."""

    gateway: Gateway
    peer_id: str
    rank: Rank

    async def submit(self, command: Command[R], *, timeout: float) -> R:
        wrapped = RunFor(self.peer_id, self.rank, (encode_message(command),), 0, b"", "", 0)
        payload, timeout_ns = encode_message(wrapped), int(timeout * SECOND_NS)
        data = await self.gateway.send(
            lambda session, done: session.submit(
                payload, waits=False, timeout_ns=None, plain_timeout_ns=timeout_ns, done=done
            )
        )
        answer: R = decode_answer(command, data)
        return answer

    async def query(self, query: Query[R], *, consistency: Consistency, timeout: float) -> R:
        wrapped = AskFor(self.peer_id, self.rank, (encode_message(query),))
        payload, timeout_ns = encode_message(wrapped), int(timeout * SECOND_NS)
        data = await self.gateway.send(
            lambda session, done: session.ask(payload, consistency=consistency, timeout_ns=timeout_ns, done=done)
        )
        answer: R = decode_answer(query, data)
        return answer

    async def status(self) -> Mapping[str, Any]:
        return await self.gateway.status_for(self.peer_id, self.rank)
