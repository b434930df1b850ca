"""The HTTP routes that open a session, keep it alive and close it, and those that list and end sessions.

These routes belong to no plugin, because all plugins use the same sessions.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass
from typing import Final

from tauraft.errors import Refused
from tauraft.facade.delegate import SessionGrant, SessionInfo
from tauraft.http.api.calls import HttpCall
from tauraft.http.json_forms import Int32
from tauraft.http.routes import route

# When a session is opened, a request id with fewer characters than this is ignored. Such an id is probably a counter,
# so two programs with the same token could send the same id, and one of them would be refused. Ignoring the id does no
# harm: a retry opens a second session, and the first session holds nothing and expires.
MIN_RANDOM_ID: Final = 20


@dataclass(frozen=True, slots=True)
class Session:
    """A session in the JSON API. ``session`` is the secret for the ``Tauraft-Session`` header, and ``id`` is public."""

    session: str
    id: int
    ttl: float


@dataclass(frozen=True, slots=True)
class SessionClosed:
    was_open: bool


@dataclass(frozen=True, slots=True)
class Sessions:
    sessions: tuple[SessionInfo, ...]
    cursor: int | None


@route("POST", "/sessions")
async def open_session(call: HttpCall, ttl: float = 15.0, label: str | None = None) -> Session:
    """Open a session, which owns locks, leaderships and claims until it is closed or expires.

    It expires `ttl` seconds (1 to 3600, 15 by default) after its last keepalive. Pass `session` from the response in the
    header `Tauraft-Session`, at any member. Others see `label` on the session's locks and leaderships. It is the name of
    your token by default.
    """
    label = call.caller if label is None else label
    request_id, retry_key = call.request_id or "", None
    if len(request_id) >= MIN_RANDOM_ID:
        retry_key = hmac.digest(call.token.encode(), request_id.encode(), "sha256")
    return _shown(await call.delegate.open_session(ttl=ttl, label=label, retry_key=retry_key))


@route("POST", "/session/keepalive", needs_session=True)
async def keep_session_alive(call: HttpCall) -> Session:
    """Restart the session's ttl.

    Note the time at which you *sent* the last successful keepalive. Treat the session as lost once 97 % of `ttl` has
    passed since then.
    """
    assert call.session is not None
    return _shown(await call.delegate.keep_alive(call.session))


@route("DELETE", "/session", needs_session=True)
async def close_session(call: HttpCall) -> SessionClosed:
    """Close the session, and release everything that it holds or waits for."""
    assert call.session is not None
    return SessionClosed(await call.delegate.close_session(call.session))


@route("GET", "/sessions", rank="operator")
async def list_sessions(call: HttpCall, limit: Int32 = 100, cursor: int | None = None) -> Sessions:
    """List the sessions of all processes and HTTP callers, oldest first.

    A page has up to `limit` sessions (100 by default, at most 1,000). To get the next page, pass this page's `cursor`,
    which is null on the last page.
    """
    page = await call.delegate.list_sessions(cursor or 0, limit)
    return Sessions(page.sessions, page.after)


@route("DELETE", "/sessions/{id}", rank="operator")
async def end_session(call: HttpCall, id: int) -> SessionInfo:
    """End the session with this public `id`, and free everything that it holds.

    The session is revoked at once: it cannot be renewed, and acquires nothing new. Its client may rely on its locks
    until its deadline, so others get them only after `expires_in` seconds, or when that client closes the session.
    """
    found = await call.delegate.revoke_session(id, request_id=call.request_id)
    if found is None:
        raise Refused("not-found", f"there is no session {id}; it may have ended already")
    return found


def _shown(grant: SessionGrant) -> Session:
    return Session(grant.credential, grant.id, grant.ttl)


ROUTES: Final = (open_session, keep_session_alive, close_session, list_sessions, end_session)
