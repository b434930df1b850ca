"""Connects the ``Cluster`` objects of a spawned job as clients of the nodes that its parent uses (SAFETY 87).

The child builds its objects anew, from the same options as its parent. It connects to the socket in the data directory.
A node in memory has no directory, so the parent serves a temporary socket during the run.
"""

from __future__ import annotations

import shutil
import socket
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import trio

from tauraft import errors
from tauraft.client.links.connector import Dialer, LinkObserver, Seen
from tauraft.config import ClusterOptions
from tauraft.engine.processes import job_process
from tauraft.facade.caller_core import CallerCore, logger
from tauraft.facade.client_host import SocketHost
from tauraft.protocol import LeaderIs, Link, LinkUser
from tauraft.storage.data_dir import default_data_directory
from tauraft.transport.local_socket import LocalSocketServer
from tauraft.types import Member

# ---- in the parent ----


@contextmanager
def routes_to(caller: CallerCore, options: ClusterOptions) -> Iterator[Mapping[str, str]]:
    """Provide the route to the node of ``caller``, or no route if it has none open."""
    namespace: Any = caller.host
    if not caller.lifecycle.is_open or caller.is_forked or not hasattr(namespace, "serve_local"):
        yield {}
    elif not namespace.node.is_in_memory:
        yield {_key(options): namespace.node.data_dir}
    else:
        with _temporary_socket(caller, namespace) as directory:
            yield {_key(options): directory}


@contextmanager
def _temporary_socket(caller: CallerCore, namespace: Any) -> Iterator[str]:
    directory, scope, engine = tempfile.mkdtemp(prefix="tauraft-job-"), trio.CancelScope(), caller.lifecycle.engine
    assert engine is not None

    async def serve() -> None:
        server = LocalSocketServer(f"{directory}/socket", namespace.peer_id)
        server.serve(namespace.options.namespace, lambda stream, name: namespace.serve_local(stream))
        with scope:
            await server.run()

    def ended(result: None, error: BaseException | None) -> None:
        if not scope.cancel_called and caller.lifecycle.is_open:
            logger.warning("%s cannot serve a job's process: %s", caller.namespace, error)

    caller.post_if_open(lambda _: engine.spawn(serve, ended), None)
    try:
        yield directory
    finally:
        caller.post_if_open(lambda _: scope.cancel(), None)
        shutil.rmtree(directory, ignore_errors=True)


def _key(options: ClusterOptions) -> str:
    """Identify a node by its options. The namespace is not enough, because unrelated clusters can share it."""
    return repr((options.namespace, options.storage == "memory", options.data_dir))


# ---- in the child ----


@asynccontextmanager
async def open_host(options: ClusterOptions) -> AsyncIterator[JobHost]:
    """Open the route to the node that ``options`` describe, which another process must be running."""
    directory = (job_process.routes or {}).get(_key(options))
    if directory is None and options.storage == "memory":
        raise errors.InvalidOption(
            f"a job's process cannot run a node, and its parent has not started {options.namespace} with "
            'storage="memory"; start that cluster in the parent',
            option="storage",
        )
    directory = directory or options.data_dir or default_data_directory(options.namespace)
    if options.join_token is not None and not options.encryption_key:
        from tauraft.node.joining.join_tokens import key_file

        options = replace(options, key_file=key_file(directory))  # A detour needs the key that the node has fetched.
    async with trio.open_nursery() as nursery:
        with closing(SocketHost(directory, options, nursery)) as host:
            yield JobHost(host)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_node() -> AsyncIterator[SimpleNamespace]:
    """Stand in for the node of a ``Node`` object, whose clusters connect by themselves."""
    is_settled = trio.Event()
    is_settled.set()
    yield SimpleNamespace(is_settled=is_settled, peer_id="", addresses=())


class JobHost:
    """A ``ClusterHost`` that looks like that of a standby, but never takes over the node. It is its own ``Dialer``."""

    state = "standby"
    fatal_error = None
    has_choice = False

    def __init__(self, host: SocketHost) -> None:
        self._host, self._seen = host, Seen()
        self.detour = replace(host.detour, seen=self._seen)

    @property
    def dialer(self) -> Dialer:
        return self

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        return await self._host.dialer.dial(LinkObserver(user, self._seen), leader, nursery)

    @property
    def unavailable_reason(self) -> str:
        return self._host.unavailable_reason

    @property
    def peer_id(self) -> str:
        return self._seen.peer_id

    @property
    def addresses(self) -> tuple[str, ...]:
        return self._seen.own_addresses

    @property
    def leader(self) -> Member | None:
        leader = self._seen.leader
        if leader is None or not leader.peer_id:
            return None
        host = socket.gethostname() if leader.peer_id == self.peer_id else ""
        return Member(leader.peer_id, leader.addresses, "voter", host, True, "")

    def measurements(self) -> None:
        return None
