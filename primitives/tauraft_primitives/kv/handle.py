"""The handle of keys and values: ``AsyncKV``. Each call is one command or query.

Keys are text, values bytes; text given as a value is stored as UTF-8. Arguments are checked here, before anything is sent. All pages of
``keys`` and ``items`` that belong together have the state of one revision; without ``limit`` all of them are fetched. ``watch`` turns
changed rows into events (``tauraft.events``).

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Any, Literal, TypeVar, overload

from tauraft import errors
from tauraft.fsm import Command, Query
from tauraft.fsm.checks import check_count, check_value, plain
from tauraft.handle import (
    AsyncSubmitter,
    AsyncWatch,
    Frame,
    State,
    as_bytes,
    check_name,
    check_timeout,
)
from tauraft.limits import MAX_BATCH_BYTES
from tauraft.types import Bytes, Consistency, Page, Revision
from tauraft_primitives.kv import events
from tauraft_primitives.kv.messages import (
    KEYS,
    MAX_BATCH_WRITES,
    Compare,
    CompareAndSet,
    Count,
    Delete,
    DeleteRange,
    Entry,
    Get,
    Items,
    Keys,
    Put,
    PutIf,
    PutResult,
    Row,
    TransactionResult,
    Write,
    WriteBatch,
)
from tauraft_primitives.kv.transaction import Transaction
from tauraft_primitives.leases.handle import AsyncLease

R = TypeVar("R")
LAST_CODE_POINT = 0x10FFFF
MAX_NUMBER = (1 << 63) - 1
PART = 1_000


class AsyncKV:
    """Made without I/O; may be shared by tasks and threads. ``timeout`` None: that of the cluster object."""

    def __init__(self, cluster: AsyncSubmitter) -> None:
        self._cluster = cluster

    @overload
    async def put(
        self,
        key: str,
        value: Bytes,
        *,
        ttl: float | None = None,
        attach: AsyncLease | Literal["session"] | None = None,
        if_revision: Revision | None = None,
        if_absent: bool = False,
        return_previous: Literal[False] = False,
        timeout: float | None = None,
    ) -> Revision: ...
    @overload
    async def put(
        self,
        key: str,
        value: Bytes,
        *,
        ttl: float | None = None,
        attach: AsyncLease | Literal["session"] | None = None,
        if_revision: Revision | None = None,
        if_absent: bool = False,
        return_previous: Literal[True],
        timeout: float | None = None,
    ) -> PutResult: ...

    async def put(
        self,
        key: str,
        value: Bytes,
        *,
        ttl: float | None = None,
        attach: AsyncLease | Literal["session"] | None = None,
        if_revision: Revision | None = None,
        if_absent: bool = False,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> Revision | PutResult:
        """Store ``value`` and return the revision of this write.

        ``if_revision`` (0: absent) and ``if_absent`` raise ``CompareFailed`` when what is there differs; ``ttl`` in seconds.
        ``attach``: the key is deleted when that lease, or this session, ends; raises ``NotHolder`` or ``LockLost`` if it has ended already.
        Writing the key again without ``attach`` detaches it. With ``return_previous`` the answer is a ``PutResult``, with what was there.
        """
        timeout_s = check_timeout(timeout)
        data = as_bytes(value)
        if if_revision is None and attach is None and not if_absent and not return_previous:
            return await self._cluster.submit(Put(key, data, ttl), timeout=timeout_s)
        _check_revision(if_revision, "if_revision")
        command = PutIf(key, data, ttl, if_revision, bool(if_absent), _attached_to(attach))
        try:
            result = await self._cluster.submit(command, timeout=timeout_s)
        except errors.CompareFailed as error:
            if isinstance(error.entry, dict):  # errors arrive with plain values
                error.entry = Entry(**error.entry)
            raise
        return result if return_previous else result.revision

    async def get(
        self,
        key: str,
        *,
        consistency: Consistency = "linearizable",
        at_revision: Revision | None = None,
        timeout: float | None = None,
    ) -> Entry | None:
        """The entry, or None if there is none. ``at_revision``: as it was at that revision; raises ``Compacted`` if that is no longer
        remembered. ``consistency="stale"``: as the replica in use has it, which may be old."""
        _check_revision(at_revision, "at_revision")
        return await self._cluster.query(Get(key, at_revision), consistency=consistency, timeout=check_timeout(timeout))

    async def delete(
        self,
        key: str | None = None,
        *,
        prefix: str | None = None,
        range: tuple[str, str] | None = None,
        in_parts: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Delete one ``key``, all that start with ``prefix`` ("": everything), or with ``range=(low, high)`` where low <= key < high. Returns
        how many went.

        They go in one step, for which others wait; more than 50,000 are ``TooLarge``. With ``in_parts`` they go a thousand at a time,
        however many they are, and others have their turn in between. ``timeout`` is that of one part then.
        """
        timeout_s = check_timeout(timeout)
        if [key, prefix, range].count(None) != 2:
            raise errors.InvalidArgument("give one of key, prefix and range; nothing was sent", option="key")
        if key is not None:
            return await self._cluster.submit(Delete(key), timeout=timeout_s)
        if prefix is not None:
            low, high = _check_prefix(prefix), after_prefix(prefix)
        else:
            low, high = _check_range(range)
        if not in_parts:
            return await self._cluster.submit(DeleteRange(low, high), timeout=timeout_s)
        count = 0
        while True:
            deleted = await self._cluster.submit(DeleteRange(low, high, PART), timeout=timeout_s)
            count += deleted
            if deleted < PART:
                return count

    async def keys(
        self, prefix: str = "", *, limit: int | None = None, cursor: str | None = None, timeout: float | None = None
    ) -> Page[str]:
        """Those that start with ``prefix``, sorted, all at one revision.

        ``limit``: at most so many; ``cursor``: that of the page before. Raises ``Compacted`` if that is too old: start again.
        """
        return await self._pages(Keys, prefix, limit, cursor, timeout)

    async def items(
        self, prefix: str = "", *, limit: int | None = None, cursor: str | None = None, timeout: float | None = None
    ) -> Page[Entry]:
        """As ``keys``, with their entries: ``prefix``, ``limit`` and ``cursor`` are the same."""
        return await self._pages(Items, prefix, limit, cursor, timeout)

    async def _pages(
        self,
        kind: Callable[[str, int | None, str | None], Query[Page[R]]],
        prefix: str,
        limit: int | None,
        cursor: str | None,
        timeout: float | None,
    ) -> Page[R]:
        timeout_s, prefix = check_timeout(timeout), _check_prefix(prefix)
        left, page = _check_limit(limit), Page[R]((), 0, _check_cursor(cursor))
        while True:
            part = await self._cluster.query(kind(prefix, left, page.cursor), timeout=timeout_s)
            page = Page(page.items + part.items, part.revision, part.cursor)
            left = None if left is None else left - len(part.items)
            if page.cursor is None or left == 0:
                return page

    async def count(self, prefix: str = "", *, timeout: float | None = None) -> int:
        """How many keys start with ``prefix``."""
        return await self._cluster.query(Count(_check_prefix(prefix)), timeout=check_timeout(timeout))

    async def cas(
        self, key: str, expected: Bytes | None, new: Bytes, *, timeout: float | None = None
    ) -> Revision | None:
        """Store ``new`` if the value is ``expected`` (None: absent). Returns the revision, or None when it differs."""
        was = None if expected is None else as_bytes(expected, "expected")
        return await self._cluster.submit(CompareAndSet(key, was, as_bytes(new, "new")), timeout=check_timeout(timeout))

    async def transaction(
        self,
        when: Sequence[Compare] = (),
        then: Sequence[Command[Any] | Query[Any] | Transaction] = (),
        otherwise: Sequence[Command[Any] | Query[Any] | Transaction] = (),
        *,
        timeout: float | None = None,
    ) -> TransactionResult:
        """Where all of ``when`` holds run ``then``, else ``otherwise``: all of it or nothing, in one command.

        Commands and queries of any plugin (``tauraft.commands``), also another ``Transaction``. One that is refused undoes
        and refuses all; one that may wait is ``InvalidCommand``.
        """
        timeout_s = check_timeout(timeout)
        whole = Transaction(when, then, otherwise)
        return whole.result_of(await self._cluster.submit(whole.command, timeout=timeout_s))

    def watch(
        self, key: str | None = None, *, prefix: str | None = None, since_revision: Revision | None = None
    ) -> AsyncWatch[events.Event]:
        """``async with kv.watch(prefix="a/") as watch: async for event in watch``; of one ``key``, or of all where neither is given.

        From entering it on, or after ``since_revision``. Nothing is skipped or told twice, whatever reconnects; where
        events are gone already, or the watcher is slower than the cluster remembers, one ``Resync``.
        """
        if key is not None and prefix is not None:
            raise errors.InvalidArgument("give a key or a prefix; nothing was sent", option="key")
        if key is not None:
            return self._cluster.watch(KEYS, key=check_name(key, "key"), since_revision=since_revision).map(_events_of)
        start = _check_prefix("" if prefix is None else prefix)
        return self._cluster.watch(
            KEYS, low=start or None, high=after_prefix(start), since_revision=since_revision
        ).map(_events_of)

    def batch(self, *, timeout: float | None = None) -> AsyncBatching:
        """``async with kv.batch() as b:`` one command at its end, at one revision; none when the body raises."""
        return AsyncBatching(self._cluster, check_timeout(timeout))


