# Generated from tauraft_primitives.queues.handle by `python -m tauraft.twin`; change that file, not this one.
"""The handles of queues: ``Queue`` by name, and ``Claim`` for a claimed item.

Claiming is one command, which waits in the cluster. If anything goes wrong before the caller has the claim, the engine gives the item back
(``submit_soon``), and the attempt does not count. A claim is declared lost here before the cluster gives the item to another (SAFETY 2). A
claim that was granted after a wait is extended before the caller gets it.

Whether a claim is still in force is decided by the cluster, by its token. A late acknowledgement counts as long as nobody else has the
item; after that it raises ``StaleClaim``.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType, TracebackType
from typing import Final, Self, TypeAlias

from tauraft import errors, tracing
from tauraft.fsm import Command
from tauraft.fsm.checks import check_count
from tauraft.handle import (
    Holder,
    Open,
    Opening,
    Signal,
    State,
    Tenure,
    as_bytes,
    check_name,
    check_patience,
    check_timeout,
    in_words,
)
from tauraft.holds.blocking import ELECTION_S
from tauraft.types import Bytes
from tauraft_primitives.queues.messages import (
    MAX_HEADERS_BYTES,
    MAX_PRIORITY,
    MAX_REASON_BYTES,
    ROWS,
    Ack,
    AckedBy,
    Bury,
    Claimed,
    Dead,
    Declare,
    Enqueue,
    Enqueued,
    Extend,
    GiveBack,
    Item,
    Length,
    Nack,
    Pause,
    Peek,
    Pop,
    Purge,
    QueueStats,
    Redrive,
    Stats,
    TakeItems,
)

logger: Final = logging.getLogger("tauraft.queues")  # noqa: TID251 - never used on the engine's thread
# If the grant took more than this part of the visibility, the claim is extended first, as too little of it would be left.
CONFIRM_AFTER: Final = 0.05
FIRST_DELAY_S: Final = 1.0
LOOK_S: Final = 1.0
LONGEST_DELAY_S: Final = 600.0
NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


class Claim:
    """A claimed item. Nobody else has it until it is acknowledged, given up, or its visibility runs out. It renews itself in a block.

    Give its fencing ``token`` to whatever the work writes to. ``attempts`` is 1 the first time. ``with`` acknowledges the item at the
    end, unless a transaction in the block has (``tauraft.commands.Ack``), and gives it up (``nack``) if the block raises: for a second the first
    time, then for twice as long each time, up to ten minutes, so that others are not held up.
    """

    def __init__(self, queue: Queue, claimed: Claimed, tenure: Tenure, visibility: float) -> None:
        self.id = claimed.id
        self.body = claimed.body
        self.headers: Mapping[str, str] = MappingProxyType(dict(claimed.headers))
        self.group = claimed.group
        self.token = claimed.token
        self.attempts = claimed.attempts
        self.lost = Signal(tenure.state)
        self._queue = queue
        self._tenure = tenure
        self._visibility = visibility
        self._in_hand = queue._holder.begin_work()
        tenure.state.add_hook(self._in_hand.ended)
        self._is_in_block = False
        self._is_over = False
        self._work: tracing.Work | None = None

    def check(self) -> None:
        """Local, no round trip. Raises ``StaleClaim`` when it is over, or past its deadline."""
        if self._tenure.is_lost or self._is_over:
            raise self._stale()

    def ack(self) -> None:
        """The work is done. Raises ``StaleClaim`` if the claim has ended, and another may have the item."""
        self._end(Ack(self.token))

    def nack(self, delay: float = 0, *, reason: str | None = None) -> None:
        """Give the item back to its place, after ``delay`` seconds. ``reason`` is added to its history. Raises ``StaleClaim``."""
        self._end(Nack(self.token, delay, reason))

    def bury(self, reason: str) -> None:
        """Set it aside as dead, until ``redrive``. Raises ``StaleClaim``."""
        self._end(Bury(self.token, reason))

    def extend(self, seconds: float) -> None:
        """Keep the item for ``seconds`` from now. Raises ``StaleClaim``."""
        command = Extend((self.token,), seconds)
        self.check()
        holder = self._queue._holder
        started = holder.now()
        if not holder.submit(command):
            raise self._stale()
        self._tenure.restart(ttl=seconds, started=started)
        self._visibility = seconds
        if self._is_in_block:
            self._renew()
        self.check()

    def _renew(self) -> None:
        self._tenure.renew_by(Extend((self.token,), self._visibility))

    def __enter__(self) -> Self:
        if not self._is_over:
            self._is_in_block = True
            self._renew()
            self._work = tracing.Work(self._queue.name, self.id, self.headers, self.attempts)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        if self._work is not None:
            self._work.ended(error)
        if self._is_over:
            return None  # ended inside the block
        if kind is None:
            self._ack_unless_done()
            return None
        try:
            # A worker that is told to end has not failed at the item.
            failed = issubclass(kind, Exception)
            delay = min(FIRST_DELAY_S * 2 ** min(self.attempts - 1, 30), LONGEST_DELAY_S) if failed else 0
            self.nack(delay, reason=kind.__name__ if error is None else in_words(error, MAX_REASON_BYTES))
        except (errors.StaleClaim, errors.ForkedProcess):
            pass  # the block's own exception is more important
        return None

    def _ack_unless_done(self) -> None:
        try:
            self.ack()
        except errors.StaleClaim:
            if self._queue._holder.query(AckedBy(self._queue.name, self.id)) != self.token:
                raise

    def _end(self, command: Command[None]) -> None:
        holder = self._queue._holder
        self._tenure.state.must_be_own()  # raises ``ForkedProcess`` in a forked child
        holder.now()  # and ``Shutdown`` after ``close``
        if self._is_over:
            raise self._stale()
        self._is_over = True
        self._tenure.end()
        try:
            holder.submit(command)
        except errors.Refused:
            raise
        except BaseException:
            # Interrupted, or without an answer: the engine repeats it, so that the item need not wait for the end of its visibility.
            holder.submit_soon(command)
            raise
        finally:
            self._in_hand.ended()

    def _stale(self) -> errors.StaleClaim:
        return errors.StaleClaim(
            f"the claim {self.token} of item {self.id!r} in queue {self._queue.name!r} is not in force any more; "
            "another may have the item"
        )


# ``queue.claim()`` can be awaited or entered. The sync version returns the claim itself.
Claiming: TypeAlias = Opening[Claim]


class Queue:
    """A queue by name; the first item creates it. Made without I/O; may be shared by tasks and threads.

    ``max_attempts``: an item that was claimed so often without being acknowledged is dead. This concerns the whole queue, from the first
    use of this handle; the last declaration counts. None: no change; where nothing was declared, it is 20.
    """

    def __init__(self, holder: Holder, name: str, *, max_attempts: int | None = None) -> None:
        self.name = check_name(name)
        self._holder = holder
        self._undeclared: Declare | None = None
        if max_attempts is not None:
            check_count(max_attempts, "max_attempts", MAX_PRIORITY)
            self._undeclared = Declare(name, max_attempts)

    def put(
        self,
        body: Bytes,
        *,
        id: str | None = None,
        priority: int = 0,
        delay: float = 0,
        group: str | None = None,
        dedupe_for: float | None = None,
        ttl: float | None = None,
        headers: Mapping[str, str] = NO_HEADERS,
        timeout: float | None = None,
    ) -> Enqueued:
        """Put one item. An ``id`` that is present, or was acknowledged less than its ``dedupe_for`` ago, puts nothing.

        Higher ``priority`` is claimed first. Within a ``group`` items are claimed one at a time, in put order.
        It is there after ``delay`` seconds; after ``ttl`` seconds it is gone, if nobody has claimed it. ``headers``: texts for the worker.
        """
        timeout_s = check_timeout(timeout)
        command = Enqueue(self.name, as_bytes(body, "body"), id, delay, priority, group, dedupe_for, ttl, headers)
        with tracing.putting(self.name):
            self._declare()
            return self._holder.submit(_traced(command), timeout=timeout_s)

    def put_many(self, bodies: Sequence[Bytes], *, timeout: float | None = None) -> list[Enqueued]:
        """All of them or none, in one command."""
        timeout_s = check_timeout(timeout)
        if isinstance(bodies, bytes | str) or not isinstance(bodies, Sequence):
            raise TypeError(f"bodies is a sequence of bytes or str, not {type(bodies).__name__}")
        commands = [Enqueue(self.name, as_bytes(body, "bodies")) for body in bodies]
        if not commands:
            return []
        with tracing.putting(self.name):
            self._declare()
            return list(self._holder.transaction(*map(_traced, commands), timeout=timeout_s))

    def claim(
        self, *, visibility: float = 30, timeout: float | None = 0, groups: Sequence[str] | None = None
    ) -> Opening[Claim]:
        """The next item, for ``visibility`` seconds. Raises ``QueueEmpty`` when there is none within ``timeout``.

        While a leader is being elected it takes up to 3 s longer, then it raises ``Unavailable``.
        ``groups``: of these groups only.
        """
        wait_timeout = check_patience(timeout)
        command = self._take(visibility, 1, groups, wait_timeout)
        return Open.of(self._claim_one(command, wait_timeout))

    def claim_many(self, n: int, *, visibility: float = 30, timeout: float | None = 0) -> list[Claim]:
        """Up to ``n`` items, fewer where bodies are large, each for ``visibility`` seconds. Waits for the first. Raises ``QueueEmpty``."""
        wait_timeout = check_patience(timeout)
        return self._claim(self._take(visibility, n, None, wait_timeout), wait_timeout)

    def stats(self) -> QueueStats:
        """How many items are ready, delayed, claimed and dead, and the age of the oldest that waits."""
        return self._holder.submit(Stats(self.name))

    def dead(self, limit: int = 100) -> list[Item]:
        """The dead, at most ``limit``, in the order they were put; ``reason`` and ``history`` say why."""
        check_count(limit, "limit", MAX_PRIORITY)
        found: list[Item] = []
        after: int | None = 0
        while after is not None and len(found) < limit:
            page = self._holder.query(Dead(self.name, limit - len(found), after))
            found += page.items
            after = page.after
        return found

    def redrive(self, n: int | None = None) -> int:
        """Put ``n`` dead items again (None: all), those put first first, with their attempts before them. Returns how many."""
        if n is not None:
            check_count(n, "n", MAX_PRIORITY)
        count, after, up_to = 0, 0, None
        while n is None or count < n:
            left = MAX_PRIORITY if n is None else n - count
            swept = self._holder.submit(Redrive(self.name, left, after, up_to))
            count += swept.count
            if swept.after is None:
                break
            after, up_to = swept.after, swept.up_to
        return count

    def purge(self, *, dead: bool = False) -> int:
        """Drop all ready and delayed items, or with ``dead`` the dead ones. Claimed items stay."""
        if not isinstance(dead, bool):
            raise TypeError(f"dead must be bool, not {type(dead).__name__}")
        count, after, up_to = 0, 0, None
        while True:
            swept = self._holder.submit(Purge(self.name, dead, after, up_to))
            count += swept.count
            if swept.after is None:
                return count
            after, up_to = swept.after, swept.up_to

    def pause(self) -> None:
        """Nothing is claimed until ``resume``; claims that wait go on waiting, puts and acknowledgements go on."""
        self._holder.submit(Pause(self.name, True))

    def resume(self) -> None:
        """Let items be claimed again."""
        self._holder.submit(Pause(self.name, False))

    # ---- the reference's ----

    def push(self, id: str, data: Bytes) -> bool:
        """Put under an id. False: that id is there already."""
        check_name(id, "id")
        return not (self.put(data, id=id)).duplicate

    def pop(self) -> Item:
        """Claim and acknowledge in one command. If the process ends before the work is done, the item is lost. Raises ``QueueEmpty``."""
        self._declare()
        item = self._holder.submit(Pop(self.name))
        if item is None:
            raise self._empty()
        return item

    def peek(self) -> Item:
        """What would be claimed next. Raises ``QueueEmpty``."""
        item = self._holder.query(Peek(self.name))
        if item is None:
            raise self._empty()
        return item

    def len(self) -> int:
        """Ready, delayed and claimed items."""
        return self._holder.query(Length(self.name))

    # ---- ----

    def _take(self, visibility: float, n: int, groups: Sequence[str] | None, wait_timeout: float | None) -> TakeItems:
        if isinstance(groups, str):
            raise TypeError("groups is a sequence of str, not str")
        wanted = None if groups is None else tuple(groups)
        return TakeItems(self.name, visibility, n, wanted, wait=wait_timeout != 0)

    def _claim_one(self, command: TakeItems, wait_timeout: float | None) -> Claim:
        return (self._claim(command, wait_timeout))[0]

    def _claim(self, command: TakeItems, wait_timeout: float | None) -> list[Claim]:
        self._declare()
        holder = self._holder
        give_up = None if wait_timeout is None else holder.now() + wait_timeout
        while True:
            started = holder.now()
            left = None if give_up is None else give_up - started
            if command.wait and left is not None and left <= 0:
                command = replace(command, wait=False)
            try:
                # Without a ``wait_timeout`` it is an ordinary command, with the timeout of the cluster object.
                taken = holder.submit(
                    command, timeout=left if command.wait else ELECTION_S if wait_timeout else None
                )
                if not taken:
                    raise self._empty()
                claims = self._confirmed(taken, command.visibility, started)
            except errors.WaitTimeout:
                raise self._empty() from None
            except (errors.Overloaded, errors.Suspended):
                raise
            except errors.Unavailable:
                # No leader was there to say that the queue is empty, or the session was lost. So ask again: if the time is over, without
                # waiting. What this attempt may yet be granted is given back before.
                if not command.wait:
                    raise
                continue
            if claims:
                return claims

    def _confirmed(self, taken: Sequence[Claimed], visibility: float, started: float) -> list[Claim]:
        """The claims that are certainly in force: all of ``taken``, unless the answer came very late."""
        holder = self._holder
        claims: list[Claim] = []
        try:
            if holder.now() - started > visibility * CONFIRM_AFTER:
                started = holder.now()
                kept = holder.submit(Extend(tuple(claimed.token for claimed in taken), visibility))
                taken = [claimed for claimed in taken if claimed.token in kept]
            for claimed in taken:
                claims.append(
                    Claim(self, claimed, holder.tenure(ttl=visibility, started=started, renewal=None), visibility)
                )
            if claims and claims[0]._tenure.is_lost:
                raise claims[0]._stale()
        except BaseException:
            for claim in claims:
                claim._tenure.end()
            for claimed in taken:
                holder.submit_soon(GiveBack(claimed.token))
            raise
        return claims

    def _declare(self) -> None:
        declaration = self._undeclared
        if declaration is None:
            return
        before = self._declared()
        self._holder.submit(declaration)
        self._undeclared = None
        if before not in (None, declaration.max_attempts):
            logger.warning(
                "queue %r is changed by this process: its items are dead after %d claims, no longer after %d. Processes that declare another "
                "max_attempts each do this when they first use the queue",
                self.name, declaration.max_attempts, before,
            )  # fmt: skip

    def _declared(self) -> int | None:
        """The ``max_attempts`` of the queue; None: none, or it cannot be known. It is only for the log, so nothing fails for want of it: this
        client may have no right to watch.
        """
        try:
            with self._holder.watch(ROWS, key=self.name, with_state=True) as rows:
                found = rows.next(LOOK_S)
        except errors.TauraftError:
            return None
        return next((row.max_attempts for _, row in found.rows), None) if isinstance(found, State) else None

    def _empty(self) -> errors.QueueEmpty:
        return errors.QueueEmpty(f"queue {self.name!r} has no item to give; nothing is held")


def _traced(command: Enqueue) -> Enqueue:
    """The item carries its trace to whoever works on it."""
    headers = tracing.headers_with_trace(command.headers, MAX_HEADERS_BYTES)
    return command if headers is command.headers else replace(command, headers=headers)
