# Generated from tauraft_primitives.barriers.handle by `python -m tauraft.util.twin`; change that file, not this one.
"""The handles for barriers: ``Gate``, ``Latch``, ``DoubleBarrier`` and ``CyclicBarrier``.

Each wait is a single command that blocks in the cluster, and one commit wakes all waiters. A wait that ends early, by a
timeout, a cancellation or Ctrl-C, is withdrawn. Each class documents how that affects the other waiters.

The sync version, ``_blocking.py``, is generated from the async version.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import timedelta
from types import FrameType, TracebackType
from typing import Self

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.checks import check_count
from tauraft.handle import (
    Acquisitions,
    Here,
    Holder,
    check_callback,
    check_name,
    check_patience,
    despite_lost_holds,
    must_have_run,
)
from tauraft.holds.blocking import next_attempt, wait_for
from tauraft_primitives._pacing import paced
from tauraft_primitives.barriers.messages import (
    MAX_COUNT,
    MAX_PARTIES,
    Abort,
    Acted,
    Arrive,
    Arrived,
    AskCyclic,
    AskDouble,
    AskGate,
    AskLatch,
    AwaitLatch,
    BarrierInfo,
    CloseGate,
    CountDown,
    Depart,
    Enter,
    Entered,
    GateInfo,
    GiveBackPlace,
    GiveUp,
    LatchInfo,
    Leave,
    OnLoss,
    OpenGate,
    PassGate,
    Reset,
    ResetLatch,
    check_on_loss,
)


class Gate:
    """A named gate that blocks callers of ``wait`` until it is opened.

    A gate starts closed. It stays open even after the process that opened it exits. Creating the handle does no I/O,
    and tasks and threads may share it.
    """

    def __init__(self, holder: Holder, name: str) -> None:
        self.name = check_name(name)
        self._holder = holder

    def open(self) -> None:
        """Open the gate, so that current and future waiters pass until it is closed. Idempotent."""
        self._holder.submit(OpenGate(self.name))

    def close(self) -> None:
        """Close the gate, so that later calls to ``wait`` block."""
        self._holder.submit(CloseGate(self.name))

    def is_open(self) -> bool:
        """Return whether the gate is open."""
        return (self.info()).is_open

    @paced
    def wait(self, timeout: float | timedelta | None = None) -> None:
        """Wait until the gate is open.

        - ``timeout``: How many seconds to wait before raising ``WaitTimeout``. None waits forever.
        """
        wait_timeout = check_patience(timeout)
        wait_for(self._holder, PassGate(self.name, self._holder.whoami(), wait_timeout), wait_timeout)

    def info(self) -> GateInfo:
        """Return whether the gate is open, and who is waiting at it."""
        return self._holder.query(AskGate(self.name))


class Latch:
    """A countdown latch, which opens once it has been counted down ``count`` times.

    A process's countdowns still count after it exits. An open latch stays open until ``reset``. Creating the handle
    does no I/O, and tasks and threads may share it.
    """

    def __init__(self, holder: Holder, name: str, count: int) -> None:
        self.name = check_name(name)
        self._count = check_count(count, "count", MAX_COUNT)
        self._holder = holder

    def count_down(self, n: int = 1) -> int:
        """Decrease the count by ``n``, and return the remaining count, which is never below 0.

        Raises ``Mismatch`` if the latch already exists, and its initial count is not the ``count`` that you passed to
        ``cluster.latch()``.
        """
        return self._holder.submit(CountDown(self.name, self._count, n))

    @paced
    def wait(self, timeout: float | timedelta | None = None) -> None:
        """Wait until the count reaches zero.

        Raises ``BrokenBarrier`` if the latch is reset during the wait. Raises ``Mismatch`` if the latch already exists,
        and its initial count is not the ``count`` that you passed to ``cluster.latch()``.

        - ``timeout``: How many seconds to wait before raising ``WaitTimeout``. None waits forever.
        """
        wait_timeout = check_patience(timeout)
        wait_for(
            self._holder, AwaitLatch(self.name, self._count, self._holder.whoami(), wait_timeout), wait_timeout
        )

    def reset(self) -> bool:
        """Reset the latch to its initial count. Current waiters get ``BrokenBarrier``.

        Returns False if the latch was unused, with no countdowns and no waiters.
        """
        return self._holder.submit(ResetLatch(self.name))

    def info(self) -> LatchInfo:
        """Return the latch's remaining count and its waiters."""
        found = self._holder.query(AskLatch(self.name))
        return LatchInfo(self.name, self._count, self._count, ()) if found is None else found


