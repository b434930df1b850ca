"""Resolves host names, and lists the IP addresses of this host's network interfaces.

Names are resolved in threads by the system resolver, so the hosts file and search domains apply. An unresponsive name
server occupies a thread until the system gives up. Lookups therefore have their own small thread limit, so that they
never delay other work that needs a thread.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Final

import ifaddr
import trio

from tauraft.engine.worker_threads import run_in_thread
from tauraft.util.addresses import is_name, place_at, split_address
from tauraft.util.host_faults import ShortageLog
from tauraft.util.logs import get_logger

MOST_LOOK_UPS: Final = 8
_FAMILIES: Final = {"dns": socket.AF_UNSPEC, "dns4": socket.AF_INET, "dns6": socket.AF_INET6}
_threads: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("tauraft_look_ups")


async def look_up[R](ask: Callable[[], R]) -> R:
    """Run the blocking lookup ``ask`` in a thread. On cancellation the thread continues and its result is discarded."""
    try:
        limiter = _threads.get()
    except LookupError:
        limiter = trio.CapacityLimiter(MOST_LOOK_UPS)
        _threads.set(limiter)
    return await run_in_thread(ask, abandon_on_cancel=True, limiter=limiter)


async def resolve(address: str) -> tuple[str, ...]:
    """Resolve a multiaddr to all its IP multiaddrs, keeping any peer id. Raises ``OSError`` if the lookup fails.

    An address that already has an IP address is returned as it is.
    """
    if not is_name(address):
        return (address,)
    place, peer_id = split_address(address)
    _, kind, host, _, port = place.split("/")
    found = await look_up(lambda: socket.getaddrinfo(host, int(port), _FAMILIES[kind], socket.SOCK_STREAM))
    places = dict.fromkeys(place_at(str(where[0]).partition("%")[0], port) for *_, where in found)
    return tuple(one if peer_id is None else f"{one}/p2p/{peer_id}" for one in places)


def interface_ips() -> list[str]:
    """Return the IP addresses of this host, except link-local ones."""
    found = []
    for adapter in ifaddr.get_adapters():
        for one in adapter.ips:
            ip = one.ip if isinstance(one.ip, str) else one.ip[0]
            if not ip.startswith(("fe80:", "169.254.")):
                found.append(ip)
    return found


# Tracks the IP addresses of this host for one listener. The query needs a socket, so it can fail for a moment.

_log = get_logger("tauraft.transport")


class Interfaces:
    def __init__(self) -> None:
        self._ips: list[str] | None = None
        self._shortages = ShortageLog(_log, "list this host's network interfaces")

    def ips(self) -> list[str]:
        """Return the current addresses, or the previous ones during a shortage.

        The first call may raise ``OSError``.
        """
        if self._ips is None:
            self._ips = interface_ips()
        else:
            with self._shortages.tolerated():
                self._ips = interface_ips()
        return self._ips
