"""Keeps a token verifier up to date with a cluster's keys, so that rotating a key takes effect without a restart."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from tauraft.errors import TauraftError, Unavailable
from tauraft.http.tokens import Bearer, Verifier
from tauraft.keys import Key
from tauraft.util.host_faults import ShortageLog

_log: Final = logging.getLogger("tauraft.http.keyring")  # noqa: TID251 - never used on the engine's thread
POLL_S: Final = 3.0


class Keyring:
    """Verifies the API tokens of HTTP callers, using the cluster keys that ``read`` returns.

    It starts polling for keys when it verifies its first token, and continues until the event loop ends.

    If the keys cannot be read, the previous ones stay in use.
    """

    def __init__(self, read: Callable[[], Sequence[Key]], clock: Callable[[], float]) -> None:
        self._read, self._clock = read, clock
        self._verifier: Verifier | None = None
        self._has_polled = asyncio.Event()
        self._polling: asyncio.Task[None] | None = None

    async def verify(self, token: str) -> Bearer:
        """Check an API token, and return the name, rank and expiry time that it contains.

        Raise ``Refused`` if the token is malformed, wrongly signed or expired. Raise ``Unavailable`` if this server has
        no keys to check it with yet.
        """
        if self._verifier is None:
            self._polling = self._polling or asyncio.create_task(self._poll())
            await self._has_polled.wait()
        if self._verifier is None:
            raise Unavailable("this server has no keys to check tokens with yet; see its log", outcome="not-applied")
        return self._verifier.verify(token, self._clock())

    async def _poll(self) -> None:
        complaint, shortages = "", ShortageLog(_log, "read the keys for HTTP tokens")
        while True:
            try:
                with shortages.tolerated():
                    if keys := await asyncio.to_thread(self._read):
                        self._verifier, complaint = Verifier(keys), ""
            except (OSError, ValueError, TauraftError) as error:
                if str(error) != complaint:
                    complaint = str(error)
                    _log.warning("the keys for HTTP tokens cannot be read, so they stay as they were: %s", error)
            self._has_polled.set()
            await asyncio.sleep(POLL_S)