class Batch:
    """The writes of one batch, in order; of several to one key the last counts."""

    revision: Revision  # of the batch, after its end

    def __init__(self) -> None:
        self._writes: list[Write] = []
        self._bytes = 0
        self._is_over = False

    def put(self, key: str, value: Bytes, *, ttl: float | None = None) -> None:
        """Written when the block ends. ``ttl``: seconds after which it is gone."""
        self._add(Write(key, as_bytes(value), ttl))

    def delete(self, key: str) -> None:
        """Deleted when the block ends."""
        self._add(Write(key, None))

    def _add(self, write: Write) -> None:
        check_name(write.key, "key")
        if write.value is not None:
            check_value(write.value)
        if self._is_over:
            raise errors.InvalidArgument("this batch has ended; nothing was added", option="batch")
        size = self._bytes + len(write.value or b"")
        if len(self._writes) == MAX_BATCH_WRITES or size > MAX_BATCH_BYTES:
            raise errors.TooLarge(
                f"a batch takes {MAX_BATCH_WRITES} writes and {MAX_BATCH_BYTES} bytes; this write was not added",
                option="batch",
            )
        self._bytes = size
        self._writes.append(write)


class AsyncBatching:
    """What ``kv.batch()`` gives: entering it gives the ``Batch``."""

    def __init__(self, cluster: AsyncSubmitter, timeout: float | None) -> None:
        self._cluster = cluster
        self._timeout = timeout
        self._batch = Batch()
        self._is_entered = False

    async def __aenter__(self) -> Batch:
        if self._is_entered:
            raise errors.InvalidArgument("a batch can be entered once; nothing was sent", option="batch")
        self._is_entered = True
        return self._batch

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._batch._is_over = True
        if kind is None:
            writes = WriteBatch(tuple(self._batch._writes))
            self._batch.revision = await self._cluster.submit(writes, timeout=self._timeout)


