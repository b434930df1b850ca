"""Decides which clients' SQL queries run on a replica, and when.

A query takes a thread of the node and one of a few places in the SQL process, for as long as its client allows. So one client may use only
as many places as it leaves free, and its queries are cancelled when its link closes, since nobody would read the answers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio

from tauraft.errors import Overloaded
from tauraft.limits import MAX_SQL_QUERIES, SQL_TIMEOUT_S
from tauraft.service.shares import Shares


class SqlTurns:
    """For one replica. ``client``: any object that stands for its link."""

    def __init__(self) -> None:
        self._places = Shares(MAX_SQL_QUERIES)
        self._one_ended = trio.Event()
        self._of_clients: dict[object, set[trio.CancelScope]] = {}

    async def run(self, client: object, arguments: Mapping[str, Any], ask: Callable[[], Awaitable[Any]]) -> Any:
        """Returns what ``ask`` returns; None if the client has left. Raises ``Overloaded`` if it could not start within its time-out."""
        with trio.CancelScope() as scope:
            running = self._of_clients.setdefault(client, set())
            running.add(scope)
            try:
                await self._wait_for_turn(client, arguments.get("timeout"))
                try:
                    return await ask()
                finally:
                    self._places.give_back(client)
                    ended, self._one_ended = self._one_ended, trio.Event()
                    ended.set()
            finally:
                running.discard(scope)
        return None

    def forget(self, client: object) -> None:
        """The client's link is closed: cancel its queries."""
        for scope in self._of_clients.pop(client, ()):
            scope.cancel()

    async def _wait_for_turn(self, client: object, timeout: object) -> None:
        timeout_s = timeout if isinstance(timeout, int | float) and timeout > 0 else SQL_TIMEOUT_S
        with trio.move_on_after(timeout_s):
            while not self._places.take(client):
                await self._one_ended.wait()
            return
        raise Overloaded(
            f"other queries take all the places for SQL on this replica, and none ended within {timeout_s:g} s; nothing was "
            "run: try again later, or at another member",
            retry_after=1.0,
        )
