"""Connects an async cluster object to its blocking view, which ``blocking_view.py`` implements.

A plugin's blocking handle may add background work to the view. That work starts and stops with the async object.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tauraft.facade._blocking.background import Background
from tauraft.handle import ApplicationPhase, AsyncApplicationWork

if TYPE_CHECKING:
    from tauraft.facade._blocking.primitives import Primitives
    from tauraft.facade.primitives import AsyncPrimitives


class AsyncViewWork(AsyncApplicationWork):
    """Passes each step of the async object's life on to the view's background work. Hooks that block run in a thread."""

    holder: AsyncPrimitives

    def __init__(self, holder: Any) -> None:
        super().__init__(holder)
        self._background = Background()

    @classmethod
    def attach(cls, cluster: AsyncPrimitives) -> None:
        """Add this work to a new cluster object. The view's first user is a thread, which could not start it."""
        cluster.background(cls)

    @classmethod
    def view_of(cls, cluster: AsyncPrimitives) -> Primitives:
        work = cluster.background(cls)
        if (view := vars(work).get("_view")) is None:
            from tauraft.facade.blocking_view import BlockingView

            view = vars(work).setdefault("_view", BlockingView(cluster, work._background))  # threads may race here
        return view  # type: ignore[no-any-return]

    async def on_start(self) -> None:
        self._background.reset()
        self._background.awaits_startup = self.holder.application_phase() == "startup"
        await self._call(self._background.start)

    async def on_up(self) -> None:
        await self._call(self._background.end_startup)

    def on_phase(self, phase: ApplicationPhase) -> None:
        if phase in ("draining", "shutdown"):
            self._background.enter(phase)

    def is_busy(self) -> bool:
        return self._background.is_busy()

    def on_closing(self) -> None:
        self._background.drain()

    def on_stop(self) -> None:
        self._background.stop()

    async def wait_stopped(self, timeout: float) -> None:
        await self._call(lambda: self._background.wait(timeout))

    async def _call(self, step: Callable[[], None]) -> None:
        if self._background.is_empty:
            step()
            return
        import anyio.to_thread

        # The application's own calls may have used up the default limiter.
        await anyio.to_thread.run_sync(step, limiter=anyio.CapacityLimiter(1))


class ViewWork:
    """The sync version of ``AsyncViewWork``. A blocking cluster object is its own view."""

    @staticmethod
    def attach(cluster: Primitives) -> None:
        """Do nothing, because there is no other object whose work must follow ``cluster``."""

    @staticmethod
    def view_of(cluster: Primitives) -> Primitives:
        return cluster
