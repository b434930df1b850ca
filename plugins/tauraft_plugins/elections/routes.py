"""The elections' routes in the JSON API."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from tauraft.fsm.checks import check_name
from tauraft.http import Call, Event, Int32, route
from tauraft_primitives.elections.handle import leaders_of
from tauraft_primitives.elections.messages import (
    TERMS,
    AskElection,
    Campaign,
    ElectionInfo,
    EndDelay,
    Leader,
    Proclaim,
    Resign,
)


@dataclass(frozen=True, slots=True)
class Elected:
    token: int


@dataclass(frozen=True, slots=True)
class DelayEnded:
    was_delayed: bool


@dataclass(frozen=True, slots=True)
class LeaderChange:
    leader: Leader | None


@route("POST", "/elections/{name}/campaign", needs_session=True, waits=True)
async def campaign(call: Call, name: str, value: bytes = b"", priority: Int32 = 0) -> Elected:
    """Wait to be elected leader, publish `value`, and return the fencing token of this leadership.

    This fails with `wait-timeout` if the session is not elected within `wait` seconds. Once elected, the session leads
    until it resigns or ends.
    """
    return Elected((await call.wait_for(Campaign(name, value, priority, who=call.who))).token)


@route("POST", "/elections/{name}/proclaim", needs_session=True)
async def proclaim(call: Call, name: str, token: int, value: bytes) -> None:
    """Change the leader's published value.

    Fails with `not-holder` unless the session is the leader and `token` is its token.
    """
    await call.submit(Proclaim(check_name(name), token, value))


@route("POST", "/elections/{name}/resign", needs_session=True)
async def resign(call: Call, name: str, token: int) -> None:
    """Give up leadership. Fails with `not-holder` unless the session is the leader and `token` is its token."""
    await call.submit(Resign(check_name(name), token))


@route("POST", "/elections/{name}/end-delay", rank="operator")
async def end_election_delay(call: Call, name: str) -> DelayEnded:
    """Let an election go on before its last leader's `min_tenure` has passed. This never ends a leadership."""
    return DelayEnded(await call.submit(EndDelay(name)))


@route("GET", "/elections/{name}")
async def get_election(call: Call, name: str) -> ElectionInfo:
    """Show the leader, and the candidates in the order in which they will be elected.

    The detail `delayed_until` is set while nobody can be elected, because the last leader's `min_tenure` has not passed.
    """
    return await call.query(AskElection(check_name(name), with_delays=True))


@route("GET", "/watch/elections/{name}")
async def watch_election(call: Call, name: str) -> AsyncIterator[Event[LeaderChange]]:
    """Watch who leads. The first event has the current leader, unless you are resuming a stream."""
    since = call.last_event_id
    async with call.watch(TERMS, key=check_name(name), since_revision=since, with_state=since is None) as watch:
        if since is not None:
            yield Event(since)
        async for found in watch:
            *_, leader = leaders_of(found)
            yield Event(found.revision, LeaderChange(leader))


ROUTES: Final = (campaign, proclaim, resign, end_election_delay, get_election, watch_election)
