"""Implements ``Call``, which attaches an HTTP request's session, id and wait time to the commands of a route."""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b
from secrets import randbits
from typing import TYPE_CHECKING, Any, TypeVar

from tauraft.facade.delegate import Delegate
from tauraft.fsm import Command, Query, TableName
from tauraft.types import Consistency, Owner

if TYPE_CHECKING:
    from tauraft.handle import AsyncWatch

R = TypeVar("R")


@dataclass(slots=True, repr=False)  # no repr, because the token and the session are secrets
class HttpCall:
    """Implements the ``Call`` interface that a route uses to reach the cluster. ``Call`` documents the methods."""

    delegate: Delegate
    token: str
    caller: str
    session: str | None
    request_id: str | None
    wait: float
    last_event_id: int | None
    _commands: int = 0

    @property
    def who(self) -> Owner:
        return Owner(host="http", label=self.caller)

    @property
    def number(self) -> int:
        if self.request_id is None:
            return randbits(62)
        # The number must not depend on the token, because the caller may retry with a new token.
        scoped_id = f"{self.session or self.caller} {self.request_id}"
        return int.from_bytes(blake2b(scoped_id.encode(), digest_size=8).digest()) >> 2

    def _next_id(self) -> str | None:
        """Return a distinct request id for the route's next command.

        The first command uses the client's id. Later ones append a space and a number, which no client's id contains.
        """
        self._commands += 1
        if self.request_id is None or self._commands == 1:
            return self.request_id
        return f"{self.request_id} {self._commands}"

    async def submit(self, command: Command[R], *, timeout: float | None = None) -> R:
        return await self.delegate.submit(command, session=self.session, request_id=self._next_id(), timeout=timeout)

    async def wait_for(self, command: Command[R]) -> R:
        return await self.delegate.submit(command, session=self.session, request_id=self._next_id(), wait=self.wait)

    async def transaction(self, *commands: Command[Any], timeout: float | None = None) -> Any:
        request_id = self._next_id()
        return await self.delegate.transaction(*commands, session=self.session, request_id=request_id, timeout=timeout)

    async def query(
        self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> R:
        return await self.delegate.query(query, consistency=consistency, timeout=timeout)

    def watch(self, table: TableName[Any, Any], **options: Any) -> AsyncWatch[Any]:
        """Start a watch that ends if this member loses its leader, so that the client reconnects to another one."""
        return self.delegate.watch(table, **options).require_leader()

    def watch_changes(self, table: TableName[Any, Any], **options: Any) -> AsyncWatch[Any]:
        return self.watch(table, keeps_state_rows=False, **options)
