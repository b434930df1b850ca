"""Reports the peers that the user listed in ``peers=``. They are only hints, so an unreachable one is not an error."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from tauraft.discovery.discovery import Found
from tauraft.transport.transport import CONNECT_TIMEOUT_S
from tauraft.util.addresses import split_address


class StaticDiscoverer:
    name = "peers"

    def __init__(self, peers: Sequence[str]) -> None:
        self._peers = tuple(peers)
        # A listed peer may be starting at the same moment as this node. Waiting this long leaves time to retry it.
        self.minimum_s = CONNECT_TIMEOUT_S if self._peers else 0.0

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        """Do nothing, because a static list of peers cannot advertise this node to others."""

    async def withdraw(self) -> None: ...

    def look(self) -> Sequence[Found]:
        return [Found(split_address(address)[1], (address,)) for address in self._peers]

    async def find(self) -> AsyncIterator[Found]:
        for found in self.look():
            yield found
