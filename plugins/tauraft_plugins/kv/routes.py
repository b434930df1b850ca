"""The key-value store's routes in the JSON API."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final, Literal

from tauraft import events
from tauraft.errors import CompareFailed, InvalidArgument, Refused
from tauraft.fsm.checks import check_count, check_name
from tauraft.handle import State
from tauraft.http import Call, Event, Int32, route
from tauraft_primitives.fencing.messages import CheckHold
from tauraft_primitives.kv.handle import AsyncKV, after_prefix, events_of
from tauraft_primitives.kv.messages import KEYS, MAX_NUMBER, Compare, Delete, Entry, Get, Items, Keys, Put, PutIf

MAX_LISTED: Final = 1_000


@dataclass(frozen=True, slots=True)
class Written:
    revision: int


@dataclass(frozen=True, slots=True)
class Deleted:
    deleted: Int32


@dataclass(frozen=True, slots=True)
class Entries:
    entries: tuple[Entry, ...]
    revision: int
    cursor: str | None


@dataclass(frozen=True, slots=True)
class KeyChange:
    type: Literal["put", "delete", "expire"]
    key: str
    entry: Entry | None


@dataclass(frozen=True, slots=True)
class KeyChanges:
    revision: int
    changes: tuple[KeyChange, ...]
    missed: bool = False


@route("PUT", "/kv/{key:path}")
async def put_key(
    call: Call,
    key: str,
    value: bytes,
    ttl: float | None = None,
    if_revision: int | None = None,
    if_token: int | None = None,
    ephemeral: bool = False,
) -> Written:
    """Store a value.

    `ttl` deletes the key after that many seconds, and `ephemeral` deletes it when the request's session ends.
    With `if_revision`, the write fails with `compare-failed` unless the key has that revision; 0 means that it must not
    exist. With `if_token`, it fails with `not-holder` unless that fencing token is still valid.
    """
    if if_revision is None and if_token is None and not ephemeral:
        return Written(await call.submit(Put(key, value, ttl)))
    put = PutIf(key, value, ttl, _revision(if_revision, "if_revision"), attach=0 if ephemeral else None)
    if if_token is None:
        return Written((await call.submit(put)).revision)
    _, result = await call.transaction(CheckHold(if_token), put)
    return Written(result.revision)


@route("GET", "/kv/{key:path}")
async def get_key(call: Call, key: str, stale: bool = False) -> Entry:
    """Read a key.

    With `stale`, this member answers from its own state, which may be behind.
    """
    entry = await AsyncKV(call).get(key, consistency="stale" if stale else "linearizable")
    if entry is None:
        raise Refused("not-found", f"the key {key!r} does not exist")
    return entry


@route("DELETE", "/kv/{key:path}")
async def delete_key(call: Call, key: str, if_revision: int | None = None) -> Deleted:
    """Delete a key, and return how many keys were deleted, which is 0 or 1.

    With `if_revision`, this fails with `compare-failed` unless the key has that revision.
    """
    if if_revision is None:
        return Deleted(await AsyncKV(call).delete(key))
    result = await AsyncKV(call).transaction([Compare(key, "revision", "==", if_revision)], [Delete(key)], [Get(key)])
    if not result.succeeded:
        why = f"the key {key!r} does not have the revision {if_revision}; nothing changed"
        raise CompareFailed(why, entry=result.results[0])
    return Deleted(result.results[0])


@route("GET", "/kv")
async def list_keys(call: Call, prefix: str = "", limit: Int32 = 100, cursor: str | None = None) -> Entries:
    """List the entries whose keys start with `prefix`, sorted by key.

    A page has up to `limit` entries (100 by default, at most 1,000). To get the next page, pass this page's `cursor`,
    which is null on the last page. All pages are read at the same `revision`.
    """
    page = await call.query(Items(prefix, check_count(limit, "limit", MAX_LISTED), cursor))
    return Entries(page.items, page.revision, page.cursor)


@route("GET", "/watch/kv")
async def watch_keys(
    call: Call, key: str | None = None, prefix: str | None = None, since_revision: int | None = None
) -> AsyncIterator[Event[KeyChanges]]:
    """Watch one `key`, or the keys that start with `prefix`, from now on or after `since_revision`.

    Each event has all changes of one revision. If the requested changes are no longer kept, you get one event with
    `missed` set. In that case, list the keys again, and ignore the events up to the revision of that listing.

    An event named `position` has no changes, and only reports the revision from which to resume.
    """
    if key is not None and prefix is not None:
        raise InvalidArgument("pass either key or prefix, not both", option="key")
    since = since_revision if call.last_event_id is None else call.last_event_id
    knows_start = since is not None
    if since is None:
        since = (await call.query(Keys(key or prefix or "", 1))).revision
    if key is not None:
        watch = call.watch_changes(KEYS, key=check_name(key, "key"), since_revision=since, with_progress=True)
    else:
        low, high = prefix or None, after_prefix(prefix or "")
        watch = call.watch_changes(KEYS, low=low, high=high, since_revision=since, with_progress=True)
    async with watch:
        yield Event(since) if knows_start else _position(since)
        async for found in watch:
            if isinstance(found, State):
                yield Event(found.revision, KeyChanges(found.revision, (), missed=True))
            elif found.changes:
                yield Event(found.revision, KeyChanges(found.revision, tuple(map(_change, events_of(found)))))
            else:
                yield _position(found.revision)


def _position(revision: int) -> Event[KeyChanges]:
    """Return an event that a client also reads correctly if it ignores the names of events."""
    return Event(revision, KeyChanges(revision, ()), is_position=True)


def _change(event: events.Event) -> KeyChange:
    assert not isinstance(event, events.Resync)
    if isinstance(event, events.Put):
        return KeyChange("put", event.key, event.entry)
    return KeyChange("expire" if isinstance(event, events.Expire) else "delete", event.key, None)


def _revision(revision: int | None, option: str) -> int | None:
    return None if revision is None else check_count(revision, option, MAX_NUMBER, least=0)


ROUTES: Final = (put_key, get_key, delete_key, list_keys, watch_keys)
