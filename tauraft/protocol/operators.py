"""The messages with which an operator lists the cluster's sessions, and ends one of them (SAFETY 71).

An operator sends them in a session, directly or through a gateway. ``server.state_machine.sessions.session_runner``
applies them.
"""

from __future__ import annotations

from typing import Final

from tauraft.fsm import Command, Query
from tauraft.records import dataclass
from tauraft.util.names import SYSTEM

MAX_LISTED: Final = 1_000


@dataclass(frozen=True, slots=True)
class SessionInfo:
    """What an operator sees of a session. It contains no secret.

    For the session of an HTTP caller, ``host`` is empty, ``pid`` is 0, and ``peer_id`` is ``http:`` followed by the name
    of the caller's token. ``expires_in`` is the number of seconds after which the session ends unless it is renewed. A
    session that ``is_revoked`` cannot be renewed.
    """

    id: int
    label: str | None
    peer_id: str
    host: str
    pid: int
    rank: str
    ttl: float
    expires_in: float
    is_revoked: bool


@dataclass(frozen=True, slots=True)
class SessionsPage:
    """One page of sessions. Pass ``after`` to ``ListSessions`` to get the next page. It is None on the last page."""

    sessions: tuple[SessionInfo, ...]
    after: int | None


@dataclass(frozen=True, slots=True)
class ListSessions(Query[SessionsPage], fsm=SYSTEM, level=4, by_operator=True):
    """Returns up to ``limit`` sessions whose ids are greater than ``after``, oldest first."""

    after: int
    limit: int


@dataclass(frozen=True, slots=True)
class RevokeSession(Command[SessionInfo | None], fsm=SYSTEM, level=4, by_operator=True):
    """Revokes a session, which then ends at its current deadline. The answer is None if the session does not exist.

    The command is idempotent. It cannot be part of a transaction.
    """

    session: int
