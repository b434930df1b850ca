"""Runs the calls of a test concurrently, in threads or in tasks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import trio


async def all_of(*tasks: Callable[[], Awaitable[None]]) -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        async with trio.open_nursery() as nursery:
            for task in tasks:
                nursery.start_soon(task)
    else:
        async with asyncio.TaskGroup() as group:
            for task in tasks:
                group.create_task(task())  # type: ignore[arg-type]


class InThread(threading.Thread):
    """Runs a blocking call in a thread, and keeps its result or exception."""

    def __init__(self, call: Callable[[], Any]) -> None:
        super().__init__(daemon=True)
        self._call = call
        self.result: Any = None
        self.error: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            self.result = self._call()
        except BaseException as error:
            self.error = error

    def value(self) -> Any:
        self.join(10)
        assert not self.is_alive(), "it still waits"
        if self.error is not None:
            raise self.error
        return self.result
