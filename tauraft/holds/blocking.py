# Generated from tauraft.holds by `python -m tauraft.twin`; change that file, not this one.
"""What all holds share, be it a lock, a permit or a leadership: how they are taken, kept and given back.

``take`` acquires a hold. It waits for the grant, and confirms grants that came after a wait (SAFETY 2). If a cancellation, Ctrl-C or an
error ends it early, nothing stays held. Each try has a number, its *attempt*, by which the cluster can take back a grant whose token never
arrived.

A hold has a *tenure* (``tauraft.handle``), which declares it lost in this process before the cluster gives it to another (SAFETY 2). A lost
hold is not released, since ``lock_delay`` begins when a hold is lost.

``HeldBlock`` is the ``with`` block: it takes the hold, cancels the body when the hold is lost (only), and gives it back at the end.
Leaving the block does not wait for the cluster: the engine sends the release until it is accepted, before anything else that this process
does (docs/internals/commands.md). ``release()`` waits.

The sync version, ``tauraft.holds.blocking``, is generated from this file.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from itertools import count
from types import FrameType, TracebackType
from typing import Any, Final, Generic, Literal, Self, TypeVar, overload

from tauraft import errors, tracing
from tauraft.fsm import Command, Query
from tauraft.fsm.holds import Grant, QueuePosition, WouldWait
from tauraft.fsm.uncollected import never_collect
from tauraft.handle import (
    Here,
    Holder,
    LossGuard,
    Signal,
    With,
    Reminder,
    Tenure,
    check_name,
    check_patience,
    how_long_since,
)
from tauraft.records import dataclass
from tauraft.types import Owner

A = TypeVar("A")
H = TypeVar("H")

logger: Final = logging.getLogger("tauraft.locks")  # noqa: TID251 - never used on the engine's thread

REMIND_AFTER_S: Final = 5.0
ELECTION_S: Final = 3.0  # for so long a call may take more than its timeout, so that those who ask again and again do not notice an election
# If the answer took more than this part of the ttl, the hold is renewed at once, as too little of its ttl would be left.
CONFIRM_AFTER: Final = 0.05

_attempts: Final = count(1)


def next_attempt() -> int:
    """A number that no other acquire of this process has."""
    return next(_attempts)


def take(
    holder: Holder,
    command: Command[Grant],
    give_back: Command[Any],
    build: Callable[[Grant, float], H],
    *,
    wait_timeout: float | None,
    what: str,
    ask: Callable[[int], Query[QueuePosition | None]],
    ttl: float | None = None,
    renewals: Callable[[Grant], list[Command[None]]] = lambda grant: [],
) -> H:
    """Wait for the grant, and return the hold that ``build(grant, started)`` makes of it. Whatever it raises, nothing stays held. If the session
    is lost meanwhile, it waits on in the next one, last in line.

    ``give_back``: the command that frees what ``command`` was granted. ``what``: what is waited for, for log and errors. ``ask``: the
    question who is ahead.
    """
    reminder = reminder_of(what, ask)
    began = holder.now()
    is_granted = has_asked = False
    try:
        while True:
            left = wait_timeout if not wait_timeout else max(0.001, wait_timeout - (holder.now() - began))
            started = holder.now()
            try:
                with tracing.waiting(command):
                    grant = holder.submit(command, timeout=left, reminder=reminder)
            except errors.Deadlock as error:
                # It waits for itself? Where the cluster had no room for our own release, that comes after this; a query waits for it.
                if has_asked or len(error.cycle) != 1:
                    raise
                has_asked = True
                holder.query(ask(0))
                continue
            except errors.SessionLost:
                if wait_timeout is not None and holder.now() - began >= wait_timeout:
                    raise
                continue
            is_granted = True
            try:
                if ttl is not None and (grant.waited or holder.now() - started > ttl * CONFIRM_AFTER):
                    started = holder.now()
                    holder.transaction(*renewals(grant))
                return build(grant, started)
            except (errors.NotHolder, errors.SessionLost):
                # It ran out before it was confirmed, was broken, or ended with its session. Ask again, but first give back what this attempt
                # still holds.
                holder.submit(give_back)
                is_granted = False
    except WouldWait:
        raise errors.WaitTimeout(f"{what}: not free; nothing is held, nobody waits") from None
    except BaseException as error:
        if is_granted or not _is_certain(error):
            holder.submit_soon(give_back)
        if isinstance(error, errors.WaitTimeout):
            raise errors.WaitTimeout(f"{what}: {error}", outcome=error.outcome) from None
        raise


def _is_certain(error: BaseException) -> bool:
    """Whether the command certainly has no effect, now or later."""
    return isinstance(error, errors.TauraftError) and error.outcome == "not-applied"


@overload
def wait_for(
    holder: Holder, command: Command[A], wait_timeout: float | None, undo: Command[Any] | None = None
) -> A: ...
@overload
def wait_for(
    holder: Holder,
    command: Command[A],
    wait_timeout: float | None,
    undo: Command[Any] | None,
    build: Callable[[A], H],
) -> H: ...
def wait_for(
    holder: Holder,
    command: Command[Any],
    wait_timeout: float | None,
    undo: Command[Any] | None = None,
    build: Callable[[Any], Any] = lambda answer: answer,
) -> Any:
    """Wait for the answer, and return what ``build`` makes of it. Whatever it raises, nothing waits on or stays held.

    ``undo``: the command that gives back what ``command`` may have been granted.
    """
    is_answered = False
    try:
        with tracing.waiting(command):
            answer = holder.submit(command, timeout=wait_timeout)
        is_answered = True
        return build(answer)
    except WouldWait as error:
        raise errors.WaitTimeout(str(error)) from None
    except BaseException as error:
        if undo is not None and (is_answered or not _is_certain(error)):
            holder.submit_soon(undo)
        if isinstance(error, errors.Refused):
            _name_owner(error)
        raise


def _name_owner(error: errors.Refused) -> None:
    if isinstance(error, errors.BrokenBarrier) and isinstance(error.who, dict):
        error.who = Owner(**error.who)  # errors arrive with plain values


def reminder_of(what: str, ask: Callable[[int], Query[QueuePosition | None]]) -> Reminder:
    """If the wait lasts ``REMIND_AFTER_S``, log who holds ``what``, and how many are ahead."""

    def tell(position: QueuePosition | None) -> str | None:
        return None if position is None else f"still waiting for {what}: {position_in_words(position)}"

    return Reminder(ask, tell, REMIND_AFTER_S, what)


def position_in_words(position: QueuePosition) -> str:
    """Like "held by worker-3@host2 pid 812 for 4 m ('backfill'); 2 ahead of you"."""
    ahead = f"{position.ahead} ahead of you"
    if position.holder is None:
        return f"held by nobody now; {ahead}"
    text = f"held by {position.holder}"
    if position.since is not None:
        text += f" for {how_long_since(position.since)}"
    if position.reason is not None:
        text += f" ({position.reason!r})"
    return f"{text}; {ahead}"


class Hold:
    """A hold. Give its fencing ``token`` to whatever the lock protects."""

    def __init__(
        self,
        holder: Holder,
        what: str,
        name: str,
        token: int,
        tenure: Tenure,
        *,
        release: Command[None],
        holds: Query[bool],
        ended: Callable[[Any], object] = lambda hold: None,
    ) -> None:
        self.name = name
        self.token = token
        self._holder = holder
        self._what = what
        self._tenure = tenure
        self._release = release
        self._holds = holds
        self._ended = ended
        self._depth = 1
        self._is_released = False
        never_collect(release)
        never_collect(holds)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._what} {self.name!r}, token {self.token}>"

    @property
    def lost(self) -> Signal:
        """Set when this process must consider it lost."""
        return Signal(self._tenure.state)

    @property
    def deadline(self) -> float:
        """When this process must consider it lost, in seconds of CLOCK_BOOTTIME. The cluster keeps it at least until then."""
        return self._tenure.deadline

    def remaining(self) -> float:
        """Seconds until ``deadline``. 0 or less: it is lost."""
        return self._tenure.remaining()

    def check(self) -> None:
        """Local, no round trip. Raises ``LockLost``."""
        if self._tenure.is_lost or self._is_released:
            raise self._lost()

    def verify(self) -> None:
        """Ask the cluster. Raises ``LockLost`` when it knows another holder, or none."""
        self.check()
        if not self._holder.query(self._holds):
            raise self._lost()

    def release(self) -> None:
        """Give it back, or one level of a reentrant hold. Raises ``NotHolder`` if it was released before, or lost."""
        try:
            if self._tenure.is_lost or self._is_released:
                self._end()
                raise errors.NotHolder(
                    f"{self._what} {self.name!r} is not held with token {self.token} any more; nothing changed"
                )
            if self._depth > 1:
                self._depth -= 1
                return
            self._end()
            self._holder.submit(self._release)
        except errors.Refused:
            raise
        except BaseException:
            # Interrupted, or without an answer: the engine repeats the release, so that others need not wait until the session ends.
            if self._depth == 1:
                self._drop()
            raise

    def _drop(self) -> None:
        """Give it back without waiting."""
        try:
            self._end()
            self._holder.submit_soon(self._release)
        except errors.TauraftError:
            raise
        except BaseException:  # Ctrl-C, a time limit: the engine may not have it yet, and releasing twice does no harm
            self._holder.submit_soon(self._release)
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            self._left(kind)
        except errors.ForkedProcess:
            if kind is None:
                raise  # else: in a forked child the hold belongs to the parent, and the child's own error goes on
        except errors.TauraftError:
            raise
        except BaseException:  # interrupted: it may not have been given back yet
            if not self._is_released and self._depth == 1:
                self._drop()
            raise
        return None

    def _left(self, kind: type[BaseException] | None) -> None:
        if self._is_released:
            return  # given back inside the block
        if self._tenure.is_lost:
            self._end()
            if kind is None:
                raise self._lost()
        elif self._depth > 1:
            self._depth -= 1
        else:
            self._drop()

    def _end(self) -> None:
        self._is_released = True
        self._tenure.end()
        self._ended(self)

    def _lost(self) -> errors.LockLost:
        return errors.LockLost(
            f"{self._what} {self.name!r} with token {self.token} is lost: another may hold it now; stop what it protects",
            token=self.token,
        )


@dataclass(frozen=True, slots=True, eq=False)
class Entered(Generic[H]):
    """A ``with`` block that is running: the frame that it is in, and the task or thread (``scope``) that entered it."""

    frame: FrameType
    scope: object
    held: H
    guard: LossGuard | None


class HeldBlock(With, Generic[H]):
    """``with``: takes a hold, cancels the body if it is lost, and gives it back. Several tasks may enter the same handle."""

    _on_loss: Literal["cancel", "signal"] = "cancel"

    def __init__(self) -> None:
        self._entered: dict[Entered[H], None] = {}  # in order

    def _take(self) -> H:
        raise NotImplementedError

    def _parts(self, held: H) -> tuple[Hold, ...]:
        """Its holds. If one of them is lost, the body is cancelled."""
        raise NotImplementedError

    def _leave(self, held: H, kind: type[BaseException] | None) -> None:
        """Release what was not released inside the block. Raises ``LockLost`` if the body ended well and a hold is lost."""
        lost: errors.LockLost | None = None
        for hold in self._parts(held):
            try:
                hold._left(kind)
            except errors.LockLost as error:
                lost = lost or error
        if lost is not None:
            raise lost

    def __enter__(self) -> H:
        held: H | None = None
        frame = sys._getframe(1)
        try:
            held = self._take()
            guard = None
            if self._on_loss == "cancel":
                guard = LossGuard(*(hold._tenure for hold in self._parts(held)))
            self._entered[Entered(frame, Here.scope(), held, guard)] = None
            if guard is not None:
                guard.__enter__()
            return held
        except BaseException:
            if held is not None:
                for hold in self._parts(held):
                    hold._drop()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            return self._exit(self._left_here(), kind, error, trace)
        except errors.ForkedProcess:
            if kind is None:
                raise
            return None  # in a forked child: the hold belongs to the parent, and the child's own error goes on
        except errors.TauraftError:
            raise
        except BaseException:  # interrupted while leaving
            for hold in self._parts(self._left_here().held):
                if not hold._is_released and hold._depth == 1:
                    hold._drop()
            raise
        finally:
            del self._entered[self._left_here()]

    def _exit(
        self,
        entered: Entered[H],
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        if entered.guard is None:
            self._leave(entered.held, kind)
            return None
        # A ``close`` in another thread that waits for this block also waits until the hold is given back.
        leaving = self._parts(entered.held)[0]._tenure.leaving()
        try:
            self._leave_guarded(entered.held, entered.guard, kind, error, trace)
        finally:
            leaving.ended()
        return None

    def _leave_guarded(
        self,
        held: H,
        guard: LossGuard,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        swallowed = guard.__exit__(kind, error, trace)
        if guard.was_cut:
            holds = self._parts(held)
            lost = next((hold for hold in holds if hold._tenure.is_lost), holds[0])
            for hold in holds:
                if hold is lost or hold._tenure.is_lost:
                    hold._end()
                else:
                    hold._drop()
            raise lost._lost()
        self._leave(held, None if swallowed else kind)

    def _left_here(self) -> Entered[H]:
        """Which of the blocks that use this handle ``__aexit__`` was called for.

        It is found by its frame. Its task or thread would not do: a generator (a fixture, a dependency of a web framework) may end in
        another one than it began in. An ``ExitStack`` enters and leaves from frames of its own. Then it is the last block of this task or
        thread, or else the last of all.
        """
        frame, here = sys._getframe(2), Here.scope()
        last_first = list(self._entered)[::-1]
        return next(
            (entered for entered in last_first if entered.frame is frame),
            next((entered for entered in last_first if entered.scope == here), last_first[-1]),
        )


class OneHeld(HeldBlock[H], Generic[H]):
    """A block of one hold."""

    def _parts(self, held: H) -> tuple[Hold, ...]:
        assert isinstance(held, Hold)
        return (held,)


class ByName(OneHeld[H], Generic[H]):
    """The base of handles for one name, with ``acquire``, ``try_acquire`` and ``with``. May be shared by tasks and threads."""

    def __init__(self, holder: Holder, name: str, timeout: float | None) -> None:
        super().__init__()
        self.name = check_name(name)
        self._holder = holder
        self._timeout = check_patience(timeout)

    def acquire(self, timeout: float | None = None) -> H:
        """Wait for it, first come first served. Raises ``WaitTimeout`` with nothing held. ``timeout`` None: the handle's own."""
        raise NotImplementedError

    def try_acquire(self) -> H | None:
        """The hold if it can be had at once, else None."""
        try:
            return self.acquire(timeout=0)
        except errors.WaitTimeout:
            return None

    def _take(self) -> H:
        return self.acquire()

    def _wait_timeout(self, timeout: float | None) -> float | None:
        wait_timeout = check_patience(timeout)
        return self._timeout if wait_timeout is None else wait_timeout