def after_prefix(prefix: str) -> str | None:
    """The first key after all that start with ``prefix``; None: there is none."""
    while prefix:
        last = ord(prefix[-1])
        if last < LAST_CODE_POINT:
            # 0xD800 to 0xDFFF are no characters: UTF-8 cannot say them.
            return prefix[:-1] + chr(0xE000 if last == 0xD7FF else last + 1)
        prefix = prefix[:-1]
    return None


def _events_of(found: Frame[str, Row] | State[str, Row]) -> Iterator[events.Event]:
    now_ns, revision = found.now_ns, found.revision
    if isinstance(found, State):
        yield events.Resync(revision, tuple(row.entry(key, now_ns) for key, row in found.rows))
        return
    for change in found.changes:
        key = change.key
        previous = None if change.old is None else change.old.entry(key, now_ns)
        if change.new is not None:
            yield events.Put(key, revision, change.new.entry(key, now_ns), previous)
        elif previous is not None:
            # Whom nobody's command deleted was deleted by a timer or with its session.
            yield (events.Expire if found.session is None else events.Delete)(key, revision, previous)


def _attached_to(attach: object) -> int | None:
    if attach is None:
        return None
    if attach == "session":
        return 0
    if not isinstance(attach, AsyncLease):
        raise TypeError(f'attach must be a lease or "session", not {type(attach).__name__}')
    attach.check()
    return attach.id


def _check_prefix(prefix: object) -> str:
    if not isinstance(prefix, str):
        raise TypeError(f"prefix must be str, not {type(prefix).__name__}")
    found: str = plain(prefix)
    return found


def _check_range(found: object) -> tuple[str, str]:
    if not isinstance(found, tuple) or len(found) != 2 or not all(isinstance(end, str) for end in found):
        raise TypeError("range must be a tuple of two keys, (low, high); high is not in it")
    if found[0] >= found[1]:
        raise errors.InvalidArgument("range must be (low, high) with low < high; nothing was sent", option="range")
    return found


def _check_limit(limit: int | None) -> int | None:
    return None if limit is None else check_count(limit, "limit", MAX_NUMBER)


def _check_cursor(cursor: object) -> str | None:
    if cursor is not None and not isinstance(cursor, str):
        raise TypeError(f"cursor must be str, not {type(cursor).__name__}")
    return cursor


def _check_revision(revision: int | None, option: str) -> None:
    if revision is not None:
        check_count(revision, option, MAX_NUMBER, least=0)