class DoubleBarrier:
    """A barrier that a fixed number of parties enter together and leave together.

    Each task or thread that enters is one party. ``with barrier:`` enters and leaves. If the block raises an
    exception, the party leaves without waiting for the others. Creating the handle does no I/O, and tasks and threads
    may share it.

    The next round starts only after all parties have left. The cluster deletes the barrier when no party is inside it
    or waiting to enter.
    """

    def __init__(self, holder: Holder, name: str, parties: int, *, on_loss: OnLoss = "break") -> None:
        self.name = check_name(name)
        self._parties = check_count(parties, "parties", MAX_PARTIES)
        self._on_loss = check_on_loss(on_loss, "on_loss")
        self._holder = holder
        # For each party inside, the id (*place*) that the cluster gave it.
        self._places: Acquisitions[int] = Acquisitions()
        self._blocks: dict[FrameType, int] = {}  # the place of each ``with`` block, by its stack frame

    @Here.remembers_caller
    def enter(self, timeout: float | timedelta | None = None) -> None:
        """Enter the barrier, and wait until all parties have entered.

        Raises ``BrokenBarrier`` if ``on_loss`` is ``"break"`` and another waiting party loses its session. Raises
        ``Mismatch`` if the barrier is in use with different options.

        A timeout or a cancellation does not break the barrier. This party stays outside, and the others keep waiting
        for one more party. You can call ``enter()`` again at once.

        - ``timeout``: How many seconds to wait before raising ``WaitTimeout``. None waits forever.
        """
        self._enter(check_patience(timeout), lambda place: None)

    @paced
    def _enter(self, wait_timeout: float | None, note: Callable[[int], object]) -> None:
        attempt = next_attempt()
        here = Here.scope()
        caller = self._places.caller(here)
        command = Enter(self.name, self._parties, self._on_loss, self._holder.whoami(), wait_timeout, attempt)

        def entered(found: Entered) -> None:
            note(found.place)
            self._places.add(found.place, caller, here)

        wait_for(self._holder, command, wait_timeout, GiveBackPlace(self.name, attempt), entered)

    @Here.remembers_caller
    def leave(self, timeout: float | timedelta | None = None) -> None:
        """Wait until every party inside the barrier has called ``leave()``, and then leave together.

        Raises ``BrokenBarrier`` if another party inside was lost, and ``NotHolder`` if this task or thread has not
        entered. Whether the call returns or raises, this party has left and the others no longer wait for it.

        Call ``leave()`` from the task or thread that called ``enter()``. With an async handle, either call may be
        wrapped in ``asyncio.wait_for`` or ``shield``. Once the task or thread that entered has finished, any other may
        call ``leave()`` on the same handle in its place.

        - ``timeout``: How many seconds to wait before raising ``WaitTimeout``. None waits forever.
        """
        wait_timeout = check_patience(timeout)
        self._leave(self._mine(), wait_timeout)

    def _leave(self, place: int | None, wait_timeout: float | None) -> None:
        if place is None or place not in self._places:
            self._holder.now()  # raises ``ForkedProcess`` in a forked child
            raise errors.NotHolder(
                f"double barrier {self.name!r} was not entered in this task or thread; call enter() before leave()"
            )
        try:
            # Mark the place as this caller's, so that a concurrent ``leave`` picks another party's place.
            self._places.add(place, Here.scope())
            wait_for(self._holder, Leave(self.name, place, wait_timeout), wait_timeout)
        except BaseException as error:
            if not _has_ended_wait(error):
                with despite_lost_holds():
                    self._holder.submit_soon(Depart(self.name, place))
            self._places.discard(place)
            raise
        self._places.discard(place)

    def info(self) -> BarrierInfo:
        """Return the number of parties, and how many of them are inside or waiting to enter."""
        found = self._holder.query(AskDouble(self.name))
        return BarrierInfo(self.name, self._parties, 0, 0, False) if found is None else found

    def __enter__(self) -> Self:
        frame = sys._getframe(1)
        places: list[int] = []
        try:
            self._enter(None, places.append)
            self._blocks[frame] = places[0]
            return self
        except BaseException:
            for place in places:
                self._depart(place)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                self._leave(self._left_here(), None)
            else:
                self._depart(self._left_here())
        except BaseException:
            # Ctrl-C may have interrupted the call before ``Leave`` was sent.
            self._depart(self._blocks.get(sys._getframe(1)))
            raise
        finally:
            self._blocks.pop(sys._getframe(1), None)

    def _left_here(self) -> int | None:
        """Return the id that the caller got on entering the barrier, for the ``with`` block that is now exiting.

        A ``with`` block inside a generator can start in one task or thread and end in another. The id is therefore
        looked up by the block's stack frame first, and by the current task or thread only as a fallback.
        """
        return self._blocks.get(sys._getframe(2)) or self._mine()

    def _depart(self, place: int | None) -> None:
        """Leave the barrier without waiting for the other parties."""
        if place is not None and place in self._places:
            with despite_lost_holds():
                self._holder.submit_soon(Depart(self.name, place))
            self._places.discard(place)

    def _mine(self) -> int | None:
        return self._places.own(self._places.caller(Here.scope())) or self._places.orphan()


