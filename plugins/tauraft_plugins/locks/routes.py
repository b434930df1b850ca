"""The locks' routes in the JSON API."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tauraft.errors import WaitTimeout
from tauraft.fsm.checks import check_count, check_name
from tauraft.http import Call, Int32, route
from tauraft.types import Owner
from tauraft_primitives.locks.messages import Acquire, Break, Holds, Info, ListLocks, LockInfo, Release

MAX_LISTED: Final = 250  # this many locks fit into one answer, even with the longest reasons


@dataclass(frozen=True, slots=True)
class Acquired:
    token: int


@dataclass(frozen=True, slots=True)
class Lock:
    name: str
    holder: Owner | None
    token: int | None
    reason: str | None
    since: datetime | None
    waiters: tuple[Owner, ...]
    delayed_until: datetime | None = None
    lost_by: Owner | None = None


@dataclass(frozen=True, slots=True)
class Locks:
    locks: tuple[Lock, ...]
    cursor: str | None


@dataclass(frozen=True, slots=True)
class Validity:
    valid: bool


@dataclass(frozen=True, slots=True)
class Broken:
    token: int | None


@route("POST", "/locks/{name}/acquire", needs_session=True, waits=True)
async def acquire_lock(
    call: Call, name: str, reason: str | None = None, priority: Int32 = 0, lock_delay: float = 0.0
) -> Acquired:
    """Acquire a lock, and return its fencing token. The lock is held until you release it or the session ends.

    This fails with `wait-timeout` if the lock is not free within `wait` seconds. Waiters with a higher `priority` go
    first. If the session expires, nobody gets the lock for another `lock_delay` seconds.
    """
    # Make each HTTP request a separate party. Otherwise two tasks that share a session would appear to be deadlocked.
    command = Acquire(name, None, lock_delay, priority, reason, call.who, party=call.number)
    try:
        return Acquired((await call.wait_for(command)).token)
    except WaitTimeout:
        raise WaitTimeout(
            f"the lock {name!r} is held, by this session or by another, or is in its lock_delay, and was not "
            "acquired; to wait longer for it, set ?wait=SECONDS (the default is 0), or ask again. Behind a proxy, "
            "a long wait ends early"
        ) from None


@route("POST", "/locks/{name}/release", needs_session=True)
async def release_lock(call: Call, name: str, token: int) -> None:
    """Release a lock. This fails with `not-holder` unless the session holds it with `token`."""
    await call.submit(Release(check_name(name), token))


@route("GET", "/locks/{name}")
async def get_lock(call: Call, name: str) -> Lock:
    """Show who holds a lock, and who waits for it.

    During a `lock_delay`, the lock has no holder but cannot be acquired, and `reason` says so. The fields
    `delayed_until` and `lost_by` then say when the delay ends, and who lost the lock.
    """
    return _shown(await call.query(Info(check_name(name), with_delays=True)))


@route("GET", "/locks")
async def list_locks(call: Call, prefix: str = "", limit: Int32 = 100, cursor: str | None = None) -> Locks:
    """List the locks that are held or in their `lock_delay` and whose names start with `prefix`, sorted by name.

    A page has up to `limit` locks (100 by default, at most 250). To get the next page, pass this page's `cursor`, which
    is null on the last page.
    """
    found = await call.query(ListLocks(cursor or "", check_count(limit, "limit", MAX_LISTED) + 1, True, prefix))
    return Locks(tuple(map(_shown, found[:limit])), found[limit - 1].name if len(found) > limit else None)


@route("GET", "/locks/{name}/tokens/{token}")
async def check_lock_token(call: Call, name: str, token: int) -> Validity:
    """Check whether `token` still holds the lock.

    A holder should check this with each keepalive, because an operator can revoke (break) the lock. If the token is no
    longer valid, stop working and release the lock. Nobody else can acquire a revoked lock until you release it, or it
    expires.
    """
    return Validity(await call.query(Holds(check_name(name), token)))


@route("POST", "/locks/{name}/break", rank="operator")
async def break_lock(call: Call, name: str, reason: str, token: int | None = None) -> Broken:
    """Invalidate the holder's token, and return that token.

    The lock is free once the holder releases it or the holder's session ends.

    With `token`, this fails with `not-holder` if the lock has changed hands.

    If the lock is in its `lock_delay`, this ends the delay, unless you pass the `token` of a hold. Pass the `token` 0 to
    end only a delay, and never break a holder. First make sure that the last holder has stopped.
    """
    return Broken(await call.submit(Break(name, reason, call.who, token)))


def _shown(info: LockInfo) -> Lock:
    until = info.delayed_until
    reason = info.reason if until is None else f"in its lock_delay until {until:%Y-%m-%d %H:%M:%S} UTC"
    return Lock(info.name, info.holder, info.token, reason, info.since, info.waiters, until, info.lost_by)


ROUTES: Final = (acquire_lock, release_lock, get_lock, list_locks, check_lock_token, break_lock)
