"""What every socket shares that others can connect to: waiting for it, taking connections, and the limits of unauthenticated ones.

A connection is *unauthenticated* until its peer has proven a key, or a place on the allow-list. It costs next to nothing (SAFETY 42):
``Unauthenticated`` gives all of them a few places for a short time. Where these are taken, the oldest of the host that has most is evicted
for the newest, so that a peer which can prove a key at once always gets in.

The last descriptors of the process are never given to a connection: the log needs them for its next file.  The kernel gives the
lowest free number, so the number of a new socket says how many are taken.

``accept_each`` never ends by what a peer or the machine does, only with its listener.
"""

from __future__ import annotations

import math
import resource
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from ipaddress import IPv6Address, ip_address
from typing import Final

import trio

from tauraft.engine.lane import lane_here
from tauraft.forks import keep_from_children
from tauraft.limits import KEPT_DESCRIPTORS, MAX_UNAUTHENTICATED
from tauraft.logs import get_logger
from tauraft.transport.peer_log import PeerLog

log = get_logger("tauraft.transport")

_TRY_AGAIN_S: Final = 0.1


class Unauthenticated:
    """Those of one listener, by their sockets, the longest there first."""

    def __init__(self, places: int = MAX_UNAUTHENTICATED) -> None:
        self._places = places
        self._there: dict[object, tuple[bytes, Callable[[], object]]] = {}

    def __len__(self) -> int:
        return len(self._there)

    def enter(self, who: object, close: Callable[[], object], origin: bytes = b"") -> None:
        """``close`` ends the connection at once, if another one needs the place. ``origin``: from which host it comes."""
        if len(self._there) >= self._places:
            crowd = Counter(origin for origin, _ in self._there.values()).most_common(1)[0][0]
            longest = next(one for one, (origin, _) in self._there.items() if origin == crowd)
            self._there.pop(longest)[1]()
        self._there[who] = origin, close

    def leave(self, who: object) -> None:
        """It is authenticated, or gone. Twice is fine."""
        self._there.pop(who, None)


def origin_of(address: str) -> bytes:
    """Equal for all addresses that one host may have as it likes: of IPv6, those of a network."""
    ip = ip_address(address.partition("%")[0])
    if isinstance(ip, IPv6Address):
        return ip.packed[:8] if ip.ipv4_mapped is None else ip.ipv4_mapped.packed
    return ip.packed


class Pace:
    """What costs much when unauthenticated peers ask for it: ``per_s`` times a second, and ``at_once`` after a rest."""

    def __init__(self, per_s: float, at_once: int) -> None:
        self._interval_s = 1 / per_s
        self._rest_s = (at_once - 1) / per_s
        self._turn = trio.Lock()  # a caller that gives up while it waits takes nobody's turn
        self._next_s = -math.inf

    async def wait(self) -> None:
        async with self._turn:
            await trio.sleep_until(self._next_s)
            self._next_s = max(self._next_s, trio.current_time() - self._rest_s) + self._interval_s


async def accept_each(listener: socket.socket, take: Callable[[socket.socket], object], spare: int = 0) -> None:
    """Give each new connection to ``take``, which must neither block nor raise, until it is cancelled: ``listener`` is closed then.

    ``spare``: so many descriptors are left to other listeners.
    """
    peer_log = PeerLog(log)
    try:
        while await until_ready(trio.lowlevel.wait_readable, listener):
            try:
                sock = keep_from_children(listener.accept()[0])
            except BlockingIOError:
                continue
            except OSError as error:
                # Out of descriptors or memory, most likely: the connection stays in the backlog, and trying at once would spin.
                log.info("a connection could not be taken: %s", error)
                await trio.sleep(_TRY_AGAIN_S)
                continue
            if not is_among_the_last(sock, spare):
                sock.setblocking(False)
                take(sock)
                continue
            peer_log.warning(
                "a connection was refused: %d descriptors are open, and the last are kept for the disk; raise `ulimit -n`",
                sock.fileno(),
            )
            sock.close()
    finally:
        close_socket(listener)


def is_among_the_last(sock: socket.socket, spare: int = 0) -> bool:
    """Are hardly any descriptors left, beside those for the disk and ``spare`` more?"""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return False
    return sock.fileno() >= limit - min(KEPT_DESCRIPTORS, limit // 4) - min(spare, limit // 4)


async def until_ready(wait: Callable[[int], Awaitable[None]], sock: socket.socket | trio.socket.SocketType) -> bool:
    """False: the socket was closed here."""
    # trio would remember us as waiting for descriptor -1, and refuse whoever makes the same mistake next. (Of trio itself,
    # since every frame comes through here.)
    descriptor = sock.fileno()
    if descriptor == -1:
        return False
    try:
        await wait(descriptor)
    except (trio.ClosedResourceError, ValueError, OSError):
        return False
    return True


def close_socket(sock: socket.socket) -> None:
    """Tasks that wait for it wake; closing twice does nothing."""
    if sock.fileno() != -1:
        if (lane := lane_here()) is not None:
            lane.closing(sock.fileno())
        trio.lowlevel.notify_closing(sock.fileno())
        sock.close()
