"""Finds out which processes own the sessions that a console page knows only by their ids."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from tauraft.console.page import Reach
from tauraft.errors import TauraftError
from tauraft.facade.delegate import MAX_LISTED, ListSessions, SessionInfo
from tauraft.types import Owner


async def session_names(reach: Reach, ids: Iterable[int]) -> dict[int, str]:
    """Return a description of each of these sessions that is still open.

    The result is empty if this process may not list sessions, or if the node is too old to list them.
    """
    wanted = set(ids)
    names: dict[int, str] = {}
    with suppress(TauraftError):
        while wanted:
            first = min(wanted)
            page = await reach("query", ListSessions(first - 1, min(MAX_LISTED, max(wanted) - first + 1)))
            names |= {one.id: _name_of(one) for one in page.sessions if one.id in wanted}
            wanted = {one for one in wanted if page.after is not None and one > page.after}
    return names


def _name_of(session: SessionInfo) -> str:
    if not session.host:  # an HTTP caller
        return f"{session.label or session.peer_id} (session {session.id})"
    owner = Owner(session.id, session.peer_id, session.host, session.pid, session.label)
    return f"{owner} (session {session.id})" if session.label else str(owner)
