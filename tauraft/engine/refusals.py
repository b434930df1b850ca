"""Slows down a loop that retries a waiting call, such as ``claim``, on a cluster object that is not running.

Such a call raises ``Shutdown`` without waiting for anything. A loop that catches every error would therefore never
yield to its event loop, and would log as fast as it can.

The first refusals are immediate, so that a program which ends on ``Shutdown`` notices nothing. Calls that cannot wait, such
as ``kv.get``, never pause, because a program may fall back to something else for each of thousands of them. A waiting call
pauses even with ``timeout=0``, because loops poll that way.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial, wraps
from itertools import starmap
from typing import Any, Final, TypeVar, cast

from tauraft import errors
from tauraft.engine.background import AsyncTasks, Tasks

E = TypeVar("E", bound=BaseException)

IMMEDIATE_REFUSALS: Final = 16
PAUSE_S: Final = 0.05
_MARK: Final = "_is_repeated_refusal"


class Refusals:
    """Counts the calls that one object has refused. Any thread may use it, because the count need not be exact."""

    def __init__(self) -> None:
        self._count = 0

    def counted(self, error: E) -> E:
        """Count a refusal, and return its error. Once there have been many, ``paced`` pauses for a ``Shutdown``."""
        if isinstance(error, errors.Shutdown):
            self._count += 1
            if self._count > IMMEDIATE_REFUSALS:
                vars(error)[_MARK] = True
        return error


def paced[F: Callable[..., Any]](call: F) -> F:
    """Decorate a sync or async call that waits, so that it pauses before it raises a repeated refusal."""

    async def in_task(*args: Any, **kwargs: Any) -> Any:
        try:
            return await call(*args, **kwargs)
        except errors.Shutdown as error:
            if vars(error).pop(_MARK, False):
                await AsyncTasks().pause(PAUSE_S)
            raise

    def in_thread(*args: Any, **kwargs: Any) -> Any:
        try:
            # Python may run a signal handler when ``call(*args)`` returns, and its exception would lose a hold that has
            # just been granted. It runs none after unpacking an iterator, so the result always reaches the caller.
            (result,) = starmap(partial(call, **kwargs), [args])
            return result
        except errors.Shutdown as error:
            if vars(error).pop(_MARK, False):
                Tasks().pause(PAUSE_S)
            raise

    return cast(F, wraps(call)(in_task if inspect.iscoroutinefunction(call) else in_thread))
