# Generated from tauraft_primitives.barriers.handle by `python -m tauraft.twin`; change that file, not this one.
"""The handles of meeting points: ``Gate``, ``Latch``, ``DoubleBarrier``, ``CyclicBarrier``.

Each wait is one command, which waits in the cluster; one commit wakes all who wait. If a wait ends early (by a timeout, a cancellation,
Ctrl-C), it is withdrawn. Each class says what that means for the others.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Self

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.checks import check_count
from tauraft.handle import Here, Holder, check_callback, check_name, check_patience, must_have_run
from tauraft.holds.blocking import next_attempt, wait_for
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
    """A gate by name, closed at first. It stays open when the process that opened it ends. Made without I/O; may be shared by tasks and
    threads."""

    def __init__(self, holder: Holder, name: str) -> None:
        self.name = check_name(name)
        self._holder = holder

    def open(self) -> None:
        """Let everybody pass, now and later, until it is closed. Does nothing if it is open."""
        self._holder.submit(OpenGate(self.name))

    def close(self) -> None:
        """From now on ``wait`` waits."""
        self._holder.submit(CloseGate(self.name))

    def is_open(self) -> bool:
        """Whether ``wait`` would return at once."""
        return (self.info()).is_open

    def wait(self, timeout: float | None = None) -> None:
        """Wait until it is open. Raises ``WaitTimeout``."""
        wait_timeout = check_patience(timeout)
        wait_for(self._holder, PassGate(self.name, self._holder.whoami(), wait_timeout), wait_timeout)

    def info(self) -> GateInfo:
        """Whether it is open, and who waits."""
        return self._holder.query(AskGate(self.name))


class Latch:
    """Opens for good when it has been counted down ``count`` times. Made without I/O; may be shared by tasks and threads.

    Counts of a process stay when it ends. An open latch stays open until ``reset``.
    """

    def __init__(self, holder: Holder, name: str, count: int) -> None:
        self.name = check_name(name)
        self._count = check_count(count, "count", MAX_COUNT)
        self._holder = holder

    def count_down(self, n: int = 1) -> int:
        """Count ``n`` down. Returns what is left, at least 0. Raises ``Mismatch`` if the latch was made with another count."""
        return self._holder.submit(CountDown(self.name, self._count, n))

    def wait(self, timeout: float | None = None) -> None:
        """Wait until nothing is left to count. Raises ``WaitTimeout``, ``Mismatch``, and ``BrokenBarrier`` when it is reset."""
        wait_timeout = check_patience(timeout)
        wait_for(
            self._holder, AwaitLatch(self.name, self._count, self._holder.whoami(), wait_timeout), wait_timeout
        )

    def reset(self) -> bool:
        """Start anew. Those who wait get ``BrokenBarrier``. Returns False if nobody had counted or waited."""
        return self._holder.submit(ResetLatch(self.name))

    def info(self) -> LatchInfo:
        """What is left, and who waits."""
        found = self._holder.query(AskLatch(self.name))
        return LatchInfo(self.name, self._count, self._count, ()) if found is None else found


class DoubleBarrier:
    """All enter together and leave together. Made without I/O; may be shared by tasks and threads, each of which is a party.

    ``with barrier:`` enters and leaves. A body that raises leaves without waiting for the others.
    """

    def __init__(self, holder: Holder, name: str, parties: int, *, on_loss: OnLoss = "break") -> None:
        self.name = check_name(name)
        self._parties = check_count(parties, "parties", MAX_PARTIES)
        self._on_loss = check_on_loss(on_loss, "on_loss")
        self._holder = holder
        self._places: list[tuple[object, int]] = []  # (task or thread, place)
        self._blocks: dict[FrameType, int | None] = {}  # by the frame of the ``with``

    def enter(self, timeout: float | None = None) -> None:
        """Wait until all parties have entered. Raises ``WaitTimeout``: not entered; ``BrokenBarrier``; ``Mismatch``."""
        wait_timeout = check_patience(timeout)
        attempt = next_attempt()
        scope = Here.scope()
        command = Enter(self.name, self._parties, self._on_loss, self._holder.whoami(), wait_timeout, attempt)

        def entered(found: Entered) -> None:
            self._places.append((scope, found.place))

        wait_for(self._holder, command, wait_timeout, GiveBackPlace(self.name, attempt), entered)

    def leave(self, timeout: float | None = None) -> None:
        """Wait until all who are in leave. Raises ``BrokenBarrier`` when one of them was lost, ``WaitTimeout``, ``NotHolder``.

        After it, this party has left in any case, and nobody waits for it.
        """
        self._leave(self._mine(), check_patience(timeout))

    def _leave(self, place: int | None, wait_timeout: float | None) -> None:
        if place is None:
            self._holder.now()  # raises ``ForkedProcess`` in a forked child
            raise errors.NotHolder(f"double barrier {self.name!r} was not entered here; nothing changed")
        try:
            wait_for(self._holder, Leave(self.name, place, wait_timeout), wait_timeout)
        except BaseException as error:
            if not isinstance(error, errors.Refused | errors.WaitTimeout):
                self._holder.submit_soon(Depart(self.name, place))
            self._forget(place)
            raise
        self._forget(place)

    def info(self) -> BarrierInfo:
        """How many parties there are, and how many wait to get in or are in."""
        found = self._holder.query(AskDouble(self.name))
        return BarrierInfo(self.name, self._parties, 0, 0, False) if found is None else found

    def __enter__(self) -> Self:
        before = len(self._places)
        frame = sys._getframe(1)
        try:
            self.enter()
            self._blocks[frame] = self._mine()
            return self
        except BaseException:
            if len(self._places) > before:
                self._depart(self._mine())
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                self._leave(self._left_here(), None)
        finally:
            self._depart(self._left_here())
            self._blocks.pop(sys._getframe(1), None)

    def _left_here(self) -> int | None:
        """The place of the block that is being left. It is found by its frame, as a generator may end in another task or thread than it
        began in."""
        return self._blocks.get(sys._getframe(2), self._mine())

    def _depart(self, place: int | None) -> None:
        """Leave without waiting."""
        if place is not None and any(place == entered for _, entered in self._places):
            self._holder.submit_soon(Depart(self.name, place))
            self._forget(place)

    def _mine(self) -> int | None:
        scope = Here.scope()
        return next((place for where, place in reversed(self._places) if where == scope), None)

    def _forget(self, place: int) -> None:
        self._places[:] = [entry for entry in self._places if entry[1] != place]


class CyclicBarrier:
    """``parties`` wait for each other, again and again. Made without I/O; may be shared by tasks and threads.

    ``action`` is called once in each round, when all have arrived and before anyone continues, by the last party that has one. If it
    raises, the barrier breaks, and stays broken until ``reset``, like a ``threading.Barrier``.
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

    def wait(self, timeout: float | None = None) -> int:
        """Wait until all parties have arrived. Returns the order of arrival, from 0.

        Raises ``BrokenBarrier``, whose ``who`` is the party that was lost or gave up, and ``Mismatch``. A timeout
        (``WaitTimeout``) or a cancellation breaks the barrier for all. ``timeout=0`` does not: then this party has not arrived.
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
        except (errors.Refused, errors.WaitTimeout):
            raise  # the cluster knows that this wait has ended
        except BaseException:
            self._holder.submit_soon(give_up)
            raise

    def reset(self) -> None:
        """Start anew, with the parties of this handle. Those who wait get ``BrokenBarrier``."""
        self._holder.submit(Reset(self.name))

    def abort(self) -> None:
        """Break it: everybody who waits gets ``BrokenBarrier``, until ``reset``."""
        self._holder.submit(Abort(self.name, self._parties, self._on_loss))

    def info(self) -> BarrierInfo:
        """How many parties there are, how many wait, and whether it is broken."""
        found = self._holder.query(AskCyclic(self.name))
        return BarrierInfo(self.name, self._parties, 0, 0, False) if found is None else found

    def _act(self, arrived: Arrived, give_up: Command[None]) -> None:
        assert self._action is not None
        try:
            must_have_run(self._action())
        except BaseException:
            self._holder.submit_soon(give_up)
            raise
        wait_for(self._holder, Acted(self.name, arrived.act), None, give_up)
