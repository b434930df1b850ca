"""The objects that the engine thread shares with callers on other threads and event loops.

``SignalState`` is a flag that is set once. Any thread may read it, and any loop may wait for it. A ``Feed`` delivers
items in order. Waiting for an item and taking it are separate calls, so a cancelled wait loses nothing.
A ``Work`` is a caller's token for something that a close must wait for.

``calls`` carries calls and results between the threads, ``scopes`` identifies the caller, and ``in_flight`` tracks the
unfinished work. ``SignalState`` and ``Work`` must stay in this module, because ``tauraft.handle`` exposes them.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NoReturn

from tauraft import errors
from tauraft.engine.background import close_connections, must_have_run, report_start
from tauraft.engine.bridge.calls import Completions, Waiter, mailbox_here
from tauraft.engine.claim_gate import ClaimGate
from tauraft.engine.running_blocks import blocks_here, ending_waits, note_loss_seen
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.engine.bridge.in_flight import InFlightWork


logger: Final = get_logger("tauraft.engine")
_work_numbers = count(1)


class OfThisProcess:
    """A mixin that forbids pickling, for objects such as locks that are tied to a cluster object in this process."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "this object belongs to a cluster object in this process and cannot be pickled; send names and values "
            "instead, and create a cluster object in the other process"
        )


class Awaited:
    """The base class of conditions that tasks and threads can wait for. Subclasses implement ``_has_come``.

    Waiters are stored as the keys of a dict. A dict keeps their order and removes a waiter in constant time. Most of
    these dicts are empty, and an empty dict costs the garbage collector nothing.

    This class and its subclasses use no locks. A signal handler or a finalizer may interrupt any line here and call the
    cluster. That call would deadlock if the interrupted code held a lock.

    Instead, the waiting side adds its waiter and then checks the condition. The signalling side sets the condition and
    then checks for waiters. At least one side therefore sees the other. A waiter is woken only by the side that removes
    it from the dict.
    """

    __slots__ = ("_waiters",)
    _completions: Completions | None

    def __init__(self) -> None:
        self._waiters: dict[Waiter, None] = {}

    def _has_come(self) -> bool:
        raise NotImplementedError

    async def wait(self, timeout: float | None) -> bool:
        """Wait at most ``timeout`` seconds for the condition, and return whether it holds."""
        mailbox = mailbox_here()
        waiter = Waiter(mailbox)
        try:
            if self._register(waiter):
                self._note_wait(waiter, timeout)
                await mailbox.park_for(waiter, timeout)
        finally:
            self._unregister(waiter)
        return self._has_come()

    def wait_blocking(self, timeout: float | None) -> bool:
        """Block the thread at most ``timeout`` seconds for the condition, and return whether it holds."""
        waiter = Waiter(None)
        try:
            if self._register(waiter):
                self._note_wait(waiter, timeout)
                waiter.wait_blocking(self._pass_time(timeout))
        finally:
            self._unregister(waiter)
        return self._has_come()

    def _note_wait(self, waiter: Waiter, timeout: float | None) -> None:
        if self._completions is not None:
            self._completions.note_wait(waiter, timeout)

    def _pass_time(self, timeout: float | None) -> float | None:
        return timeout if self._completions is None else self._completions.pass_time(self._has_come, timeout)

    def _register(self, waiter: Waiter) -> bool:
        """Add ``waiter``, and return True if the condition does not hold yet, so that the caller must wait."""
        self._waiters[waiter] = None
        return not self._has_come()

    def _unregister(self, waiter: Waiter) -> None:
        self._waiters.pop(waiter, None)  # the waiter is already gone if it was completed


