"""Building blocks for state machines that grant holds: locks, permits, leaderships and the like.

``tauraft.holds`` has the matching helpers for their handles.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Annotated, Any, Final, TypeAlias

from tauraft.errors import Refused
from tauraft.fsm import FSM, Context
from tauraft.fsm.checks import check_count
from tauraft.limits import ENDS_IN_PORTIONS
from tauraft.types import Owner

__all__ = ["MAX_PRIORITY", "Grant", "IssuesTokens", "Priority", "QueuePosition", "WouldWait", "portion"]


MAX_PRIORITY: Final = 1 << 31
# The type of a waiter's priority in a ``Checked`` message.
Priority: TypeAlias = Annotated[int, partial(check_count, most=MAX_PRIORITY, least=-MAX_PRIORITY)]

PORTION: Final = 100  # how many items one batch releases, which takes about 5 ms


@dataclass(frozen=True, slots=True)
class Grant:
    """The answer to a command that acquires locks, permits or similar resources.

    ``tokens`` has one fencing token for each requested resource, in the order of the request.

    Set ``waited`` if the command waited in a queue before it was granted. The client then cannot tell when the grant's
    ttl, if any, began to run. ``acquire_hold`` therefore renews such a grant before the caller relies on it.
    """

    tokens: tuple[int, ...]
    waited: bool = False

    @property
    def token(self) -> int:
        """The fencing token of a grant for one resource. If several resources were granted, this is ``tokens[0]``."""
        return self.tokens[0]


@dataclass(frozen=True, slots=True)
class QueuePosition:
    """A waiter's view of a lock's queue: who holds the lock, why and since when, and how many waiters are ahead.

    If there is no ``holder``, ``reason`` may say why the lock is unavailable all the same.
    """

    holder: Owner | None
    reason: str | None
    since: datetime | None
    ahead: int


class WouldWait(Refused):
    """Raised by a handler when a command would have to wait, but its caller asked not to wait.

    Raise it as ``WouldWait("would-wait", message)``. The helpers in ``tauraft.holds`` turn it into ``WaitTimeout``.
    """


class IssuesTokens:
    """A mixin that makes a state machine's fencing tokens valid for ``cluster.fenced(token)`` and ``CheckHold(token)``.

        class Seats(IssuesTokens, FSM, name="acme.seats", version=1):
            tokens: Table[int, str]

            def is_held(self, token: int) -> bool:
                return token in self.tokens

    Take every token from ``context.new_revision()``. Revisions are unique in a namespace, so no token of yours can be
    mistaken for another plugin's. If you used a counter of your own, one of your valid tokens could equal another
    plugin's expired token. A write with that expired token would then be accepted.

    If the cluster suspends your plugin because of a bug, writes that are fenced with your tokens fail.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if issubclass(cls, FSM) and cls.is_held is IssuesTokens.is_held:
            raise TypeError(
                f"{cls.__name__} inherits from IssuesTokens, so it must define is_held(self, token) -> bool"
            )

    def is_held(self, token: int) -> bool:
        """Return whether this state machine issued ``token`` and the hold is still in force.

        The leader calls this method for each fenced command, even if another plugin issued the token. The method
        must be fast, and may only read. If it raises, the error is logged and the answer counts as
        False.
        """
        raise NotImplementedError


def portion[T](held: Iterable[T], context: Context) -> tuple[list[T], bool]:
    """Return the next batch of items to release after a session has ended, and whether more items remain.

    A ``@session_ended`` handler releases the batch and returns the flag. If the flag is True, the handler is called
    again after other commands have run, so that a session with 10,000 locks does not block other clients.
    """
    if context.level < ENDS_IN_PORTIONS:
        return list(held), False
    found = list(islice(held, PORTION + 1))
    return found[:PORTION], len(found) > PORTION
