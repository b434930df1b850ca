"""`tauraft session list` and `end`: show which processes and HTTP callers have a session, and take one away."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from tauraft.cli import Listing, Target, paginated, pass_target, to_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tauraft import Client
    from tauraft.protocol.operators import SessionInfo

_ID = click.IntRange(1, (1 << 63) - 1)


@click.group()
def session() -> None:
    """List the sessions, or end one."""


@session.command("list")
@paginated
def list_(client: Client) -> Listing[SessionInfo]:
    """List the sessions of all processes and HTTP callers, oldest first. This command has a session too."""
    from tauraft.protocol.operators import ListSessions

    def fetch(cursor: str, most: int) -> tuple[Sequence[SessionInfo], str | None]:
        page = client.query(ListSessions(_parsed_cursor(cursor), most))
        return page.sessions, None if page.after is None else str(page.after)

    return Listing("sessions", fetch, to_json, _in_words, "there is no session")


@session.command()
@click.argument("session_id", metavar="ID", type=_ID)
@pass_target
def end(target: Target, session_id: int) -> int:
    """End the session ID, and free everything that it holds. Exits with 1 if there is no such session.

    The session is revoked at once: it cannot be renewed, and acquires nothing new. Its client may rely on its locks
    until the session's TTL runs out, so others get them only then. The command does not wait for that. A client that is
    still running opens a new session.
    """
    from tauraft.protocol.operators import RevokeSession

    with target.client() as client:
        found = client.submit(RevokeSession(session_id))
    text = f"there is no session {session_id}" if found is None else _in_words(found)
    target.show({"session": to_json(found)}, text)
    return 1 if found is None else 0


def _parsed_cursor(cursor: str) -> int:
    try:
        return int(_ID(cursor)) if cursor else 0
    except click.BadParameter:
        why = f"expected the cursor that the previous list printed, got {cursor!r}"
        raise click.BadParameter(why, param_hint="--cursor") from None


def _in_words(info: SessionInfo) -> str:
    label = f" {info.label!r}" if info.label else ""
    client = f"{info.host} pid {info.pid}" if info.host else info.peer_id or "an HTTP caller"
    state = f"is revoked, and ends in {info.expires_in:.1f} s" if info.is_revoked else f"has a TTL of {info.ttl:g} s"
    return f"session {info.id}{label} of {client} ({info.rank}) {state}"