class SignalState(OfThisProcess, Awaited):
    """A flag that is set once and never cleared. Only the engine thread calls ``set``, and any thread may wait.

    A forked child cannot know the flag's state, so waiting for it or querying it there raises ``ForkedProcess``.
    """

    __slots__ = ("_completions", "_hooks", "is_set")

    def __init__(self, completions: Completions | None) -> None:
        super().__init__()
        self.is_set = False
        self._completions = completions
        self._hooks: dict[Callable[[], object], None] = {}

    def set(self) -> None:
        if self.is_set:
            return
        self.is_set = True
        # A thread that adds a hook or a waiter after this point sees that the flag is set, and handles that itself.
        for hook in _taken_from(self._hooks):
            hook()
        for waiter in _taken_from(self._waiters):
            assert self._completions is not None
            self._completions.complete(waiter)

    @property
    def is_own(self) -> bool:
        return self._completions is None or not self._completions.is_forked

    def must_be_own(self) -> None:
        if self._completions is not None and self._completions.is_forked:
            raise errors.ForkedProcess(
                "this object belongs to the parent of this forked process; create a new one in the child"
            )

    def add_hook(self, hook: Callable[[], object]) -> None:
        """Run ``hook`` in the thread that calls ``set``, or immediately if the flag is already set.

        The hook must neither block nor raise. This is for tauraft's own code. Use ``add_callback`` for users'
        callbacks.
        """
        self._hooks[hook] = None
        if self.is_set and self._hooks.pop(hook, False) is None:
            hook()

    def remove_hook(self, hook: Callable[[], object]) -> None:
        self._hooks.pop(hook, None)

    def add_callback(self, call: Callable[[], object]) -> None:
        self.must_be_own()
        self.add_hook(partial(run_callback_in_thread, call))

    def _has_come(self) -> bool:
        return self.is_set

    def _register(self, waiter: Waiter) -> bool:
        self.must_be_own()
        return super()._register(waiter)


class _Stoppable(Awaited):
    """A condition whose waits raise when the cron run that encloses them is told to stop (SAFETY 81)."""

    __slots__ = ()

    async def wait(self, timeout: float | None) -> bool:
        with self._until_stopped() as condition:
            return await Awaited.wait(condition, timeout)

    def wait_blocking(self, timeout: float | None) -> bool:
        with self._until_stopped() as condition:
            return Awaited.wait_blocking(condition, timeout)

    @contextmanager
    def _until_stopped(self) -> Iterator[Awaited]:
        block = ending_waits(blocks_here())
        yield self if block is None else _Either(self, block.tenure)
        if block is not None and block.tenure.is_lost:
            raise block.loss()


class _Either(Awaited):
    """A condition for a single wait, which holds when ``condition`` holds or ``flag`` is set."""

    def __init__(self, condition: Awaited, flag: SignalState) -> None:
        super().__init__()
        self._condition, self._flag, self._completions = condition, flag, condition._completions

    def _has_come(self) -> bool:
        return self._flag.is_set or self._condition._has_come()

    def _register(self, waiter: Waiter) -> bool:
        self._waiter = waiter
        self._flag._hooks[self._wake] = None  # ``add_hook`` might call it here, outside the engine
        return self._condition._register(waiter) and not self._flag.is_set

    def _unregister(self, waiter: Waiter) -> None:
        self._flag.remove_hook(self._wake)
        self._condition._unregister(waiter)

    def _wake(self) -> None:
        if self._condition._waiters.pop(self._waiter, False) is None:
            assert self._flag._completions is not None
            self._flag._completions.complete(self._waiter)


class StoppableSignalState(_Stoppable, SignalState):
    """A flag for which a stopped cron run cannot wait."""

    __slots__ = ()


def _taken_from[T](things: dict[T, None]) -> Iterator[T]:
    """Remove and yield the current keys of the dict ``things``. If several threads do this, only one gets each key."""
    for thing in list(things) if things else ():
        if things.pop(thing, False) is None:
            yield thing


