"""Connects a client that has no node of its own, through the local node's Unix socket or over libp2p."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from random import Random

import trio

from tauraft.client.evidence import Greetings
from tauraft.client.links.connector import Dialer, StreamDialer
from tauraft.client.links.detour import DetourConfig
from tauraft.client.links.detour.network import open_detour_transport
from tauraft.client.links.remote import AddressHost, Find
from tauraft.config import ClientOptions, ClusterOptions
from tauraft.engine.engine import Engine
from tauraft.facade.caller_core import Host
from tauraft.keys import Key
from tauraft.protocol import LeaderIs
from tauraft.storage.data_dir import (
    default_data_directory,
    why_halted,
    why_holder_is_away,
    why_holder_is_silent,
    why_start_was_refused,
)
from tauraft.storage.presence import Presence
from tauraft.storage.user_key import user_key
from tauraft.transport.local_socket import connect_local
from tauraft.transport.transport import MessageStream, Transport
from tauraft.util import system
from tauraft.util.addresses import is_loopback


class SocketHost:
    """Connects to the node on this machine through the Unix socket in its data directory."""

    fatal_error: BaseException | None = None

    def __init__(self, directory: str, options: ClientOptions | ClusterOptions, nursery: trio.Nursery) -> None:
        namespace = options.namespace
        self._directory, self._namespace = directory, namespace
        self._presence: Presence | None = None
        self._greetings = Greetings(lambda: why_holder_is_silent(directory))

        async def open_stream(leader: LeaderIs | None) -> MessageStream:
            # Try again on each connection, because the directory may be created after this client has started.
            if self._presence is None or not self._presence.name:
                self._presence = Presence(directory, Random(os.urandom(16)))
            path = os.path.join(directory, "socket")
            with self._greetings.attempt():
                return await connect_local(path, namespace, nursery, presence=self._presence.name)

        self._dialer = StreamDialer(open_stream, has_choice=False)
        network = partial(open_detour_transport, options.encryption_key, options.key_file, insecure=options.insecure)
        self.detour = DetourConfig(namespace, network, lambda: "" if self._presence is None else self._presence.name)

    @property
    def dialer(self) -> Dialer:
        return self._dialer

    @property
    def unavailable_reason(self) -> str:
        return (
            why_holder_is_away(self._directory)
            or why_halted(self._directory, self._namespace)
            or why_start_was_refused(self._directory, self._namespace)
            or self._greetings.reason
        )

    def close(self) -> None:
        if self._presence is not None:
            self._presence.close()


@asynccontextmanager
async def open_host(options: ClientOptions, engine: Engine) -> AsyncIterator[Host]:
    """Open a client's route to the cluster: the local socket, or libp2p if ``options`` has addresses or a host.

    If the cluster is unreachable, the client keeps trying and logs why. Raises ``WrongKey`` if its key is refused.
    """
    if not options.addresses and options.host is None:
        system.require_posix(
            "a client of this machine's node",
            "pass the addresses and the key of members that run on Linux, in WSL or in containers",
            option="addresses",
        )
        directory = options.data_dir or default_data_directory(options.namespace)
        async with trio.open_nursery() as nursery:
            with closing(SocketHost(directory, options, nursery)) as of_this_host:
                yield of_this_host
            nursery.cancel_scope.cancel()
        return
    # Imported here, so that a client of this machine's node does not load libp2p.
    from tauraft.client.links.key_file import follow_key_file

    random = Random(os.urandom(16))
    open_transport = _open_own_transport if options.host is None else _open_mesh_transport
    async with open_transport(options, random) as (transport, find):

        def use(keys: Sequence[Key]) -> None:
            transport.use_keys([key.encode() for key in keys])

        host = AddressHost(transport, options.namespace, options.addresses, random, find)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.raise_fatal_error)
            if options.key_file is not None:
                nursery.start_soon(follow_key_file, options.key_file, options.encryption_key, use)
            yield host
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def _open_own_transport(options: ClientOptions, random: Random) -> AsyncIterator[tuple[Transport, Find | None]]:
    from tauraft.transport.libp2p.transport import Libp2pTransport

    keys = _keys(options, options.addresses)
    # The client needs no lasting identity. This random one only shows the node that all streams come from one client.
    async with Libp2pTransport(os.urandom(32), random=random, listen=(), encryption_keys=keys) as transport:
        yield transport, None


@asynccontextmanager
async def _open_mesh_transport(options: ClientOptions, random: Random) -> AsyncIterator[tuple[Transport, Find | None]]:
    from tauraft.server.mesh.options import identity_of, listen_addresses
    from tauraft.server.mesh.transport import MeshTransport

    keys = _keys(options, [*options.addresses, *listen_addresses(options.host)])
    identity = identity_of(options.host) or os.urandom(32)
    async with (
        MeshTransport(identity, random=random, host=options.host, encryption_keys=keys, is_client=True) as transport,
        transport.search(options.namespace, options.host_discovery) as search,
    ):
        yield transport, search.addresses


def _keys(options: ClientOptions, addresses: Sequence[str]) -> list[bytes]:
    if not options.encryption_key and not options.insecure and all(map(is_loopback, addresses)):
        return [user_key()]  # the default key of this user, which nodes that listen only on loopback use
    return [key.encode() for key in options.encryption_key]
