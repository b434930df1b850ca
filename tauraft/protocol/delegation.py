"""The messages with which a gateway, such as the HTTP server, acts on behalf of its callers.

The gateway sends these messages in its own session, which must have been opened with a member's key. Each message
includes the caller's peer id and rank (privilege level), and all permission checks use the caller's identity instead of
the gateway's. A caller's own session is *detached*, which means that it is not tied to a connection
(docs/internals/detached-sessions.md).
"""

from __future__ import annotations

from dataclasses import field
from typing import ClassVar, Final

from tauraft.fsm import Command, Query
from tauraft.keys import Rank
from tauraft.records import dataclass
from tauraft.util.names import SYSTEM

# The codes of two refusals that the gateway turns into ``SessionLost`` and ``WaitTimeout``. Those errors would be
# ambiguous as answers, because the gateway's own session raises them too.
SESSION_GONE: Final = "detached-session-gone"
WAIT_TIMED_OUT: Final = "detached-wait-timed-out"

# When a request to open a session is retried, the secrets of all attempts begin with this many identical bytes.
SECRET_PREFIX_BYTES: Final = 16

_SEPARATOR: Final = "\0"
# A message's ``token_id`` names the caller's API token, if it has one. The message is refused if that token is revoked.
_REVOKES_TOKENS: Final = {"tauraft_level": 4}


@dataclass(frozen=True, slots=True)
class RunFor(Command[bytes], fsm=SYSTEM, level=3, touches=(), only_reads=True):
    """Runs a command that a gateway, such as the HTTP server, has received from one of its callers.

    ``commands`` holds exactly one encoded command, whose encoded answer is returned unchanged. ``session`` and
    ``secret`` identify the caller's own session, if any. ``wait_ns`` is how long the command may wait.
    """

    encoded_parts: ClassVar[tuple[str, ...]] = ("commands",)
    peer_id: str
    rank: Rank
    commands: tuple[bytes, ...]
    session: int
    secret: bytes
    request_id: str
    wait_ns: int
    token_id: str = field(default="", metadata=_REVOKES_TOKENS)


@dataclass(frozen=True, slots=True)
class OpenFor(Command[int], fsm=SYSTEM, level=3, touches=()):
    """Opens a session for a gateway's caller, and returns its id. Repeating the command renews the session.

    ``secret_hash`` is normally the hash of the session's secret.

    If the caller passed a ``retry_key``, the gateway makes a new secret for each retry, and all of these secrets begin
    with the same ``SECRET_PREFIX_BYTES`` bytes. ``secret_hash`` is then the hash of that prefix. Once the caller uses
    one of the secrets, the others become invalid, and further retries are refused.
    """

    peer_id: str
    rank: Rank
    secret_hash: bytes
    ttl_ns: int
    label: str | None
    token_id: str = field(default="", metadata=_REVOKES_TOKENS)


@dataclass(frozen=True, slots=True)
class KeepAliveFor(Command[int], fsm=SYSTEM, level=3, touches=()):
    """Renews a detached session, and returns its ttl in nanoseconds."""

    peer_id: str
    rank: Rank
    session: int
    secret: bytes
    token_id: str = field(default="", metadata=_REVOKES_TOKENS)


@dataclass(frozen=True, slots=True)
class CloseFor(Command[None], fsm=SYSTEM, level=3, touches=()):
    """Ends a detached session."""

    peer_id: str
    rank: Rank
    session: int
    secret: bytes
    token_id: str = field(default="", metadata=_REVOKES_TOKENS)


@dataclass(frozen=True, slots=True)
class AskFor(Query[bytes], fsm=SYSTEM, level=3, touches=()):
    """Runs a query on behalf of a gateway's caller, and returns the encoded answer unchanged.

    ``queries`` holds exactly one encoded query. It is a tuple because the fields in ``encoded_parts`` must be
    sequences.
    """

    encoded_parts: ClassVar[tuple[str, ...]] = ("queries",)
    peer_id: str
    rank: Rank
    queries: tuple[bytes, ...]
    token_id: str = field(default="", metadata=_REVOKES_TOKENS)


@dataclass(frozen=True, slots=True)
class AuthorizeFor(Query[None], fsm=SYSTEM, level=3):
    """Checks that a gateway's caller may perform ``action``.

    The query changes nothing. It fails with ``Refused`` if the caller lacks permission.
    """

    peer_id: str
    rank: Rank
    action: str
    token_id: str = field(default="", metadata=_REVOKES_TOKENS)


@dataclass(frozen=True, slots=True)
class CheckToken(Query[bool], fsm=SYSTEM, level=4):
    """Fails with ``Refused`` if the caller's API token is revoked, or if the caller may no longer send commands.

    The answer is always True, because a gateway of 0.12.0 decodes it as a bool.
    """

    peer_id: str
    rank: Rank
    token_id: str


@dataclass(frozen=True, slots=True)
class Attempt(Command[None], fsm=SYSTEM, level=3):
    """A record of how to cancel a ``RunFor`` command. It is stored in the gateway's session, and is never sent.

    ``session`` is the caller's own session, and ``sequence`` is the number of the caller's command in that session.

    The other fields are set once the caller's command has acquired something, such as a lock:

    - ``granted`` is that command, encoded.
    - ``revision`` is the revision at which that command first ran.
    - ``request`` is the key under which the caller's request id is stored, or empty if there is no id.
    - ``line`` is the line in which the caller keeps its place if the grant is undone, or empty.
    """

    session: int
    sequence: int
    granted: bytes
    revision: int
    request: bytes
    line: bytes = field(default=b"", metadata={"tauraft_level": 4})


DelegatedCommand = RunFor | OpenFor | KeepAliveFor | CloseFor
DelegatedQuery = AskFor | AuthorizeFor | CheckToken
Delegated = DelegatedCommand | DelegatedQuery
MESSAGES: Final = (RunFor, OpenFor, KeepAliveFor, CloseFor, AskFor, AuthorizeFor, CheckToken, Attempt)


def actions_of(message: Delegated) -> tuple[str, ...]:
    """Return the actions that ``tauraft_authorize`` must allow before a gateway's caller may send ``message``.

    If ``message`` wraps a command or query, the actions of that wrapped message are not included.
    """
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
    """Return the suffix that a gateway appends to ``Watch.table`` to name the caller who asked for the watch.

    The watch must be authorized as that caller, but the ``Watch`` message has no field for an identity.
    """
    return f"{_SEPARATOR}{rank.word}{_SEPARATOR}{peer_id}"


def split_watcher(text: str) -> tuple[str, tuple[str, Rank] | None]:
    """Split ``Watch.table`` into the table's name and the caller's (peer id, rank).

    The second item is None if ``watcher_suffix`` has not appended a caller.
    """
    match text.split(_SEPARATOR, 2):
        case [table, word, peer_id] if word.upper() in Rank.__members__:
            return table, (peer_id, Rank[word.upper()])
    return text, None
