"""Records which holds' ``with`` blocks enclose the running code, so that a lost block's calls can be refused (SAFETY 81).

The record is a context variable, which a task inherits from the code that starts it. A generator can be resumed in
another context, so its blocks are also recorded by its frame. ``facade.engine_tenure`` decides when a block's calls
are refused.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar, Token
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import FrameType
from typing import Any, Final
from weakref import ref

from tauraft import errors


class _Reference(ref["RunningBlock"]):
    """The reference to a block that all contexts share. It is weak, because a context can outlive a block by far."""

    __slots__ = ("lost_block",)
    lost_block: RunningBlock  # keeps a block that has ended without its hold, for as long as its tasks live


_enclosing: Final[ContextVar[tuple[_Reference, ...]]] = ContextVar("tauraft_blocks", default=())
# The running blocks of each generator, oldest first.
_in_generators: Final[dict[FrameType, list[RunningBlock]]] = {}
# The blocks of generators that ``despite_lost_holds`` has set aside.
_ignored: Final[ContextVar[tuple[ref[RunningBlock], ...]]] = ContextVar("tauraft_ignored_blocks", default=())
# These functions enter a block on behalf of their caller.
_ENTERING: Final = frozenset(
    {"__enter__", "__aenter__", "enter_context", "enter_async_context", "block_begins", "body_begins"}
)


class RunningBlock:
    """One ``with`` block of the hold ``tenure``. It encloses the code that creates it, until any thread calls ``end``.

    ``error`` builds the error with which the hold's ``check()`` reports a loss. The block also encloses the tasks that
    it starts, unless ``is_here()`` returns False in them.
    """

    __slots__ = (
        "__weakref__", "_entry", "_error", "_generators", "has_ended", "has_orphans", "is_here", "tenure",
        "was_disrupted",
    )  # fmt: skip

    def __init__(
        self, tenure: Any, error: Callable[[], errors.TauraftError] | None, is_here: Callable[[], bool] | None = None
    ) -> None:
        self.tenure = tenure
        self.is_here = is_here
        self.was_disrupted = False  # a call from this block was refused because a claim was lost
        self.has_ended = False
        self.has_orphans = False  # it has ended without its hold, and still encloses the tasks that it has started
        self._error = error
        self._entry: Token[tuple[_Reference, ...]] | None = _enclosing.set((*_references_here(), _Reference(self)))
        self._generators = tuple(_entering_generators(sys._getframe(1)))
        for frame in self._generators:
            _in_generators.setdefault(frame, []).append(self)

    def end(self, *, is_lost: bool) -> None:
        """Stop enclosing the caller. If the hold ``is_lost``, go on enclosing the tasks that the block has started."""
        entry, self._entry = self._entry, None
        if is_lost and entry is not None and self.is_here is None:
            self._leave_orphans(entry)
        self.has_ended = True
        generators, self._generators = self._generators, ()
        for frame in generators:
            _in_generators[frame].remove(self)
            if not _in_generators[frame]:
                del _in_generators[frame]

    def _leave_orphans(self, entry: Token[tuple[_Reference, ...]]) -> None:
        references = _enclosing.get()
        try:
            _enclosing.reset(entry)
        except ValueError:
            return  # the block began in another context, which cannot be freed from here
        _enclosing.set(tuple(reference for reference in references if reference() is not self))
        for reference in references:
            if reference() is self:
                reference.lost_block, self.has_orphans = self, True

    def loss(self) -> errors.TauraftError:
        if self._error is not None:
            return self._error()
        return errors.LockLost(f"this `with` block has lost its hold. Cause: {self.tenure.why_lost}")

    def refusal(self) -> errors.TauraftError:
        error = self.loss()
        advice = (
            "This task was started in the block that lost it, so all its calls are refused. Start a task that must "
            "outlive a block outside that block, or"
            if self.has_orphans
            else "Exit the block, and acquire it again. To clean up deliberately,"
        )
        error.args = (
            f"{error}. Nothing was sent. {advice} make the call inside `with tauraft.handle.despite_lost_holds():`",
        )
        error.is_local_refusal = True
        return error


class StoppableRun(RunningBlock):
    """The block of a cron run, whose loss also ends its waits, on every cluster object.

    It records what decides whether the run's result still counts after a lost session (SAFETY 88).
    """

    __slots__ = ("has_seen_loss", "unconfirmed", "waiting_kinds")

    def __init__(self, tenure: Any, error: Callable[[], errors.TauraftError] | None) -> None:
        self.has_seen_loss = False
        # An item for each unanswered ``submit_soon``. Unlike a counter, a list needs no lock between threads.
        self.unconfirmed: list[None] = []
        self.waiting_kinds: tuple[type, ...] = ()  # see ``note_wait``
        super().__init__(tenure, error)


def blocks_here() -> Sequence[RunningBlock]:
    """Return the blocks that enclose the calling code, outermost first."""
    blocks = []
    for reference in _enclosing.get():
        block = reference()
        if block is not None and _encloses_caller(block):
            blocks.append(block)
    if _in_generators:
        known = {*blocks, *[reference() for reference in _ignored.get()]}
        blocks += [block for block in _blocks_on_stack() if block not in known and _encloses_caller(block)]
    return blocks


def _encloses_caller(block: RunningBlock) -> bool:
    return (not block.has_ended or block.has_orphans) and (block.is_here is None or block.is_here())


def _references_here() -> list[_Reference]:
    return [one for one in _enclosing.get() if (block := one()) is not None and _encloses_caller(block)]


def _blocks_on_stack() -> dict[RunningBlock, None]:
    """Return the blocks of the generators that are running the calling code, outermost first."""
    blocks: list[RunningBlock] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame in _in_generators:
            blocks[:0] = _in_generators.get(frame, ())
        frame = frame.f_back
    return dict.fromkeys(blocks)


def _entering_generators(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the generators that may yield inside the block that ``frame`` is entering.

    There are several if one generator wraps another, for example with ``@contextmanager``. The search ends at the first
    ordinary function or coroutine, because the block lies within it, and it always runs in one context.
    """
    kinds = CO_GENERATOR | CO_ASYNC_GENERATOR
    while frame is not None:
        code = frame.f_code
        if code.co_flags & kinds:
            yield frame
        elif code.co_name not in _ENTERING:
            return
        if code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR):
            kinds = CO_ASYNC_GENERATOR  # a plain generator below async code is trio's loop, which runs all tasks
        frame = frame.f_back


