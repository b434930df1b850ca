"""Tells the connected peers of a py-libp2p host that its list of protocols has changed. It runs in the host's loop.

Peers learn a host's protocols once, when they connect. Some choose whom to call from that list, as Taubyte's client
does. go-libp2p and js-libp2p therefore send an *identify push* whenever a handler is added or removed, but py-libp2p
does not. Its functions for sending one are not used here, because they may dial, they log an error for each peer that
does not accept pushes, and they share one limiter between all event loops.
"""

from __future__ import annotations

from typing import Any, Final

import trio
from libp2p.identity.identify.identify import identify_handler_for
from libp2p.identity.identify_push.identify_push import ID_PUSH

from tauraft.server.mesh.dialer import Dialer
from tauraft.server.mesh.host_loop import HostLoop

DELAY_S: Final = 0.25  # all changes within this time share one push


class IdentifyPush:
    """Sends pushes with one task for each connection, so that a peer that does not answer delays no other."""

    def __init__(self, loop: HostLoop) -> None:
        self._loop, self._dialer = loop, Dialer(loop.host)
        self._is_outdated: dict[Any, bool] = {}  # for each connection that has a task

    def schedule(self) -> None:
        """Send the host's current protocols to all connected peers soon."""
        for connection in self._loop.network.get_connections():
            if connection not in self._is_outdated:
                self._loop.start_task(self._push, connection)
            self._is_outdated[connection] = True

    async def _push(self, connection: Any) -> None:
        try:
            while self._is_outdated[connection]:
                await trio.sleep(DELAY_S)
                self._is_outdated[connection] = False
                # A push is the same message as the answer to an identify request.
                await identify_handler_for(self._loop.host)(await self._dialer.open_on(connection, ID_PUSH))
        finally:
            del self._is_outdated[connection]
