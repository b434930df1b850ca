"""``cluster.blocking``, through which threads use an async cluster object.

The engine runs in its own thread, so a call needs no event loop. The view is therefore the ordinary blocking facade, and
works directly on the state of the async object's caller. Starting, closing and cron jobs stay with the async object.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NoReturn

from tauraft.engine.bridge.scopes import loop_here
from tauraft.engine.engine import Engine
from tauraft.facade._blocking.background import Background
from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives
from tauraft.facade.caller_core import Host
from tauraft_primitives.cron._blocking import Schedules
from tauraft_primitives.cron._blocking_runner import Cron

if TYPE_CHECKING:
    from tauraft.facade.primitives import AsyncPrimitives


class BlockingView(Primitives):
    """The blocking methods of ``owner``, with its session. Any thread that runs no event loop may call them."""

    def __init__(self, owner: AsyncPrimitives, background: Background) -> None:
        self.namespace = owner.namespace
        self._owner = owner
        self._background = background
        self._kv = None
        self._latest_caller = _SharedCaller(vars(owner._unused_caller))

    def __repr__(self) -> str:
        return f"<blocking view of {self._owner!r}>"

    @property
    def _caller(self) -> Caller:
        state, caller = vars(self._owner._caller), self._latest_caller
        if vars(caller) is not state:  # each restart gives the owner a new caller
            caller = self._latest_caller = _SharedCaller(state)
        return caller

    def _refuse_to_start_or_close(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError("a blocking view starts and closes with its async cluster object; start or close that object")

    start = close = __enter__ = _refuse_to_start_or_close

    def wait_until_stopped(self) -> None:
        _refuse_in_event_loop()
        super().wait_until_stopped()

    def cron(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError(
            "a blocking view has no cron jobs of its own; declare the job with the async object's cron(), which runs a "
            "plain function in a thread"
        )

    def background(self, kind: type[Any], *, create: bool = True) -> Any:
        # A session has one registration for cron jobs, so a second runner would unregister the async object's jobs.
        return None if kind is Cron else super().background(kind, create=create)

    @property
    def schedules(self) -> Schedules:
        return _ViewSchedules(self)


class _ViewSchedules(Schedules):
    def prune(self, prefix: str = "") -> NoReturn:
        raise TypeError(
            "a blocking view does not know this process's cron jobs, and would delete them all; call schedules.prune() "
            "on the async cluster object"
        )


class _SharedCaller(Caller):
    """A blocking caller that has the very attributes of an async one. The two classes differ only in how they wait."""

    def __init__(self, state: dict[str, Any]) -> None:
        self.__dict__ = state

    def _way_in(self) -> Engine:
        _refuse_in_event_loop()
        return super()._way_in()

    def call(self, method: str, arguments: Mapping[str, Any], timeout: float | None) -> Any:
        _refuse_in_event_loop()
        return super().call(method, arguments, timeout)

    def look[R](self, read: Callable[[Host | None], R], timeout: float | None) -> R:
        _refuse_in_event_loop()
        return super().look(read, timeout)


def _refuse_in_event_loop() -> None:
    if loop_here() is not None:
        raise RuntimeError(
            "cluster.blocking was called in the thread of an event loop, where its wait would stop all tasks; nothing "
            "was sent. Await the async cluster object's method instead, or make the call in a worker thread"
        )
