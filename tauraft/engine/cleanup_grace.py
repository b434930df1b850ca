"""Lets the ``finally`` clauses of a lost block finish under asyncio, without letting the block go on (SAFETY 81).

A cancelled scope of anyio cancels its task again at every ``await``. That stops code which has swallowed the
cancellation, but it also interrupts a cleanup, which asyncio programs do not expect. This module looks at the task after
each of its steps, and shields it for as long as it is handling the block's cancellation.

asyncio has no public way to ask what a suspended task awaits, or which exception it is handling. If the private ways stop
working, no cleanup is recognized, and the task is cancelled at every ``await``.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from inspect import isasyncgen, iscoroutine
from typing import Any, Final
from weakref import WeakKeyDictionary

import anyio

# An ``except`` clause looks like a cleanup, so this also limits how long it can run on without the hold.
CLEANUP_S: Final = 5.0
# anyio recognizes its cancellations by the start of their message. While the shield hides the block's scope, any
# cancelled scope inside it, such as that of a task group, would take the block's cancellation for its own and swallow it.
# That happens with anyio 4.10. By 4.16, anyio also counts the task's cancellations, which prevents it.
_DISGUISE: Final = "A hold was lost. "

# The graces that are watching each task. There are several if nested blocks are lost together.
_watching: Final[WeakKeyDictionary[asyncio.Task[Any], list[CleanupGrace]]] = WeakKeyDictionary()


class CleanupGrace:
    """A shield directly inside ``scope``, which ``task`` has just entered. Use it only in the thread of that task."""

    def __init__(self, scope: anyio.CancelScope, task: asyncio.Task[Any]) -> None:
        self._signature = f"cancel scope {id(scope):x}"  # anyio puts this into the message of each cancellation
        self._task = task
        self._shield = anyio.CancelScope()
        self._shield.__enter__()
        self._is_watching = False
        self._time_limit: asyncio.TimerHandle | None = None  # exists once a cleanup has begun
        self._next_look: asyncio.Handle | None = None
        self._watched: list[asyncio.Future[Any]] = []
        self._disguised: list[BaseException] = []

    def watch(self) -> None:
        """Begin to look for a cleanup. Call this before the scope is cancelled, so that each look precedes anyio's."""
        self._is_watching = True
        _watching.setdefault(self._task, []).append(self)
        self._look()

    def end(self, *, is_here: bool) -> None:
        """Leave the shield, or abandon it if the block ends in another task. Call this before the scope is left."""
        if self._is_watching:
            self._stop()
        for outer in _watching.get(self._task, ()):
            outer._lower_shield()  # until its next look, so that the outermost lost block gets the cancellation
        if is_here:
            self._shield.__exit__(None, None, None)

    def _look(self, _: object = None) -> None:
        self._forget_waits()
        if self._is_watching and self._task.done():  # it has abandoned the block
            self._stop()
        if not self._is_watching:
            return
        awaited: list[asyncio.Future[Any] | None] = []
        findings = set(self._cleanups(self._task, awaited))
        if findings == {True}:
            self._raise_shield()
        elif findings and self._time_limit is not None:
            self._stop()  # the task has swallowed the cancellation, and gets no second grace
            return
        # A future calls back in order, so the next look directly follows the next step of the task that awaits it.
        self._watched = [future for future in awaited if future is not None]
        for future in self._watched:
            future.add_done_callback(self._look)
        if None in awaited:
            self._next_look = self._task.get_loop().call_soon(self._look)

    def _cleanups(self, task: asyncio.Task[Any], awaited: list[asyncio.Future[Any] | None]) -> Iterator[bool]:
        """Yield whether ``task`` is cleaning up, or else the tasks to which it passes its cancellation on.

        Yield nothing for a task that is about to learn how those have ended. Add what each task awaits to ``awaited``.
        """
        future = getattr(task, "_fut_waiter", None)
        awaited.append(future)
        parts = getattr(future, "_children", [future])  # those of ``asyncio.gather``
        children = [part for part in parts if isinstance(part, asyncio.Task)]
        if self._cancellations_handled_by(task):
            yield True
        elif not children:
            yield False
        else:
            for child in children:
                if not child.done():
                    yield from self._cleanups(child, awaited)

    def _cancellations_handled_by(self, task: asyncio.Task[Any]) -> list[BaseException]:
        """Return the cancellation of a lost block that ``task`` is handling, with the earlier ones in its context."""
        signatures = [grace._signature for grace in _watching[self._task]]
        for error in _handled_by(task):
            cancellations = list(_cancellations_in(error))
            while cancellations and not any(signature in str(cancellations[0]) for signature in signatures):
                del cancellations[0]  # it belongs to a timeout within the cleanup
            if cancellations:
                return cancellations
        return []

    def _raise_shield(self) -> None:
        self._shield.shield = True
        for error in self._cancellations_handled_by(self._task):
            if error.args and isinstance(message := error.args[0], str) and not message.startswith(_DISGUISE):
                error.args = (_DISGUISE + message, *error.args[1:])
                self._disguised.append(error)
        if self._time_limit is None:
            self._time_limit = self._task.get_loop().call_later(CLEANUP_S, self._stop)

    def _lower_shield(self) -> None:
        while self._disguised:
            error = self._disguised.pop()
            error.args = (str(error.args[0]).removeprefix(_DISGUISE), *error.args[1:])
        self._shield.shield = False

    def _stop(self) -> None:
        self._is_watching = False
        _watching[self._task].remove(self)
        self._forget_waits()
        if self._time_limit is not None:
            self._time_limit.cancel()
        self._lower_shield()

    def _forget_waits(self) -> None:
        while self._watched:
            self._watched.pop().remove_done_callback(self._look)
        if self._next_look is not None:
            self._next_look.cancel()


def _handled_by(task: asyncio.Task[Any]) -> Iterator[BaseException]:
    """Yield the exceptions that the coroutines and async generators of the suspended ``task`` are handling."""
    step: Any = task.get_coro()
    while step is not None:
        referents = gc.get_referents(step)
        if iscoroutine(step) or isasyncgen(step):
            # The last referent is the exception that is being handled, or else the object that is being awaited.
            if referents and isinstance(referents[-1], BaseException):
                yield referents[-1]
            step = step.cr_await if iscoroutine(step) else step.ag_await
        else:  # the first referent of what ``anext`` returns is the generator
            step = referents[0] if referents and isasyncgen(referents[0]) else None


def _cancellations_in(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        if isinstance(error, asyncio.CancelledError):
            yield error
        error = error.__context__