class Feed(_Stoppable):
    """An ordered queue of items that the engine produces and callers consume, until the engine ends it.

    The queue is unbounded, so the producer must limit how many items wait. ``put`` and ``end`` are called on the engine
    thread. The callback ``taken(size)`` runs in the consumer's thread each time the consumer takes an item.
    """

    __slots__ = ("_completions", "_error", "_is_interrupted", "_taken", "_things")
    _completions: Completions

    def __init__(self, completions: Completions, taken: Callable[[int], object]) -> None:
        super().__init__()
        self._completions = completions
        self._taken = taken
        self._things: deque[tuple[Any, int]] = deque()
        self._error: BaseException | None = None
        self._is_interrupted = False

    def put(self, thing: Any, size: int) -> None:
        self._things.append((thing, size))
        self._wake_takers()

    def end(self, error: BaseException) -> None:
        """End the feed with ``error``. Items that are already queued can still be taken."""
        if self._error is None:
            self._error = error
        self._wake_takers()

    def set_interrupted(self, is_interrupted: bool) -> None:
        """Pass True to make every wait for an item return at once, even without an item. Pass False to undo this.

        A watch uses this to wake its reader when contact with the leader is lost. Call this on the engine thread.
        """
        self._is_interrupted = is_interrupted
        if is_interrupted:
            self._wake_takers()

    def take(self) -> Any | None:
        """Return the next item, or None if there is none yet. If the feed has ended and is empty, raise its error."""
        error = self._error  # read the error first, because no item is added after it is set
        try:
            thing, size = self._things.popleft()
        except IndexError:
            if error is not None:
                note_loss_seen(blocks_here())
                raise error.with_traceback(None) from None
            return None
        if size:
            self._taken(size)
        return thing

    def _wake_takers(self) -> None:
        for waiter in _taken_from(self._waiters):
            self._completions.complete(waiter)

    def _has_come(self) -> bool:
        """Return whether the feed has an item, has ended or is interrupted, so that a consumer can stop waiting.

        Another consumer may still take the item first.
        """
        return bool(self._things) or self._error is not None or self._is_interrupted


class Work:
    """A token for one piece of unfinished work, which the cluster object waits for before it closes its session.

    Such work still has to report a result or release something. It counts as finished when ``ended`` is called or when
    this token is garbage collected.
    """

    __slots__ = ("_of", "number")

    def __init__(self, of: InFlightWork) -> None:
        self._of = of
        self.number = next(_work_numbers)

    def ended(self) -> None:
        self._of.end(self.number)

    @property
    def is_too_late(self) -> bool:
        """Whether a close has begun, and may not wait for this work. Read this right after the work has begun."""
        return self._of.is_too_late(self.number)

    def abandon(self) -> None:
        """Stop waiting for the task or thread that began this work, including for any other work that it has begun.

        Call this from another thread if that task or thread hangs. It has no effect after ``ended``.
        """
        self._of.end_scope_of(self.number)

    @property
    def _claim_gate(self) -> ClaimGate:
        return self._of.claim_gate

    def _as_claim(self, tenure: Any = None, renewal: object = None) -> None:
        """Count this work as a claim of the calling task or thread, for which a stopping application waits.

        With a ``tenure``, it no longer counts once the claim has been acknowledged in a transaction, and the stop
        keeps the claim alive with the command ``renewal``.
        """
        if tenure is not None:
            tenure.prepare_renewal(renewal)
        self._of.note_claim(self.number, tenure)

    def _drop_claim(self) -> None:
        self._of.drop_claim(self.number)

    def __del__(self, is_at_exit: Callable[[], bool] = sys.is_finalizing) -> None:
        if hasattr(self, "number") and not is_at_exit():  # ``number`` is missing if Ctrl-C interrupted ``__init__``.
            self.ended()


def run_callback_in_thread(call: Callable[[], object]) -> None:
    """Run a user's callback on a new thread.

    A slow callback would block every session of the process if it ran on the engine thread, and would block other
    callbacks if it ran on a shared thread.
    """

    def run() -> None:
        try:
            must_have_run(call())
        except SystemExit:
            logger.exception("a callback raised SystemExit, which ends only its own thread; the process keeps running")
        except BaseException:
            logger.exception("a callback failed")
        finally:
            close_connections()

    thread = threading.Thread(target=run, name="tauraft-signal", daemon=True)
    try:
        thread.start()
        report_start(thread)
    except RuntimeError:  # the process cannot start more threads, but the engine must keep running
        logger.exception("a callback was not called, because no thread could be started for it")
