"""Decides when a local client leaves its node for another member, and when it returns (SAFETY 97).

The client leaves if a renewal is overdue, its node answers nothing, and another member can serve a linearizable read.
A node that still answers relays its clients' requests by itself. The client returns once its node can serve such a read.

All of these tests use links without a session. The ``Connector`` moves the session, as it does after any broken link.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Final

import trio

from tauraft.client.links.connector import Connector, Dialer, LinkFailed
from tauraft.client.links.detour import DetourConfig
from tauraft.client.links.detour.links import DetourDialer
from tauraft.client.links.remote import AddressHost
from tauraft.protocol import (
    PROBE,
    PROBE_ANSWER,
    Call,
    Failed,
    Hello,
    LeaderIs,
    Link,
    Response,
    ToClient,
    ToReplica,
    Welcome,
)
from tauraft.protocol.calls import CHECKS_ORDER
from tauraft.util.logs import get_logger

logger = get_logger("tauraft.client")

PROBE_TIMEOUT_S: Final = 3.0  # This includes the dial.
LONGEST_PAUSE_S: Final = 8.0
# A node answers this call without the leader.
_PING: Final = Call(1, CHECKS_ORDER, {})


class DetourRoute:
    """One period in which a renewal in the session of ``connector`` is overdue, or the session is away."""

    def __init__(
        self,
        connector: Connector,
        config: DetourConfig,
        random: Random,
        is_overdue: Callable[[], bool],
        answer_s: Callable[[], float],
    ) -> None:
        self._connector, self._config, self._random, self._is_overdue = connector, config, random, is_overdue
        self._home = connector.dialer
        self._answer_s = answer_s  # The node gets this long to answer, and is asked again after the same time.

    async def run(self) -> None:
        """Take a detour if one is needed. When this returns, the connector dials its own node."""
        if await self._answers_until_renewed():
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stay_away)
            await self._until_node_is_back()
            if self._is_away:
                self._return()
            nursery.cancel_scope.cancel()

    @property
    def _is_away(self) -> bool:
        return self._connector.dialer is not self._home

    async def _answers_until_renewed(self) -> bool:
        """Ping the node while the renewal is overdue. Return False as soon as it does not answer in time."""
        with trio.move_on_after(self._answer_s()) as limit:
            async with _probing(self._home) as probe:
                while True:
                    await probe.ping()
                    limit.deadline = trio.current_time() + 2 * self._answer_s()
                    await trio.sleep(self._answer_s())
                    if not self._is_overdue():
                        break
        return not self._is_overdue()

    async def _until_node_is_back(self) -> None:
        while self._is_away or self._is_overdue():
            await trio.sleep(self._answer_s() * self._random.uniform(0.5, 1))
            with trio.move_on_after(PROBE_TIMEOUT_S):
                async with _probing(self._home) as probe:
                    await probe.ping()
                    if self._is_overdue():
                        return  # No other member serves the session either.
                    await probe.read()
                    if not self._connector.session.needs_its_link:
                        return

    async def _stay_away(self) -> None:
        """Move the session once another member can serve it, and keep the transport open until cancelled."""
        config, left = self._config, self._connector.attempt
        assert left is not None and left.link is not None
        node = left.link.peer_id
        addresses = [address for one in left.members if one.peer_id != node for address in one.addresses]
        try:
            async with config.open_transport(addresses, self._random) as transport:
                if transport is None:
                    return
                host = AddressHost(transport, config.namespace, addresses, self._random, avoided=node)
                dialer = DetourDialer(host.dialer, config, node, left.cluster_id)
                pause_s = self._answer_s() / 4
                while not ((member := await _serving_member(dialer)) and self._is_overdue()):
                    if host.fatal_error is not None:
                        raise host.fatal_error
                    await trio.sleep(pause_s * self._random.uniform(0.5, 1))
                    pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
                self._leave(dialer, member)
                await trio.sleep_forever()
        except Exception as error:  # A detour that fails must not stop a client whose node may yet answer.
            logger.warning(
                "%s: this host's node does not answer, and no other can be used: %r", config.namespace, error
            )
            if self._is_away:
                self._connector.switch(self._home)

    def _leave(self, dialer: Dialer, member: str) -> None:
        logger.warning(
            "%s: this host's node does not answer, so this process uses other members", self._config.namespace
        )
        self._connector.switch(dialer, LeaderIs(member, ()))

    def _return(self) -> None:
        logger.info("%s: this host's node answers again, so this process returns to it", self._config.namespace)
        self._connector.switch(self._home)


async def _serving_member(dialer: Dialer) -> str:
    """Dial any member. Return its peer id if it can serve a linearizable read, and otherwise an empty string."""
    with trio.move_on_after(PROBE_TIMEOUT_S):
        async with _probing(dialer) as probe:
            await probe.read()
            return probe.peer_id
    return ""


@asynccontextmanager
async def _probing(dialer: Dialer) -> AsyncIterator[_Probe]:
    """Provide a probe. The block ends early, without an error, if the probe's link fails."""
    async with trio.open_nursery() as nursery:
        probe = _Probe(dialer, nursery)
        try:
            with suppress(LinkFailed):
                yield probe
        finally:
            probe.close()


class _Probe:
    """Tests a replica over a link without a session, which it dials on first use and runs in ``nursery``."""

    def __init__(self, dialer: Dialer, nursery: trio.Nursery) -> None:
        self.peer_id = ""
        self._dialer, self._nursery = dialer, nursery
        self._link: Link | None = None
        self._welcomed, self._answered = trio.Event(), trio.Event()

    async def ping(self) -> None:
        await self._ask(_PING)

    async def read(self) -> None:
        await self._ask(PROBE)

    def close(self) -> None:
        if self._link is not None:
            self._link.close()
        self._nursery.cancel_scope.cancel()

    async def _ask(self, message: ToReplica) -> None:
        if self._link is None:
            self._link = await self._dialer.dial(self, None, self._nursery)
            self._link.send(Hello(self._link.protocol, "", "", 0))
            await self._welcomed.wait()
        self._answered = trio.Event()
        self._link.send(message)
        await self._answered.wait()

    def received(self, message: ToClient) -> None:
        if isinstance(message, Welcome):
            self.peer_id = message.peer_id
            self._welcomed.set()
        elif message == PROBE_ANSWER or (isinstance(message, Response | Failed) and message.request == _PING.request):
            self._answered.set()

    def link_closed(self, reason: str) -> None:
        self._nursery.cancel_scope.cancel()
