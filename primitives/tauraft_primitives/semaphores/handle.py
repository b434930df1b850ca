"""The handle of semaphores: a number of permits for the whole cluster, first come, first served.

Permits last as long as the session. ``tauraft.holds`` has what all holds share.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from tauraft import errors
from tauraft.fsm.checks import check_count
from tauraft.fsm.holds import Grant
from tauraft.handle import AsyncHolder
from tauraft.holds import AsyncAcquirable, AsyncHold, acquire_hold, next_attempt
from tauraft_primitives.semaphores.messages import (
    MAX_PERMITS,
    AcquirePermits,
    GiveBackPermits,
    HoldsPermits,
    PermitsInfo,
    PermitsStanding,
    ReleasePermits,
    Resize,
    SemaphoreInfo,
)


class AsyncSemaphore(AsyncAcquirable[AsyncHold]):
    """``permits`` in all. Made without I/O; may be shared by tasks and threads."""

    def __init__(self, holder: AsyncHolder, name: str, permits: int, *, timeout: float | None = None) -> None:
        super().__init__(holder, name, timeout)
        self._permits = check_count(permits, "permits", MAX_PERMITS)

    async def acquire(self, timeout: float | None = None, *, count: int = 1) -> AsyncHold:
        """Wait for ``count`` permits together, first come first served. Raises ``WaitTimeout`` with nothing held, and
        ``Mismatch`` where the semaphore was made with, and has, another number of permits."""
        wait_timeout = self._wait_timeout(timeout)
        check_count(count, "count", self._permits)
        attempt = next_attempt()
        command = AcquirePermits(self.name, self._permits, count, self._holder.whoami(), wait_timeout, attempt)

        def build(grant: Grant, started: float) -> AsyncHold:
            return AsyncHold(
                self._holder,
                "permit of",
                self.name,
                grant.token,
                self._holder.tenure(ttl=None, started=started, renewal=None),
                release=ReleasePermits(self.name, grant.token),
                holds=HoldsPermits(self.name, grant.token),
            )

        return await acquire_hold(
            self._holder,
            command,
            GiveBackPermits(self.name, attempt),
            build,
            wait_timeout=wait_timeout,
            what=f"a permit of {self.name!r}",
            ask=lambda session: PermitsStanding(self.name, session, attempt),
        )

    async def try_acquire(self, *, count: int = 1) -> AsyncHold | None:
        """``count`` permits if they are free, else None. Does not wait."""
        try:
            return await self.acquire(timeout=0, count=count)
        except errors.WaitTimeout:
            return None

    async def resize(self, permits: int) -> None:
        """Change the number of permits, for everyone. Nobody loses a permit that it holds."""
        await self._holder.submit(Resize(self.name, permits))
        self._permits = permits

    async def info(self) -> SemaphoreInfo:
        """How many permits there are and are left, who holds some, who waits."""
        found = await self._holder.query(PermitsInfo(self.name))
        return SemaphoreInfo(self.name, self._permits, self._permits, (), ()) if found is None else found
