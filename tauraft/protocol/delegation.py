"""The messages with which a gateway, such as the HTTP server, acts for a caller (docs/internals/detached-sessions.md).

The gateway sends them in its own session, which must have a member's key. Each names the caller's peer id and rank,
which replace the gateway's in every check. The commands need cluster level 3.
"""

from __future__ import annotations

from typing import ClassVar, Final

from tauraft.fsm import Command, Query
from tauraft.keys import Rank
from tauraft.names import SYSTEM
from tauraft.records import dataclass

# The codes of two refusals that the gateway turns into ``SessionLost`` and ``WaitTimeout``. Those errors would be
# ambiguous as answers, because the gateway's own session raises them too.
SESSION_GONE: Final = "detached-session-gone"
WAIT_TIMED_OUT: Final = "detached-wait-timed-out"

# The tries of one request to open a session share this many bytes of their secrets, and differ in the rest.
SECRET_PREFIX_BYTES: Final = 16

_SEPARATOR: Final = "\0"


@dataclass(frozen=True, slots=True)
class RunFor(Command[bytes], fsm=SYSTEM):
    """Runs the single command in ``commands``. The answer is that command's own, and is not encoded again.

    ``session`` and ``secret`` name a detached session, if any. ``wait_ns`` is how long the command may wait.
    """

    encoded_parts: ClassVar[tuple[str, ...]] = ("commands",)
    peer_id: str
    rank: Rank
    commands: tuple[bytes, ...]
    session: int
    secret: bytes
    request_id: str
    wait_ns: int


@dataclass(frozen=True, slots=True)
class OpenFor(Command[int], fsm=SYSTEM):
    """Opens a detached session and returns its id. If the same hash has already opened one, renews that session.

    ``secret_hash`` is the hash of the secret, or of its first ``SECRET_PREFIX_BYTES``. In the second case, the session
    belongs to the first secret with that prefix that is used, and can then not be opened again.
    """

    peer_id: str
    rank: Rank
    secret_hash: bytes
    ttl_ns: int
    label: str | None


@dataclass(frozen=True, slots=True)
class KeepAliveFor(Command[int], fsm=SYSTEM):
    """Renews a detached session, and returns its ttl in nanoseconds."""

    peer_id: str
    rank: Rank
    session: int
    secret: bytes


@dataclass(frozen=True, slots=True)
class CloseFor(Command[None], fsm=SYSTEM):
    """Ends a detached session."""

    peer_id: str
    rank: Rank
    session: int
    secret: bytes


@dataclass(frozen=True, slots=True)
class AskFor(Query[bytes], fsm=SYSTEM):
    """Runs the single query in ``queries``. The answer is that query's own, and is not encoded again."""

    encoded_parts: ClassVar[tuple[str, ...]] = ("queries",)
    peer_id: str
    rank: Rank
    queries: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class AuthorizeFor(Query[None], fsm=SYSTEM):
    """Does nothing, but is refused unless the caller may perform ``action``."""

    peer_id: str
    rank: Rank
    action: str


@dataclass(frozen=True, slots=True)
class Attempt(Command[None], fsm=SYSTEM):
    """The record that a gateway's session keeps for a ``RunFor`` command that can be cancelled. It is never sent.

    ``session`` and ``sequence`` identify the command in the caller's detached session. Once the command has acquired
    something, ``granted`` is its payload, ``revision`` is its ticket's revision, and ``request`` is its stored request
    id.
    """

    session: int
    sequence: int
    granted: bytes
    revision: int
    request: bytes


DelegatedCommand = RunFor | OpenFor | KeepAliveFor | CloseFor
DelegatedQuery = AskFor | AuthorizeFor
Delegated = DelegatedCommand | DelegatedQuery
MESSAGES: Final = (RunFor, OpenFor, KeepAliveFor, CloseFor, AskFor, AuthorizeFor, Attempt)


def actions_of(message: Delegated) -> tuple[str, ...]:
    """Return the actions that ``tauraft_authorize`` must allow, apart from those of the wrapped command or query."""
    match message:
        case OpenFor():
            return "commands", "call:open_session"
        case KeepAliveFor():
            return "commands", "call:keep_alive"
        case CloseFor():
            return "commands", "call:close_session"
        case AuthorizeFor():
            return "commands", message.action
    return ("commands",)


def watcher_suffix(peer_id: str, rank: Rank) -> str:
    """Return the text that names a watch's caller when it is appended to ``Watch.table``."""
    return f"{_SEPARATOR}{rank.word}{_SEPARATOR}{peer_id}"


def split_watcher(text: str) -> tuple[str, tuple[str, Rank] | None]:
    """Split ``Watch.table`` into the table's name and the caller's peer id and rank, if it names a caller."""
    match text.split(_SEPARATOR, 2):
        case [table, word, peer_id] if word.upper() in Rank.__members__:
            return table, (peer_id, Rank[word.upper()])
    return text, None
