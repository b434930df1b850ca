"""What the system knows of names and networks: the addresses behind a name, and those of this host's interfaces.

Names go through the system's resolver (the hosts file, search domains), in threads. A name server that does not answer keeps a thread for
as long as the system waits for it. So there is a small number of threads for this alone, and other work that needs one never waits.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Final, TypeVar

import ifaddr
import trio

from tauraft.addresses import is_name, place_at, split_address
from tauraft.engine.worker_threads import run_in_thread

R = TypeVar("R")

MOST_LOOK_UPS: Final = 8
_FAMILIES: Final = {"dns": socket.AF_UNSPEC, "dns4": socket.AF_INET, "dns6": socket.AF_INET6}
_threads: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("tauraft_look_ups")


async def look_up(ask: Callable[[], R]) -> R:
    """Call ``ask``, which may block for long, in a thread. If this is cancelled, the thread goes on, and its result is lost."""
    try:
        limiter = _threads.get()
    except LookupError:
        limiter = trio.CapacityLimiter(MOST_LOOK_UPS)
        _threads.set(limiter)
    return await run_in_thread(ask, abandon_on_cancel=True, limiter=limiter)


async def resolve(address: str) -> tuple[str, ...]:
    """Every place behind ``address``, with its peer id where it has one; an IP address is its own. Raises ``OSError``."""
    if not is_name(address):
        return (address,)
    place, peer_id = split_address(address)
    _, kind, host, _, port = place.split("/")
    found = await look_up(lambda: socket.getaddrinfo(host, int(port), _FAMILIES[kind], socket.SOCK_STREAM))
    places = dict.fromkeys(place_at(str(where[0]).partition("%")[0], port) for *_, where in found)
    return tuple(one if peer_id is None else f"{one}/p2p/{peer_id}" for one in places)


def interface_ips() -> list[str]:
    """The addresses of this host, but those that mean something on one link only."""
    found = []
    for adapter in ifaddr.get_adapters():
        for one in adapter.ips:
            ip = one.ip if isinstance(one.ip, str) else one.ip[0]
            if not ip.startswith(("fe80:", "169.254.")):
                found.append(ip)
    return found
