"""The HTTP routes that open a session, keep it alive and close it.

These routes belong to no plugin, because all plugins use the same sessions.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass
from typing import Final

from tauraft.facade.delegate import SessionGrant
from tauraft.http.calls import HttpCall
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


@route("POST", "/sessions")
async def open_session(call: HttpCall, ttl: float = 15.0, label: str | None = None) -> Session:
    """Open a session, which owns locks, leaderships and claims until it is closed or expires.

    It expires `ttl` seconds (1 to 3600, 15 by default) after its last keepalive. Pass `session` from the response in the
    header `Tauraft-Session`, at any member.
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


def _shown(grant: SessionGrant) -> Session:
    return Session(grant.credential, grant.id, grant.ttl)


ROUTES: Final = (open_session, keep_session_alive, close_session)
