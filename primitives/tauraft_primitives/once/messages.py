"""The messages of ``once``. ``attempt`` is the number of one try, by which a turn is given back whose caller was interrupted."""

from __future__ import annotations

from datetime import datetime
from typing import Final, Literal

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, Value
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

ONCE: Final = "tauraft.once"


@dataclass(frozen=True, slots=True)
class OnceInfo:
    """The state of something that runs only once. ``runner``: who runs it, or ran it. ``since``: when that began;
    ``result`` and ``finished``: set when it is done.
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
    """If ``token`` is not 0, this caller is to run the work. Otherwise it is done, with ``result``."""

    token: int
    result: bytes = b""


@dataclass(frozen=True, slots=True)
class Begin(Checked, Command[Begun], fsm=ONCE):
    """Waits until the work is done, or this caller is to run it. With ``patience`` 0 it is refused (``WouldWait``) instead of waiting."""

    name: Name
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Finish(Checked, Command[None], fsm=ONCE):
    """The work is done: everyone who waits gets the result. Refuses with ``NotHolder`` if that token has not the turn."""

    name: str
    token: int
    result: Value = b""


@dataclass(frozen=True, slots=True)
class GiveUpTurn(Command[None], fsm=ONCE):
    """The work was not done: the next one that waits runs it. Refuses with ``NotHolder``."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackTurn(Command[None], fsm=ONCE):
    """Gives up the turn of that attempt of the session, if it has one. Sent when the caller was interrupted."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class ForgetOnce(Command[bool], fsm=ONCE):
    """The work may be done again. The answer is False if it was not done."""

    name: str


@dataclass(frozen=True, slots=True)
class HasTurn(Query[bool], fsm=ONCE):
    name: str
    token: int


@dataclass(frozen=True, slots=True)
class AskOnce(Query[OnceInfo], fsm=ONCE):
    name: str
