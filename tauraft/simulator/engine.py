"""The engine of a simulated process. It is the real ``Engine``, but runs as tasks of the simulation and has no thread.

A simulated node needs one so that its replicas batch their work into turns as real ones do. With one of its own, an
``AsyncClient`` can run in a simulation too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf
from typing import Any

import trio

from tauraft.engine.bridge.calls import Completions, Waiter
from tauraft.engine.engine import Engine
from tauraft.errors import Shutdown
from tauraft.simulator.clock import SimulatedClock


class SimulatedEngine(Engine):
    """An engine in the current trio run. Start it with ``await nursery.start(engine.run)``, and cancel it to stop it.

    Only tasks of the same trio run may call it.
    """

    def __init__(self, clock: SimulatedClock, entropy: Callable[[int], bytes]) -> None:
        super().__init__(clock, loop_clock=trio.lowlevel.current_clock(), entropy=entropy, memory_limit=lambda: None)
        self.completions = _CompletionsInOneLoop(self._request_flush)
        self._posted = trio.Event()

    async def run(self, task_status: Any) -> None:
        async with trio.open_nursery() as self.nursery:
            self.nursery.start_soon(self._end_turns)
            task_status.started()
            try:
                while True:
                    await self._posted.wait()
                    # A caller that is cancelled together with this task posts a call, and trio cancels tasks in an
                    # arbitrary order. Ignore that call, so that a seed has the same outcome in either order.
                    if trio.current_effective_deadline() == -inf:
                        return
                    self._posted = trio.Event()
                    self._drain()
            finally:
                self._is_over = True
                self._refuse_all()

    async def perform(self, work: Callable[[], Awaitable[Any]]) -> Any:
        """Run ``work`` in this engine's process, so that it pauses and dies with it, and return its result.

        Raises ``Shutdown`` if the process dies first. Cancelling this call does not cancel ``work``.
        """
        if self._is_over:
            raise Shutdown("the simulated process has ended")
        ended = trio.Event()
        outcome: list[Any] = []

        async def run() -> Any:
            await trio.lowlevel.checkpoint_if_cancelled()
            return await work()

        def done(result: Any, error: BaseException | None) -> None:
            outcome.extend((result, error))
            ended.set()

        self.spawn(run, done)
        await ended.wait()
        result, error = outcome
        if error is not None:
            raise error
        return result

    def _wake(self) -> None:
        if self._is_over:
            self._refuse_all()
        else:
            self._posted.set()

    def give_way(self) -> None:
        """Do nothing, because all simulated processes share one real thread."""


class _CompletionsInOneLoop(Completions):
    """Wakes callers directly. The usual wakeup goes through a socket, for which simulated time would not wait."""

    def complete(self, waiter: Waiter) -> None:
        waiter.is_done = True
        task, waiter.handle = waiter.handle, None
        if task is not None:
            trio.lowlevel.reschedule(task)