def refuse_if_lost(blocks: Sequence[RunningBlock], caller: object, change: object) -> None:
    """Raise the error of the outermost of ``blocks`` that forbids a call. ``EngineTenure.binds`` has the arguments."""
    refusing = [block for block in blocks if block.tenure.binds(caller, change, is_orphan=block.has_orphans)]
    if refusing:
        if any(block.tenure.kind == "claim" for block in refusing):
            for block in blocks:
                block.was_disrupted = True
        raise refusing[0].refusal()


def ending_waits(blocks: Sequence[RunningBlock]) -> StoppableRun | None:
    """Return the innermost of ``blocks`` whose loss ends its waits, or None."""
    for block in reversed(blocks):
        if isinstance(block, StoppableRun) and block.tenure.is_own:  # a forked child cannot learn of the loss
            return block
    return None


def note_loss_seen(blocks: Sequence[RunningBlock]) -> None:
    """Record that the code in ``blocks`` has seen a failure, which may come from its run's loss (SAFETY 88)."""
    run = ending_waits(blocks)
    if run is not None and run.tenure.refuses_calls:
        run.has_seen_loss = True


def note_wait(command: object) -> None:
    """Record that the caller is about to wait with ``command``. Its class does not show that it differs from a write."""
    block = ending_waits(blocks_here())
    if block is not None and type(command) not in block.waiting_kinds:
        block.waiting_kinds += (type(command),)


class despite_lost_holds:  # named like a function, as contextlib's classes are
    """A context manager whose body may call the cluster even if an enclosing ``with`` block has lost its hold.

    A handle uses this to renew, release or undo something. ``AsyncHold``, ``acquire_hold`` and ``wait_for`` already do.
    """

    __slots__ = ("_ignoring", "_token")

    def __enter__(self) -> None:
        blocks = blocks_here()
        self._token = _enclosing.set(()) if blocks else None
        self._ignoring = _ignored.set((*_ignored.get(), *map(ref, blocks))) if blocks and _in_generators else None

    def __exit__(self, *exc: object) -> None:
        if self._token is not None:
            with suppress(ValueError):  # the garbage collector closes an abandoned coroutine in another context
                entered = _references_here()  # an ``ExitStack`` can keep these open beyond the body
                _enclosing.reset(self._token)
                if entered:
                    _enclosing.set((*_references_here(), *entered))
                if self._ignoring is not None:
                    _ignored.reset(self._ignoring)
            if any(isinstance(item, errors.TauraftError) for item in exc):
                note_loss_seen(blocks_here())  # the call that failed could not see its run
