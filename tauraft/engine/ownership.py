"""Decides which acquisition a call such as ``lock.release()`` refers to, when tasks or threads share the handle.

A caller must never release what another running task or thread acquired. But ``asyncio.wait_for``, ``shield`` and
``gather`` run one step of their caller in a helper task, so the acquire and the release are often not in the same task.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, Generic, TypeVar

from tauraft.engine.bridge import has_ended

T = TypeVar("T")

# The task or thread that last began to acquire something in this context. A new task inherits it from its creator.
_acquirer: Final[ContextVar[int]] = ContextVar("tauraft.acquirer", default=0)


class Acquisitions(Generic[T]):
    """Records what was acquired through one handle, and by which task or thread. Any thread may use it.

    ``scope`` is always ``AsyncHere.scope()`` or ``Here.scope()``. Call ``begin`` before each attempt to acquire,
    ``add`` when it has succeeded, and ``discard`` when the acquisition is over. To release, look for it with ``own``,
    and then with ``orphan``.
    """

    __slots__ = ("_scopes",)

    def __init__(self) -> None:
        self._scopes: dict[T, int] = {}  # oldest first

    def __contains__(self, acquired: T) -> bool:
        return acquired in self._scopes

    @staticmethod
    def begin(scope: int) -> None:
        """Record that the current task is trying to acquire the lock itself.

        From now on it can no longer release a lock on behalf of its parent task, even if this attempt fails.
        """
        _acquirer.set(scope)

    @staticmethod
    def owners(scope: int) -> tuple[int, int]:
        """Return the tasks or threads whose locks the caller may release: itself, and the holder that started it."""
        return scope, _acquirer.get()

    def add(self, acquired: T, scope: int) -> None:
        """Record that ``scope`` has acquired ``acquired``."""
        self._scopes[acquired] = scope

    def discard(self, acquired: T) -> None:
        """Forget ``acquired``, if it is recorded."""
        self._scopes.pop(acquired, None)

    def own(self, scope: int) -> T | None:
        """Return the newest acquisition of the caller, or else of the task that started it, or None."""
        newest_first = list(self._scopes.items())[::-1]
        return next((one for owner in self.owners(scope) for one, where in newest_first if where == owner), None)

    def orphan(self) -> T | None:
        """Return the oldest acquisition whose task or thread has finished, or None.

        Choosing the oldest keeps a late release of a lost lock from releasing a newer acquisition instead.
        """
        return next((one for one, where in list(self._scopes.items()) if has_ended(where)), None)
