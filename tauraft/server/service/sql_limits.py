"""Limits how many SQL queries each client may run on a replica at the same time.

A running query occupies a thread of the node and one of a few slots in the SQL process, for as long as its client's
timeout allows. One client can take at most half of the slots that the other clients are not using. A client's queries
are cancelled when it disconnects, since nobody would read the answers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio

from tauraft.errors import Overloaded
from tauraft.limits import MAX_SQL_QUERIES, SQL_TIMEOUT_S
from tauraft.server.service.fair_limit import FairLimit


class SqlLimits:
    """Schedules the SQL queries of one replica. A ``client`` is any object that identifies a connection."""

    def __init__(self) -> None:
        self._places = FairLimit(MAX_SQL_QUERIES)
        self._one_ended = trio.Event()
        self._of_clients: dict[object, set[trio.CancelScope]] = {}

    async def run(self, client: object, arguments: Mapping[str, Any], ask: Callable[[], Awaitable[Any]]) -> Any:
        """Wait for a free slot, then call ``ask`` and return its result, or None if the client disconnects.

        Raises ``Overloaded`` if no slot becomes free within the query's timeout.
        """
        with trio.CancelScope() as scope:
            running = self._of_clients.setdefault(client, set())
            running.add(scope)
            try:
                await self._wait_for_slot(client, arguments.get("timeout"))
                try:
                    return await ask()
                finally:
                    self._places.release(client)
                    ended, self._one_ended = self._one_ended, trio.Event()
                    ended.set()
            finally:
                running.discard(scope)
        return None

    def forget(self, client: object) -> None:
        """Cancel the queries of a client that has disconnected."""
        for scope in self._of_clients.pop(client, ()):
            scope.cancel()

    async def _wait_for_slot(self, client: object, timeout: object) -> None:
        timeout_s = timeout if isinstance(timeout, int | float) and timeout > 0 else SQL_TIMEOUT_S
        with trio.move_on_after(timeout_s):
            while not self._places.try_acquire(client):
                await self._one_ended.wait()
            return
        raise Overloaded(
            f"all SQL query slots on this replica are busy, and none became free within {timeout_s:g} s; nothing was "
            "run: try again later, or use another member",
            retry_after=1.0,
        )
