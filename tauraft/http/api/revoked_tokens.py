"""Refuses revoked tokens when a request arrives, and authorizes waits and streams again while they run (SAFETY 75).

The cluster itself refuses each command and query of a revoked token. This module covers what sends no further
message: a route that answers by itself, a request that is already waiting, and a stream that is already open.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing
from typing import Final

import anyio

from tauraft.errors import Refused, TauraftError
from tauraft.facade.delegate import Delegate

RECHECK_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0
MAX_REMEMBERED: Final = 1_024
_DENIALS: Final = ("not-authenticated", "not-authorized")


class RecentTokens:
    """Remembers which tokens one cluster has accepted in the last ``RECHECK_S``, to save a query for each request."""

    def __init__(self) -> None:
        self._until_s: dict[str, float] = {}

    async def admit(self, delegate: Delegate) -> None:
        """Raise ``Refused`` if this member knows that the delegate's token is revoked, or a hook refuses its name."""
        now_s = anyio.current_time()
        if now_s < self._until_s.get(delegate.token_id, now_s):
            return
        if await _is_confirmed(delegate):
            if len(self._until_s) >= MAX_REMEMBERED:
                self._until_s.clear()
            self._until_s[delegate.token_id] = now_s + RECHECK_S


async def while_authorized[T](delegate: Delegate, work: Awaitable[T], *, may_change: bool = True) -> T:
    """Return the result of ``work``, unless the caller loses its permission first, which cancels the work.

    The caller is checked once more when the result is ready. This member has then applied the entry that produced the
    result, and therefore every earlier revocation. ``may_change`` says whether the work can have had an effect.
    """
    denials: list[Refused] = []

    async def poll() -> None:
        try:
            while True:
                await asyncio.sleep(RECHECK_S)
                await _is_confirmed(delegate)
        except Refused as denial:
            denials.append(denial)
            scope.cancel()

    with anyio.CancelScope() as scope:
        polling = asyncio.create_task(poll())
        try:
            result = await work
        finally:
            polling.cancel()
    try:
        if denials:
            raise denials[0]
        await delegate.check_token()
    except TauraftError as error:
        if may_change:
            error.outcome = "unknown"
        raise
    return result


async def authorized_events[T](delegate: Delegate, events: AsyncGenerator[T]) -> AsyncGenerator[T]:
    """Yield ``events`` until the caller loses its permission. Each event is checked as in ``while_authorized``."""
    async with aclosing(events):
        while True:
            try:
                event = await while_authorized(delegate, anext(events), may_change=False)
            except StopAsyncIteration:
                return
            yield event


async def _is_confirmed(delegate: Delegate) -> bool:
    """Return whether the member confirms the caller's permission. Raises ``Refused`` if it denies the permission.

    If the member does neither, the request's own messages are still checked.
    """
    try:
        await delegate.check_token(CHECK_TIMEOUT_S)
    except TauraftError as error:
        if isinstance(error, Refused) and error.code in _DENIALS:
            raise
        return False
    return True
