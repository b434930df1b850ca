"""The messages for signing in to the web console (docs/internals/console.md).

A *code* is a short-lived, single-use sign-in secret. It is exchanged for a *visit*, the secret that a browser keeps in
its cookie. Both are random, and the cluster stores only their hashes.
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
    """Return the hash under which the cluster stores a secret: its SHA-256, as 64 hexadecimal digits."""
    return hashlib.sha256(secret.encode()).hexdigest()


def _check_hash(value: str, option: str) -> None:
    if type(value) is not str or not _HASH.fullmatch(value):
        raise InvalidArgument(f"{option} must be a hash of 64 hexadecimal digits; nothing was sent", option=option)


Hash: TypeAlias = Annotated[str, _check_hash]


@dataclass(frozen=True, slots=True)
class Visitor:
    """A console user who has signed in (``has_entered``) or has an unused sign-in code.

    ``is_operator`` says whether the user may make changes. ``since_ns`` is a wall-clock time.
    """

    who: Owner
    is_operator: bool
    since_ns: int
    revision: int
    has_entered: bool = False


@dataclass(frozen=True, slots=True)
class Serving:
    """The location of a running console. It listens on ``address`` (HOST:PORT) on the machine named ``host``."""

    host: str
    address: str


@dataclass(frozen=True, slots=True)
class Serve(Checked, Command[None], fsm=CONSOLE, by_operator=True):
    """Announce that this process serves the console for as long as its session lasts.

    This needs operator rights, because operators send their sign-in codes to the announced address.
    """

    host: Name
    address: Name


@dataclass(frozen=True, slots=True)
class Admit(Checked, Command[None], fsm=CONSOLE):
    """Register the hash of a sign-in code that grants read-only access to the console."""

    code: Hash
    who: Owner = NOBODY


@dataclass(frozen=True, slots=True)
class AdmitOperator(Checked, Command[None], fsm=CONSOLE, by_operator=True):
    """Register the hash of a sign-in code that grants read and write access to the console."""

    code: Hash
    who: Owner = NOBODY


@dataclass(frozen=True, slots=True)
class Enter(Checked, Command[bool], fsm=CONSOLE):
    """Exchange a sign-in code for a browser session (a visit). Returns False if the code is unknown, used or expired.

    ``code`` is the secret itself. The replicated state stores only its hash, which every client can read, so sending
    the hash would not prove that the caller knows the code.
    """

    code: Name
    visit: Hash


@dataclass(frozen=True, slots=True)
class Leave(Checked, Command[None], fsm=CONSOLE):
    """Sign out of the console. ``visit`` is the secret from the browser's cookie. Idempotent."""

    visit: Name


@dataclass(frozen=True, slots=True)
class Expire(Command[None], fsm=CONSOLE, by_timer=True):
    """Delete the expired sign-in code or browser session that has this hash. Sent by a timer."""

    hash: str


@dataclass(frozen=True, slots=True)
class WhoVisits(Query[Visitor | None], fsm=CONSOLE):
    """Return the user who is signed in with this cookie hash, or None if it is unknown or has expired."""

    visit: str


@dataclass(frozen=True, slots=True)
class IsAdmitted(Query[bool], fsm=CONSOLE):
    """Return whether the sign-in code with this hash is still valid.

    Users who have not signed in can trigger this check. It is a query so that they cannot make the log grow.
    """

    code: str


@dataclass(frozen=True, slots=True)
class WhereServed(Query[tuple[Serving, ...]], fsm=CONSOLE):
    """Return the addresses at which the console is served."""
