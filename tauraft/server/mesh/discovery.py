"""Finds the members of a namespace among the peers of a py-libp2p host, and in the application's own discovery.

A connected peer is a member if it accepts the namespace's protocol. Each peer is probed directly. The protocol list
from libp2p's identify exchange is not enough, because the peer's node may have started after that exchange.

A node probes all connected peers when it starts, and then each new connection. A probe fails if the peer's node has not
started yet. That rarely calls for a second probe, because the peer probes this node when it does start.

Members are also looked up in the application's discovery, if it has one (``directory``). The searches run in the host's
loop, and the engine reads their results.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final

import trio

from tauraft.discovery.discovery import Found
from tauraft.records import dataclass
from tauraft.server.mesh.dialer import Dialer
from tauraft.server.mesh.directory import Directory, Listing
from tauraft.server.mesh.host_loop import HostLoop
from tauraft.server.mesh.peer_host import PROTOCOL
from tauraft.server.mesh.tunnel import reset
from tauraft.util.logs import get_logger

log = get_logger("tauraft.mesh")

TICK_S: Final = 0.25
IDLE_TICK_S: Final = 1.0
PROBES_PER_TICK: Final = 32  # each probe takes about 3 ms of the host's loop
FIRST_PAUSE_S: Final = 0.5
LONGEST_PROBE_PAUSE_S: Final = 300.0
# Members never probe clients, so a client that has found no member must keep probing frequently.
LONGEST_CLIENT_PAUSE_S: Final = 4.0
LONGEST_LOOKUP_PAUSE_S: Final = 30.0
ADVERTISE_INTERVAL_S: Final = 60.0  # half of the shortest lifetime of a rendezvous registration


@dataclass(slots=True)
class _Probe:
    """The state of probing one connected peer to find out whether it runs this namespace."""

    asked_s: float = float("-inf")
    pause_s: float = FIRST_PAUSE_S / 2
    is_running: bool = False
    is_member: bool = False


class MeshSearch:
    """The ``Discoverer`` of one namespace on a host. It searches between ``start`` and ``stop``."""

    name = "libp2p"
    minimum_s = 2.0

    def __init__(self, loop: HostLoop, dialer: Dialer, namespace: str, discovery: Any, *, is_client: bool) -> None:
        self._loop, self._dialer = loop, dialer
        self._directory = None if discovery is None else Directory(discovery, namespace)
        self._namespace, self._is_client = namespace, is_client
        # Used in the engine's loop.
        self._found: tuple[Found, ...] = ()
        self._changed = trio.Event()
        # Used in the host's loop.
        self._probes: dict[Any, _Probe] = {}  # by connection
        self._listed: Listing = {}  # the peers and addresses that ``discovery`` has returned
        self._published: tuple[Found, ...] = ()
        self._has_stopped = trio.Event()

    # Called in the engine's loop.

    def start(self) -> None:
        self._loop.call(self._loop.start_task, self._ask_peers)
        if self._directory is not None:
            self._loop.call(self._loop.start_task, self._keep_looking_up, self._directory)
            if not self._is_client:
                self._loop.call(self._loop.start_task, self._keep_advertising, self._directory)

    def stop(self) -> None:
        self._loop.call(self._has_stopped.set)

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        """Do nothing. The libp2p host advertises its own addresses once ``start`` has been called."""

    async def withdraw(self) -> None:
        """Do nothing, because ``stop`` ends the advertising."""

    def look(self) -> Sequence[Found]:
        return self._found

    async def find(self) -> AsyncIterator[Found]:
        reported: tuple[Found, ...] = ()
        while True:
            changed, found = self._changed, self._found
            for one in found:
                if one not in reported:
                    yield one
            reported = found
            await changed.wait()

    def addresses(self) -> list[str]:
        """Return the multiaddrs of the members found so far. For a connected peer, this is just ``/p2p/<peer id>``."""
        return [f"{place}/p2p/{one.peer_id}" for one in self._found for place in one.addresses or ("",)]

    def _set_found(self, found: tuple[Found, ...]) -> None:
        self._found = found
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    # Called in the host's loop.

    def _publish(self) -> None:
        peers = {
            str(one.muxed_conn.peer_id): tuple[str, ...]() for one, probe in self._probes.items() if probe.is_member
        }
        peers |= self._listed
        peers.pop(self._loop.peer_id, None)
        if self._is_client and PROTOCOL + self._namespace in self._loop.host.get_mux().get_protocols():
            peers[self._loop.peer_id] = ()
        found = tuple(Found(peer_id, places) for peer_id, places in peers.items())
        if found != self._published:
            self._published = found
            self._loop.call_engine(self._set_found, found)

    async def _pause(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._has_stopped.wait()

    async def _ask_peers(self) -> None:
        while not self._has_stopped.is_set():
            self._probes = {one: self._probes.get(one) or _Probe() for one in self._loop.network.get_connections()}
            self._publish()
            is_eager = self._is_client and not self._published
            longest_s, now_s = LONGEST_CLIENT_PAUSE_S if is_eager else LONGEST_PROBE_PAUSE_S, trio.current_time()
            due = [
                (connection, probe)
                for connection, probe in self._probes.items()
                if not probe.is_running and now_s >= probe.asked_s + min(probe.pause_s, longest_s)
            ]
            for connection, probe in sorted(due, key=lambda one: one[1].asked_s)[:PROBES_PER_TICK]:
                probe.is_running, probe.asked_s, probe.pause_s = True, now_s, min(probe.pause_s * 2, longest_s)
                self._loop.start_task(self._ask, connection, probe)
            await self._pause(TICK_S if due or is_eager else IDLE_TICK_S)

    async def _ask(self, connection: Any, probe: _Probe) -> None:
        try:
            await reset(await self._dialer.open_on(connection, PROTOCOL + self._namespace))
        except Exception:  # the peer does not serve the protocol, or the connection has ended
            probe.is_member = False
        else:
            probe.is_member = True
        probe.is_running = False
        self._publish()

    async def _repeat(self, step: Callable[[], Awaitable[bool | None]]) -> None:
        """Call ``step`` with exponential backoff, until it returns True or the search stops."""
        pause_s, has_warned = FIRST_PAUSE_S, False
        while not self._has_stopped.is_set():
            try:
                if await step():
                    return
            except Exception as error:  # the discovery is the application's, and may raise anything
                if not has_warned:
                    log.warning("%s: host_discovery failed, and will be retried: %r", self._namespace, error)
                has_warned = True
            await self._pause(pause_s)
            pause_s = min(pause_s * 1.5, LONGEST_LOOKUP_PAUSE_S)

    async def _keep_looking_up(self, directory: Directory) -> None:
        def report(listed: Listing) -> None:
            self._listed = dict(sorted(listed.items()))
            self._publish()

        await self._repeat(lambda: directory.look_up(report))

    async def _keep_advertising(self, directory: Directory) -> None:
        while not self._has_stopped.is_set():
            await self._repeat(directory.advertise)
            await self._pause(ADVERTISE_INTERVAL_S)
        await directory.withdraw()
