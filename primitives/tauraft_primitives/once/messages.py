"""The commands, queries and results of ``once``.

A *turn* is the right to run the work. ``attempt`` is a number that identifies one request for a turn, so that the turn
can be released if the caller is interrupted.
"""

from __future__ import annotations

import dataclasses
from datetime import datetime
from functools import partial
from typing import Annotated, Final, Literal

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Duration, Name, Value, check_name
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

ONCE: Final = "tauraft.once"
STORES_ERRORS: Final = 8  # the cluster level from which work can be done without a result
MAX_ERROR_BYTES: Final = 512


@dataclasses.dataclass(frozen=True, slots=True)
class OnceInfo:
    """The state of a piece of work that runs only once.

    ``runner`` is the process that runs or ran it, and ``since`` is when it started. ``result`` and ``finished`` are set
    when the work is done, but ``result`` stays None if it could not be stored.
    """

    name: str
    state: Literal["idle", "running", "done"]
    runner: Owner | None
    token: int | None
    since: datetime | None
    finished: datetime | None
    result: bytes | None
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class Begun:
    """The result of ``Begin``.

    If ``token`` is not 0, the caller must run the work. Otherwise the work is already done, and ``result`` is its
    result.
    """

    token: int
    result: bytes = b""


@dataclass(frozen=True, slots=True)
class Begin(Checked, Command[Begun], fsm=ONCE, touches="name"):
    """Wait until the run-once task ``name`` has a result, or until this caller is chosen to run the task.

    ``patience`` is the caller's timeout in seconds, or None to wait forever. With 0, the command raises ``WouldWait``
    instead of waiting.

    ``expires`` announces that the task's result will have a TTL. A cluster that does not support TTLs on every member
    can then refuse now, and not after the task has run.
    """

    name: Name
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0
    expires: bool = False


@dataclass(frozen=True, slots=True)
class Finish(Checked, Command[None], fsm=ONCE, touches="name"):
    """Store the work's result, and send it to all waiters.

    ``token`` is the token that ``Begin`` returned. Raises ``NotHolder`` if it no longer gives the right to run the
    work.

    The result is deleted after ``ttl`` seconds, or never if that is None.

    If the work is done but its result cannot be stored, ``error`` says why. ``Begin`` then raises ``Refused`` with the
    code "no-result".
    """

    name: str
    token: int
    result: Value = b""
    ttl: Duration | None = None
    error: Annotated[str, partial(check_name, most=MAX_ERROR_BYTES)] | None = dataclasses.field(
        default=None, metadata={"tauraft_level": STORES_ERRORS}
    )


@dataclass(frozen=True, slots=True)
class GiveUpTurn(Command[None], fsm=ONCE, touches="name"):
    """Abandon the work, so that the next waiter runs it.

    ``token`` is the token that ``Begin`` returned. Raises ``NotHolder`` if it no longer gives the right to run the
    work.
    """

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackTurn(Command[None], fsm=ONCE, touches="name"):
    """Release the turn granted to this session's ``Begin`` with the same ``attempt`` number, if there is one.

    Sent when the caller was interrupted.
    """

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class ForgetOnce(Command[bool], fsm=ONCE, touches="name"):
    """Delete the stored result, so that the work can run again. Returns False if there was no result."""

    name: str


@dataclass(frozen=True, slots=True)
class HasTurn(Query[bool], fsm=ONCE, touches="name"):
    name: str
    token: int


@dataclass(frozen=True, slots=True)
class AskOnce(Query[OnceInfo], fsm=ONCE, touches="name"):
    name: str
