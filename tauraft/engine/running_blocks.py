"""Records which holds' ``with`` blocks enclose the running code, so that a lost block's calls can be refused (SAFETY 81).

The record is a context variable, which a task inherits from the code that starts it. ``facade.tenure`` decides when a
block's calls are refused.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final
from weakref import ref

from tauraft import errors

# The references are weak, because a copy of the context can outlive a block by far.
_enclosing: Final[ContextVar[tuple[ref[RunningBlock], ...]]] = ContextVar("tauraft_blocks", default=())


class RunningBlock:
    """One ``with`` block of the hold ``tenure``. It encloses the code that creates it, until any thread sets ``has_ended``.

    ``error`` builds the error with which the hold's ``check()`` reports a loss. The block also encloses the tasks that
    it starts, unless ``is_here()`` returns False in them.
    """

    __slots__ = ("__weakref__", "_error", "has_ended", "is_here", "tenure", "was_disrupted")

    def __init__(
        self, tenure: Any, error: Callable[[], errors.TauraftError] | None, is_here: Callable[[], bool] | None = None
    ) -> None:
        self.tenure = tenure
        self.is_here = is_here
        self.was_disrupted = False  # a call from this block was refused because a claim was lost
        self.has_ended = False
        self._error = error
        _enclosing.set(tuple(map(ref, (*blocks_here(), self))))

    def loss(self) -> errors.TauraftError:
        if self._error is not None:
            return self._error()
        return errors.LockLost(f"this `with` block has lost its hold. Cause: {self.tenure.why_lost}")

    def refusal(self) -> errors.TauraftError:
        error = self.loss()
        error.args = (
            f"{error}. Nothing was sent. Exit the block, and acquire it again. To clean up deliberately, make the call "
            "inside `with tauraft.handle.despite_lost_holds():`",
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
        if block is not None and not block.has_ended and (block.is_here is None or block.is_here()):
            blocks.append(block)
    return blocks


def refuse_if_lost(blocks: Sequence[RunningBlock], caller: object, change: object) -> None:
    """Raise the error of the outermost of ``blocks`` that forbids a call. ``EngineTenure.binds`` has the arguments."""
    refusing = [block for block in blocks if block.tenure.binds(caller, change)]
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

    __slots__ = ("_token",)

    def __enter__(self) -> None:
        self._token = _enclosing.set(()) if blocks_here() else None

    def __exit__(self, *exc: object) -> None:
        if self._token is not None:
            with suppress(ValueError):  # the garbage collector closes an abandoned coroutine in another context
                entered = blocks_here()  # an ``ExitStack`` can keep these open beyond the body
                _enclosing.reset(self._token)
                if entered:
                    _enclosing.set(tuple(map(ref, (*blocks_here(), *entered))))
            if any(isinstance(item, errors.TauraftError) for item in exc):
                note_loss_seen(blocks_here())  # the call that failed could not see its run
