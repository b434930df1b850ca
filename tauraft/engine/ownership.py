"""Decides which acquisition a call such as ``lock.release()`` refers to, when tasks or threads share the handle.

A caller must never release what another running task or thread acquired. But ``asyncio.wait_for``, ``shield`` and
``gather`` run a coroutine in a helper task. So a call belongs to the task that made it, whichever task runs it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Generic, TypeVar

from tauraft.engine.bridge import has_ended, scope_here, task_number

T = TypeVar("T")

_callers: Final[dict[int, int]] = {}  # for each helper task that is running a call, the task that made the call


class Acquisitions(Generic[T]):
    """Records what was acquired through one handle, and by which task or thread. Any thread may use it.

    Decorate the handle's methods that acquire and release with ``AsyncHere.remembers_caller``, and begin each of them
    with ``caller(AsyncHere.scope())``. Call ``add`` when an acquire has succeeded, and ``discard`` when the acquisition
    is over. To release, look for it with ``own``, and then with ``orphan``.
    """

    __slots__ = ("_scopes",)

    def __init__(self) -> None:
        self._scopes: dict[T, tuple[int, ...]] = {}  # the owners of each acquisition, oldest first

    def __contains__(self, acquired: T) -> bool:
        return acquired in self._scopes

    @staticmethod
    def caller(scope: int) -> int:
        """Return the task or thread that made the call which ``scope`` is running."""
        return _callers.get(scope, scope)

    def add(self, acquired: T, *owners: int) -> None:
        """Record ``acquired``. Its ``owners`` are the task or thread that made the call, and the one that ran it."""
        self._scopes[acquired] = owners

    def discard(self, acquired: T) -> None:
        """Forget ``acquired``, if it is recorded."""
        self._scopes.pop(acquired, None)

    def own(self, caller: int) -> T | None:
        """Return the newest acquisition of ``caller``, or None."""
        return next((one for one, owners in reversed(list(self._scopes.items())) if caller in owners), None)

    def orphan(self) -> T | None:
        """Return the oldest acquisition whose owners have all finished, or None.

        Choosing the oldest keeps a late release of a lost lock from releasing a newer acquisition instead.
        """
        return next((one for one, owners in list(self._scopes.items()) if all(map(has_ended, owners))), None)


class RemembersCaller:
    """Wraps an async method, and notes the current task when the method is called, before its coroutine starts."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self.__wrapped__ = method

    def __get__(self, handle: object, owner: type | None = None) -> Callable[..., Any]:
        return self.__wrapped__ if handle is None else _BoundMethod(self.__wrapped__, handle)


class _BoundMethod(partial[Any]):
    """A ``partial``, unlike a plain wrapper, still counts as a coroutine function for ``inspect``."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        here = scope_here()
        return _run_for(_callers.get(here, here), partial(self.func, *self.args, *args, **kwargs))

    def __getattr__(self, name: str) -> Any:
        if name not in ("__name__", "__qualname__"):
            raise AttributeError(name)
        return getattr(self.func, name)


async def _run_for(caller: int, call: Callable[[], Awaitable[T]]) -> T:
    here = task_number()
    _callers[here] = caller
    try:
        return await call()
    finally:
        _callers.pop(here, None)
