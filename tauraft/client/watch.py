"""The client's side of watches, and the values that they yield (docs/internals/watches.md).

A watch follows the rows of one table within a range of keys. It yields a ``Frame`` for each command that changes some
of those rows. It yields a ``State`` with all current rows at the start, if requested, and whenever frames were missed.
A ``State`` replaces everything that the user has seen before, and is followed by the frames after its revision.

``Subscription`` is one watch in the engine's loop. It registers with the session's current replica and reassembles
frames that arrive in parts. It remembers the revision up to which everything has arrived (the *cursor*), and resumes
from there after a reconnect.

Frames reach the caller's loop or thread through a queue, ``Subscription.feed``. That queue is bounded, because the
replica may send more frames only as the caller takes them.

The class ``Subscriptions`` holds all watches of a session. It notifies them when contact with the leader is lost
(``leader_contact.py``).

``handle.AsyncWatch`` is how a caller iterates, and ``service.watch_service`` is the replica's side.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Final, Generic, TypeAlias, TypeVar

from tauraft import errors, records
from tauraft.client.leader_contact import LeaderContact
from tauraft.client.row_readers import RowReader, choose_reader, readers_of, unreadable_rows
from tauraft.engine.bridge import Feed
from tauraft.fsm import TableName
from tauraft.fsm.checks import check_revision
from tauraft.fsm.codecs.codec import CodecError, compile_codec
from tauraft.limits import MAX_KEY_BYTES
from tauraft.protocol import (
    Credit,
    Events,
    Link,
    Response,
    TableLayouts,
    Unwatch,
    Watch,
    Watching,
    WatchStart,
    decode_layouts,
    decode_records,
)

K = TypeVar("K")
V = TypeVar("V")

WINDOW_BYTES: Final = 256 << 10  # How much the replica may send beyond what the caller has taken.
REPORT_BYTES: Final = 64 << 10  # The client reports its progress after receiving this many bytes.

Opened: TypeAlias = Callable[[BaseException | None], object]


@dataclass(frozen=True, slots=True)
class RowChange(Generic[K, V]):
    """A row before and after a change. ``old`` is None for a new row, and ``new`` is None for a deleted one."""

    key: K
    old: V | None
    new: V | None


@dataclass(frozen=True, slots=True)
class Frame(Generic[K, V]):
    """The changes that one command or transaction made to the watched rows. Frames arrive in order of revision.

    ``session`` is the session that sent the command, or None if a timer or the end of a session caused the changes.
    ``now_ns`` is the time on the cluster clock. For the table of the key-value store, it is on the data clock.
    """

    revision: int
    session: int | None
    now_ns: int
    changes: tuple[RowChange[K, V], ...]


@dataclass(frozen=True, slots=True)
class State(Generic[K, V]):
    """All watched rows at ``revision``.

    A watch yields a ``State`` when it starts, if that was requested, and whenever it has missed changes.
    """

    revision: int
    now_ns: int
    rows: tuple[tuple[K, V], ...]


@records.dataclass(frozen=True, slots=True)
class WatchRequest:
    """Describes what to watch.

    ``low`` and ``high`` are encoded keys. An empty key leaves that side of the range open. If the two are equal and not
    empty, only that key is watched. If ``since`` is None, the watch starts at the current revision.

    With ``requires_leader``, a wait for the next event is interrupted when the watch loses contact with the leader.
    """

    table: TableName[Any, Any]
    low: bytes
    high: bytes
    since: int | None
    with_state: bool
    readers: tuple[RowReader, ...]
    requires_leader: bool = False
    watcher: str = ""  # Names the caller for which a gateway watches (``protocol.delegation.watcher_suffix``).
    keeps_state_rows: bool = True  # If False, the rows of a ``State`` are dropped as they arrive.
    with_progress: bool = False  # If True, each bookmark from the replica is yielded as a ``Frame`` without changes.

    @property
    def start(self) -> WatchStart:
        return WatchStart.STATE if self.with_state else WatchStart.NOW if self.since is None else WatchStart.REVISION


def watch_request[K, V](
    table: TableName[K, V],
    *,
    key: K | None,
    low: K | None,
    high: K | None,
    since_revision: int | None,
    with_state: bool,
) -> WatchRequest:
    """Validate and encode the arguments of a watch. Raises ``TypeError`` or ``InvalidArgument``."""
    if key is not None and (low is not None or high is not None):
        raise errors.InvalidArgument("key= cannot be combined with low= or high=; nothing was sent", option="key")
    if since_revision is not None:
        since_revision = check_revision(since_revision, "since_revision")
        if with_state:
            raise errors.InvalidArgument(
                "pass either since_revision or with_state=True, not both; nothing was sent",
                option="since_revision",
            )
    if not isinstance(table, TableName):
        raise TypeError(f"table must be a TableName, got {type(table).__name__}; to watch keys, use cluster.kv.watch")
    codec = compile_codec(table.key, table.fsm)
    first = key if key is not None else low
    last = key if key is not None else high
    begin, end = (b"" if bound is None else codec.encode(bound) for bound in (first, last))
    if max(len(begin), len(end)) > MAX_KEY_BYTES:
        raise errors.TooLarge(f"a key must not exceed {MAX_KEY_BYTES} bytes; nothing was sent", option="key")
    return WatchRequest(
        table,
        begin,
        end,
        since_revision,
        with_state,
        readers_of(table),
    )


# An undecoded item of a feed: (is_state, revision, session, now_ns, rows, reader, layouts). The reader is a text if
# no reader fits the replica's layouts.
Arrived: TypeAlias = tuple[bool, int, int | None, int, list[Any], RowReader | str, TableLayouts | None]


def decode_arrived(table: TableName[Any, Any], arrived: Arrived) -> Frame[Any, Any] | State[Any, Any]:
    """Decode the raw rows that a watch has received into a ``Frame`` or ``State``. This runs in the caller's thread.

    Raises ``InvalidCommand`` if the keys or rows do not have the types that ``table`` declares.
    """
    is_state, revision, session, now_ns, rows, reader, layouts = arrived
    if isinstance(reader, str):
        if not rows:
            return State(revision, now_ns, ()) if is_state else Frame(revision, session, now_ns, ())
        raise unreadable_rows(table, reader)
    key_of, row_of = reader.key_of, reader.row_of
    try:
        if is_state:
            pairs = [(key_of(key), row_of(row)) for key, row in rows]
            if layouts is None:  # a member that lacks the table sends the rows in the order of their bytes
                with suppress(TypeError):  # the caller's type for the keys may have no order
                    pairs.sort(key=itemgetter(0))
            return State(revision, now_ns, tuple(pairs))
        changes = tuple(
            RowChange(key_of(key), None if old is None else row_of(old), None if new is None else row_of(new))
            for key, old, new in rows
        )
    except CodecError as error:
        why = "" if layouts is None else reader.difference(layouts, is_strict=True)
        raise unreadable_rows(table, why or str(error)) from error
    return Frame(revision, session, now_ns, changes)


class Subscription:
    """One watch of a session.

    ``opened(None)`` is called once the replica has registered it. When the watch ends, ``feed`` ends with the reason.
    """

    def __init__(self, request: WatchRequest, make_feed: Callable[[Callable[[int], object]], Feed]) -> None:
        self.request = request
        self.feed = make_feed(self._taken)
        self.number = 0
        self.opened: Opened | None = None
        self.is_cut_off = False  # Any thread may read this.
        self._link: Link | None = None
        self._is_over = False
        self._cluster_id = b""  # The cluster of the replica that serves the watch.
        self._cursor: tuple[bytes, int] | None = None
        self._layouts: TableLayouts | None = None  # The types of the events that the current replica sends next.
        self._reader: RowReader | str = request.readers[0]
        self._parts: list[Any] = []
        self._parts_are: tuple[bool, int] | None = None  # (is_state, revision) of the buffered parts.
        self._buffered = 0  # The bytes that have arrived and that the caller has not taken.
        # Flow control totals for this link: the credit granted and the bytes received, and how much of each has been
        # reported to the replica.
        self._credit = self._credit_told = self._received = self._received_told = 0

    # ---- the link's side ----

    def link_up(self, link: Link) -> None:
        if self._is_over:
            return
        self._link = link
        self.use_layouts(None)
        self._received = self._received_told = 0
        self._credit = self._credit_told = max(0, WINDOW_BYTES - self._buffered)
        request, cursor = self.request, self._cursor
        start, cluster_id, since = request.start, b"", request.since or 0
        if cursor is not None:
            start, (cluster_id, since) = WatchStart.CURSOR, cursor
        link.send(
            Watch(
                self.number, request.table.full + request.watcher, request.low, request.high, start, cluster_id, since,
                self._credit,
            )
        )  # fmt: skip

    def link_down(self) -> None:
        self._link = None
        self._drop_parts()

    def use_layouts(self, layouts: TableLayouts | None) -> None:
        """Choose how to read the events that follow. Events that are already queued keep their reader."""
        self._layouts, self._reader = layouts, choose_reader(self.request.readers, layouts)
        self._drop_parts()

    def watching(self, message: Watching) -> None:
        self._cluster_id = message.cluster_id
        self._drop_parts()  # a replica can start a watch over
        if self._cursor is None and not self.request.with_state:
            self._cursor = (message.cluster_id, message.revision)
        opened, self.opened = self.opened, None
        if opened is not None:
            opened(None)

    def events(self, message: Events) -> None:
        """Decode ``message``, and queue its frames for the caller. Raises ``MalformedFrame``.

        A frame can span several messages, and is queued when its last part arrives.
        """
        size = len(message.data)
        self._received += size
        self._buffered += size
        records = decode_records(message.data)
        # A revision that belongs to no cluster only invalidates the cursor, and is no progress.
        if self.request.with_progress and not records and self._parts_are is None and self._cluster_id:
            records = [(False, True, message.revision, None, 0, [])]
        for is_state, is_last, revision, session, now_ns, rows in records:
            if self._parts_are != (is_state, revision):
                # The replica has restarted the state at a newer revision, so the earlier parts are obsolete.
                self._drop_parts()
                self._parts_are = (is_state, revision)
            if not is_state or self.request.keeps_state_rows:
                self._parts += rows
            if is_last:
                whole, self._parts, self._parts_are = self._parts, [], None
                # The first frame that a message completes is charged with the size of the whole message.
                self.feed.put((is_state, revision, session, now_ns, whole, self._reader, self._layouts), size)
                size = 0
                # This frame is complete, so another link may resume after it.
                self._cursor = (self._cluster_id, revision)
        if size:
            # The message completed no frame. Return its credit now, because the caller cannot take anything until the
            # remaining parts have arrived.
            self._taken(size)
        if self._parts_are is None:
            self._cursor = (self._cluster_id, message.revision)
        if self._received - self._received_told >= REPORT_BYTES:
            self._report()

    def set_cut_off(self, is_cut_off: bool) -> None:
        self.is_cut_off = is_cut_off
        if self.request.requires_leader:
            self.feed.set_interrupted(is_cut_off)

    def fail(self, error: BaseException) -> None:
        self._is_over = True
        self._link = None
        opened, self.opened = self.opened, None
        if opened is not None:
            opened(error)
        self.feed.end(error)

    # ---- the caller's side, in the engine's loop ----

    def end(self, error: BaseException | None = None) -> None:
        link = self._link
        if link is not None:
            link.send(Unwatch(self.number))
        self.fail(error or errors.AlreadyClosed("this watch has ended; make a new one"))

    def _taken(self, size: int) -> None:
        self._buffered -= size
        self._credit += size
        if self._credit - self._credit_told >= WINDOW_BYTES // 2 or self._buffered == 0:
            self._report()

    def _report(self) -> None:
        if self._link is not None:
            self._credit_told, self._received_told = self._credit, self._received
            self._link.send(Credit(self.number, self._credit, self._received))

    def _drop_parts(self) -> None:
        self._parts, self._parts_are = [], None


class Subscriptions:
    """The open watches of one session, indexed by the number that identifies a watch in messages.

    ``clock`` returns the current time. ``reschedule`` is called when the session must wake up at a different time.
    ``must_wait`` tells whether a background operation with at most a given mark is unfinished (``order.py``).
    """

    def __init__(
        self, clock: Callable[[], int], reschedule: Callable[[], object], must_wait: Callable[[int], bool]
    ) -> None:
        self._must_wait = must_wait
        self._held: dict[int, int] = {}  # for each watch that has not been sent yet, the mark that it waits for
        self.contact = LeaderContact(clock, reschedule, self._contact_changed)
        self._by_number: dict[int, Subscription] = {}
        self._link: Link | None = None

    def open(self, subscription: Subscription, number: int, opened: Opened, after: int) -> None:
        subscription.number, subscription.opened = number, opened
        self._by_number[number] = subscription
        self.contact.start()
        subscription.set_cut_off(self.contact.is_cut_off)
        self._held[number] = after
        self.send_held()

    def send_held(self) -> None:
        """Start the watches that no longer have to wait for a background operation."""
        while self._held and self._link is not None:
            number, after = next(iter(self._held.items()))
            if self._must_wait(after):
                break
            del self._held[number]
            self._by_number[number].link_up(self._link)

    def take_over(self, others: Subscriptions) -> None:
        """Continue the watches of a lost session in this one. No open watch may have the same number as one of them."""
        others.link_down()
        self._by_number |= others._by_number
        others._by_number, others._held = {}, {}
        self.contact.take_over(others.contact)

    def close(self, subscription: Subscription) -> None:
        if self._remove(subscription.number) is not None:
            subscription.end()

    def link_up(self, link: Link) -> None:
        self._link = link
        self.contact.link_up(link)
        for subscription in list(self._by_number.values()):
            if subscription.number not in self._held:
                subscription.link_up(link)
        self.send_held()

    def link_down(self) -> None:
        self._link = None
        self.contact.link_down()
        for subscription in self._by_number.values():
            subscription.link_down()

    def watching(self, message: Watching) -> None:
        found = self._by_number.get(message.watch)
        if found is not None:
            found.watching(message)

    def described(self, message: Response) -> bool:
        """Pass a table's layouts to its watch. Return False if ``message`` belongs to no watch."""
        found = self._by_number.get(message.request)
        if found is None:
            return False
        request, layouts = found.request, decode_layouts(message.data)
        found.use_layouts(layouts)
        if (request.low or request.high) and (why := request.readers[0].key_difference(layouts)):
            # The replica has misread the keys to watch, so do not wait for an event, which may never come.
            self._remove(found.number)
            found.end(unreadable_rows(request.table, why))
        return True

    def events(self, message: Events) -> None:
        found = self._by_number.get(message.watch)
        if found is not None:
            found.events(message)

    def failed(self, number: int, error: BaseException) -> bool:
        found = self._remove(number)
        if found is not None:
            found.fail(error)
        return found is not None

    def end_all(self, make_error: Callable[[], BaseException]) -> None:
        ended, self._by_number, self._held = self._by_number, {}, {}
        self.contact.stop()
        for subscription in ended.values():
            subscription.fail(make_error())

    def _remove(self, number: int) -> Subscription | None:
        self._held.pop(number, None)
        found = self._by_number.pop(number, None)
        if not self._by_number:
            self.contact.stop()
        return found

    def _contact_changed(self) -> None:
        for subscription in self._by_number.values():
            subscription.set_cut_off(self.contact.is_cut_off)
