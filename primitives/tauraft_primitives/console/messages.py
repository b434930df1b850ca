"""The messages by which people sign in to the console (docs/internals/console.md).

A *code* opens the console once, soon after it was made. It is exchanged for a *visit*, which a browser keeps as its cookie. Both are random and
secret; the cluster has only their hashes.
"""

from __future__ import annotations

import hashlib
import re
from typing import Annotated, Final, TypeAlias

from tauraft.errors import InvalidArgument
from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

CONSOLE: Final = "tauraft.console"
_HASH: Final = re.compile("[0-9a-f]{64}")


def hash_of(secret: str) -> str:
    """As the cluster knows it: 64 hexadecimal digits."""
    return hashlib.sha256(secret.encode()).hexdigest()


def _check_hash(value: str, option: str) -> None:
    if type(value) is not str or not _HASH.fullmatch(value):
        raise InvalidArgument(f"{option} must be a hash of 64 hexadecimal digits; nothing was sent", option=option)


Hash: TypeAlias = Annotated[str, _check_hash]


@dataclass(frozen=True, slots=True)
class Visitor:
    """Who has signed in, or may (``has_entered``). ``is_operator``: may change things. ``since_ns``: of the wall clock."""

    who: Owner
    is_operator: bool
    since_ns: int
    revision: int
    has_entered: bool = False


@dataclass(frozen=True, slots=True)
class Serving:
    """The console is at ``address`` (HOST:PORT) of ``host``, as that host knows it."""

    host: str
    address: str


@dataclass(frozen=True, slots=True)
class Serve(Checked, Command[None], fsm=CONSOLE, by_operator=True):
    """This process serves the console, as long as its session lasts. Operators take their codes there, so it is not for any client to say."""

    host: Name
    address: Name


@dataclass(frozen=True, slots=True)
class Admit(Checked, Command[None], fsm=CONSOLE):
    """A visitor with the code may look at everything."""

    code: Hash
    who: Owner = NOBODY


@dataclass(frozen=True, slots=True)
class AdmitOperator(Checked, Command[None], fsm=CONSOLE, by_operator=True):
    """A visitor with the code may change things, too."""

    code: Hash
    who: Owner = NOBODY


@dataclass(frozen=True, slots=True)
class Enter(Checked, Command[bool], fsm=CONSOLE):
    """Exchange a code for a visit. False: nobody was admitted with it, or it was used already, or too late.

    ``code``: the secret itself, since every client can read its hash.
    """

    code: Name
    visit: Hash


@dataclass(frozen=True, slots=True)
class Leave(Checked, Command[None], fsm=CONSOLE):
    """End a visit, whose secret this is. Idempotent."""

    visit: Name


@dataclass(frozen=True, slots=True)
class Expire(Command[None], fsm=CONSOLE, by_timer=True):
    """The time of that code or visit is over."""

    hash: str


@dataclass(frozen=True, slots=True)
class WhoVisits(Query[Visitor | None], fsm=CONSOLE):
    """None: nobody, or not any more."""

    visit: str


@dataclass(frozen=True, slots=True)
class IsAdmitted(Query[bool], fsm=CONSOLE):
    """Whether ``Enter`` would let somebody in. Anybody may ask, so it must not cost an entry of the log."""

    code: str


@dataclass(frozen=True, slots=True)
class WhereServed(Query[tuple[Serving, ...]], fsm=CONSOLE):
    """Where the console is."""