class CyclicBarrier:
    """A reusable barrier at which ``parties`` tasks or threads wait for each other in each round.

    ``action`` is called once per round, after all parties have arrived and before any continues. If several parties
    passed an action, only the last of them to arrive runs its action. If the action raises, the barrier stays broken
    until ``reset``, like a ``threading.Barrier``. Creating the handle does no I/O, and tasks and threads may share it.

    A failed action is never retried, and its exception is raised by ``wait`` in the party that ran it.

    The cluster deletes the barrier when nobody is waiting and the sessions of all parties from the last round have
    ended.
    """

    def __init__(
        self,
        holder: Holder,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        *,
        on_loss: OnLoss = "break",
    ) -> None:
        self.name = check_name(name)
        self._parties = check_count(parties, "parties", MAX_PARTIES)
        if action is not None:
            check_callback(action, "action", ())
        self._action = action
        self._on_loss = check_on_loss(on_loss, "on_loss")
        self._holder = holder

    @paced
    def wait(self, timeout: float | timedelta | None = None) -> int:
        """Wait until all parties have arrived, and return this party's arrival index, starting at 0.

        A timeout or a cancellation breaks the barrier for all parties. However, a call with ``timeout=0`` that would
        have to wait fails without breaking the barrier.

        Raises ``BrokenBarrier`` if the barrier is broken. The error's ``who`` is the party that was lost or gave up.
        Raises ``Mismatch`` if the barrier is in use with different options.

        - ``timeout``: How many seconds to wait before raising ``WaitTimeout``. None waits forever.
        """
        wait_timeout = check_patience(timeout)
        attempt = next_attempt()
        command = Arrive(
            self.name,
            self._parties,
            self._on_loss,
            self._action is not None,
            self._holder.whoami(),
            wait_timeout,
            attempt,
        )
        give_up = GiveUp(self.name, attempt)
        try:
            arrived = wait_for(self._holder, command, wait_timeout, give_up)
            if arrived.act:
                self._act(arrived, give_up)
            return arrived.index
        except BaseException as error:
            if not _has_ended_wait(error):
                with despite_lost_holds():
                    self._holder.submit_soon(give_up)
            raise

    def reset(self) -> None:
        """Reset the barrier to its initial state. Current waiters get ``BrokenBarrier``."""
        self._holder.submit(Reset(self.name))

    def abort(self) -> None:
        """Break the barrier, so that current and future waiters get ``BrokenBarrier`` until ``reset``."""
        with despite_lost_holds():
            self._holder.submit(Abort(self.name, self._parties, self._on_loss))

    def info(self) -> BarrierInfo:
        """Return the number of parties, how many are waiting, and whether the barrier is broken."""
        found = self._holder.query(AskCyclic(self.name))
        return BarrierInfo(self.name, self._parties, 0, 0, False) if found is None else found

    def _act(self, arrived: Arrived, give_up: Command[None]) -> None:
        assert self._action is not None
        try:
            must_have_run(self._action())
        except BaseException:
            with despite_lost_holds():
                self._holder.submit_soon(give_up)
            raise
        wait_for(self._holder, Acted(self.name, arrived.act), None, give_up)


def _has_ended_wait(error: BaseException) -> bool:
    """Return whether ``error`` shows that the cluster has ended a wait, so that there is nothing to undo."""
    return isinstance(error, errors.Refused | errors.WaitTimeout) and not error.is_local_refusal
