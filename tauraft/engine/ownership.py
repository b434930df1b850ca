"""Decides what a call such as ``lock.release()`` releases when several tasks or threads share one lock object.

A caller must never release what another running task or thread acquired. However, ``asyncio.wait_for``, ``shield`` and
``gather`` run a coroutine in a helper task. A call therefore belongs to the task that called the method, even if
another task runs the resulting coroutine.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial, update_wrapper
from types import MethodType
from typing import Any, Final, Generic, TypeVar

from tauraft.engine.bridge.scopes import has_ended, scope_here, task_number

T = TypeVar("T")

_callers: Final[dict[int, int]] = {}  # for each helper task that is running a call, the task that made the call


class Acquisitions(Generic[T]):
    """Records which task or thread owns each acquisition of one handle, such as a lock object. It is thread-safe.

    With this record, ``release()`` on a shared handle releases what the calling task acquired. Use it as follows:

    1. Decorate the handle's acquire and release methods with ``AsyncHere.remembers_caller``.
    2. In both methods, identify the calling task: ``me = acquisitions.caller(AsyncHere.scope())``.
    3. After a successful acquire, record the result: ``acquisitions.add(hold, me)``.
    4. To release, look up the task's own hold with ``acquisitions.own(me)``. If there is none, use
       ``acquisitions.orphan()``, which finds a hold that a finished task left behind.
    5. When the hold has ended, forget it: ``acquisitions.discard(hold)``.
    """

    __slots__ = ("_scopes",)

    def __init__(self) -> None:
        self._scopes: dict[T, tuple[int, ...]] = {}  # the owners of each acquisition, oldest first

    def __contains__(self, acquired: T) -> bool:
        return acquired in self._scopes

    def __iter__(self) -> Iterator[T]:
        """Iterate over a copy of the acquisitions, oldest first."""
        return iter(list(self._scopes))

    @staticmethod
    def caller(scope: int) -> int:
        """Return the id of the task on whose behalf the task with id ``scope`` is running.

        This is usually ``scope`` itself. But in ``asyncio.gather(lock.acquire())``, for example, a helper task runs the
        coroutine. The result is then the task that called ``lock.acquire()``.
        """
        return _callers.get(scope, scope)

    def add(self, acquired: T, *owners: int) -> None:
        """Record an acquisition. ``owners`` are the calling task or thread and any helper task that ran the call."""
        self._scopes[acquired] = owners

    def discard(self, acquired: T) -> None:
        """Remove the record that ``add`` made for an acquisition, if there is one. This does not release anything."""
        self._scopes.pop(acquired, None)

    def own(self, caller: int) -> T | None:
        """Return the latest acquisition, such as a hold on a lock, that ``caller`` (a task or thread) owns, or None."""
        return next((one for one, owners in reversed(list(self._scopes.items())) if caller in owners), None)

    def orphan(self) -> T | None:
        """Return the oldest acquisition whose owning tasks or threads have all finished, or None.

        Any caller may release such an acquisition. There can be several, if a lock was lost and then acquired again.
        The oldest comes first, so that a late ``release`` of the lost lock does not release the new acquisition.
        """
        return next((one for one, owners in list(self._scopes.items()) if all(map(has_ended, owners))), None)


class RemembersCaller:
    """Wraps an async method to record which task called it, because another task may run the resulting coroutine.

    The wrapper cannot be an ``async def``, because its body would run in the task that runs the coroutine, not in the
    task that made the call. It cannot be a plain function either, because ``inspect`` and ``unittest.mock`` must still
    see a coroutine function. It is therefore an object that imitates the wrapped function.
    """

    __wrapped__: Callable[..., Any]

    def __init__(self, method: Callable[..., Any]) -> None:
        update_wrapper(self, method)

    def __get__(self, handle: object, owner: type | None = None) -> Callable[..., Any]:
        return self.__wrapped__ if handle is None else MethodType(self, handle)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        here = scope_here()
        return _run_for(_callers.get(here, here), partial(self.__wrapped__, *args, **kwargs))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.__wrapped__)


async def _run_for[T](caller: int, call: Callable[[], Awaitable[T]]) -> T:
    here = task_number()
    _callers[here] = caller
    try:
        return await call()
    finally:
        _callers.pop(here, None)
