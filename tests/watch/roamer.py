"""A simulated client with watches. It picks another node for each new connection, and a test can cut its connection."""

from __future__ import annotations

from typing import Any

import trio

from tauraft.client.links.connector import Connector, StreamDialer
from tauraft.client.watch import Subscription, WatchRequest, decode_arrived
from tauraft.engine.bridge import Feed
from tauraft.engine.bridge.calls import Completions
from tauraft.handle import Frame, State
from tauraft.protocol import Hello, LeaderIs
from tauraft.simulator.world import NAMESPACE, SimulatedClient
from tauraft.transport.transport import MessageStream, PeerUnreachable


class Roamer(SimulatedClient):
    links = 0
    attached_to = ""
    stays_with = ""  # if set, the client connects only to the node with this peer id
    _stream: MessageStream | None = None

    async def _live(self, task_status: Any) -> None:
        with self._scope:
            async with self._world.network.transport(self.name) as transport:
                self.transport = transport
                self.connector = Connector(
                    StreamDialer(self._open_stream, has_choice=False),
                    make_session=self._make_session,
                    clock=self.clock.boottime_ns,
                    random=self._random,
                    hello=Hello(1, self.name, self.name, 1),
                )
                task_status.started()
                await self.connector.run()

    async def _open_stream(self, leader: LeaderIs | None) -> MessageStream:
        for _ in self._world.nodes:
            self.links += 1
            node = self._world.nodes[self.links % len(self._world.nodes)]
            if not node.is_up or self.stays_with not in ("", node.peer_id):
                continue
            try:
                self._stream = await self.transport.connect(
                    NAMESPACE, peer_id=node.peer_id, addresses=[f"/memory/{node.peer_id}"]
                )
            except PeerUnreachable:
                continue
            self.attached_to = node.peer_id
            return self._stream
        raise PeerUnreachable("no node answers")

    async def cut(self) -> None:
        """Close the connection. Messages in flight may be lost."""
        if self._stream is not None:
            await self._stream.aclose()

    async def watch(self, request: WatchRequest) -> Watched:
        watched = Watched(request)
        opened = trio.Event()
        failures: list[BaseException | None] = []

        def tell(error: BaseException | None) -> None:
            failures.append(error)
            opened.set()

        self.connector.session.watch(watched.subscription, tell)
        await opened.wait()
        if failures[0] is not None:
            raise failures[0]
        return watched


class Watched:
    """Collects what one of a roamer's watches delivers. While ``is_reading`` is False, it reads nothing."""

    def __init__(self, request: WatchRequest) -> None:
        self._request = request
        self.subscription = Subscription(request, lambda taken: Feed(Completions(lambda: None), taken))
        self.seen: list[Frame[Any, Any] | State[Any, Any]] = []
        self.is_reading = True
        self.most_buffered = 0

    def read(self) -> None:
        self.most_buffered = max(self.most_buffered, self.subscription._buffered)
        while self.is_reading and (arrived := self.subscription.feed.take()) is not None:
            self.seen.append(decode_arrived(self._request.table, arrived))

    async def read_on(self) -> None:
        while True:
            self.read()
            await trio.sleep(0.002)
