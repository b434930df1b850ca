"""The handle of rate limits: so many tokens in a second for the whole cluster, with bursts.

It uses cluster time, which does not jump, and stands still while there is no majority. A wait that ends early takes nothing.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from types import TracebackType
from typing import Self

from tauraft.fsm.checks import check_count
from tauraft.handle import AsyncHolder, check_name, check_patience
from tauraft.holds import wait_for
from tauraft_primitives.rates.messages import AskRate, RateInfo, Retune, TakeTokens, TryTokens, check_bucket


class AsyncRateLimit:
    """``rate`` tokens a second, at most ``burst`` at once, in all the cluster. Made without I/O; may be shared by tasks and threads.

    ``async with limit:`` waits for one token and takes it. A limit that nobody uses costs nothing, so each user may have one.
    """

    def __init__(self, holder: AsyncHolder, name: str, rate: float, burst: int) -> None:
        self.name = check_name(name)
        check_bucket(rate, burst)
        self._rate = float(rate)
        self._burst = burst
        self._holder = holder

    async def acquire(self, n: int = 1, *, timeout: float | None = None) -> None:
        """Take ``n`` tokens, waiting for them: first come, first served. Raises ``WaitTimeout`` with nothing taken, and
        ``Mismatch`` where the limit is in use with another rate or burst."""
        wait_timeout = check_patience(timeout)
        check_count(n, "n", self._burst)
        who = self._holder.whoami()
        await wait_for(self._holder, TakeTokens(self.name, self._rate, self._burst, n, who, wait_timeout), wait_timeout)

    async def try_acquire(self, n: int = 1) -> bool:
        """Take ``n`` tokens if they are there, at once. False: nothing was taken."""
        check_count(n, "n", self._burst)
        return await self._holder.submit(TryTokens(self.name, self._rate, self._burst, n))

    async def retune(self, rate: float, burst: int) -> None:
        """Change rate and burst for everyone. Handles with the old ones still work."""
        check_bucket(rate, burst)
        await self._holder.submit(Retune(self.name, float(rate), burst, self._rate, self._burst))
        self._rate, self._burst = float(rate), burst

    async def info(self) -> RateInfo:
        """What can be taken now, when the bucket is full again, and how many wait."""
        found = await self._holder.query(AskRate(self.name))
        return RateInfo(self.name, self._rate, self._burst, self._burst, 0.0, 0) if found is None else found

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass
