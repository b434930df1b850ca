"""The engine: one thread in the process, in which trio runs every replica, link and session of it.

The first facade that starts, starts it; when the last one has closed, it stops. Callers reach it by ``post`` (from any thread, never
blocks) and get results by ``Completions``; there is no other way in or out. Work that arrives in one turn is done in one turn, and all
callers that were completed in it are woken at its end.

A C call that holds the GIL stops this thread, too. So it measures how late it runs (``lag_s``), and the status reports it. While an engine
runs, the interpreter's switch interval is at most ``SWITCH_INTERVAL_S``: with the default of 5 ms, a busy caller delays every heartbeat by
that much. The first threshold of the garbage collector is at least ``COLLECT_AFTER``: with the default of 700, a busy replica had a full
collection of all that the process has loaded every 10,000 commands, 0.1 s each with the GIL held, which was a seventh of its time.

fork: the child has no engine thread. The engine that it inherited refuses calls (``post`` raises ``ForkedProcess``), and a new facade
starts a new one; sockets and locks are closed in the child by those that opened them.

A caller that awaits one command after another posts the next one within about 0.2 ms of an answer, and needs the GIL for that. So the
engine's thread releases the GIL and waits for that post, before it does work that nobody waits for (``linger``). With several processes on
one CPU, it yields the CPU to the one whose answer a caller awaits (``give_way``). docs/internals/loop.md has the gains.

It is a daemon thread, so that a forgotten ``close`` does not keep the process alive; ``atexit`` closes what is open.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final
from weakref import WeakSet, finalize

import trio

from tauraft import errors, forks
from tauraft.engine import lane
from tauraft.engine.beat import next_beat
from tauraft.engine.bridge import Call, Completions, Mailbox, Reply, begin_engine
from tauraft.engine.exits import heed_ends
from tauraft.logs import get_logger, handled_apart

logger = get_logger("tauraft.engine")
FORKED: Final = "this object was started before a fork: call its start() in the child, or make a new one there"

SWITCH_INTERVAL_S: Final = 0.0005
COLLECT_AFTER: Final = 10_000
MAX_WAITING_POSTS: Final = 200_000
LINGER_S: Final = 0.0003
FOLLOWS_S: Final = 0.0005  # within this time comes the next post of a caller that needs no answer, or much later
# it waits only if it had at most so many turns since it last did: otherwise it has other callers to serve
LONE_TURNS: Final = 8
LAG_PROBE_S: Final = 0.25
IDLE_LAG_PROBE_S: Final = 1.0
LAG_KEPT_PER_S: Final = 0.75
STOP_TIMEOUT_S: Final = 5.0
POSTS_NS: Final = 5_000_000  # that posts are taken for without a break, about,
POSTS_A_LOOK: Final = 16  # of which the time is looked at once for so many


def boottime_ns() -> int:
    """CLOCK_BOOTTIME counts while the machine is suspended; macOS's monotonic clock is the nearest there."""
    return time.clock_gettime_ns(_CLOCK)


_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class SystemClock:
    """The machine's clocks (``replica.clock.Clock``)."""

    # Without a call of ours: they are asked some fifty times for each write.
    monotonic_ns = staticmethod(time.monotonic_ns)
    boottime_ns = staticmethod(partial(time.clock_gettime_ns, _CLOCK))
    wall_ns = staticmethod(time.time_ns)


class Engine:
    """See the module's docstring. Made by ``acquire``; tests make their own.

    ``clock``, the loop's own ``loop_clock`` and ``entropy`` are the machine's unless ``tauraft.testing`` passes others.
    """

    def __init__(
        self,
        clock: Any = None,
        *,
        loop_clock: trio.abc.Clock | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self.clock: Any = SystemClock() if clock is None else clock
        self.entropy = entropy
        self._loop_clock = loop_clock
        self.completions = Completions(self._request_flush)
        self.lag_s = 0.0
        self._was_asked = False
        self.nursery: trio.Nursery
        self._is_poisoned = False
        self.users: set[Any] = set()
        self._inbox: deque[tuple[Call, Any]] = deque()
        self._is_woken = False
        self._wakers: set[int] = set()  # threads that are about to wake the loop
        self._token: trio.lowlevel.TrioToken | None = None
        self._lane: lane.Lane | None = None
        self._ringer = -1  # the descriptor that wakes the lane
        self._is_over = False
        self._is_flush_due = False
        self._flush = trio.Event()
        self._turns = 0  # turns begun and not ended: one may begin inside another
        self._at_end: list[Callable[[], object]] = []
        self._turns_since = 0  # turns since it last lingered, or could have
        self._could_linger_ns = 0  # the time of that
        self._is_answered_promptly = False  # the caller woken then posted again within ``LINGER_S``
        self._may_be_followed = False  # the last post taken said ``expect_successor``
        self._was_followed = False  # the last time, the next post came within ``FOLLOWS_S``
        self._not_awaited_ns = 0  # when such a post was taken whose successor was not waited for
        self._lingers = False  # it waits for ``_bell`` now, not for the loop's own wake-up
        self._bell: SimpleQueue[None] = SimpleQueue()
        self._stop = trio.Event()
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._main, name="tauraft-engine", daemon=True)
        self._failure: BaseException | None = None

    # ---- any thread ----

    def start(self) -> None:
        self._thread.start()
        self._ready.wait()
        if self._token is None:
            why = f"the engine did not start: {self._failure!r}"
            if {"gevent.monkey", "eventlet.patcher"} & sys.modules.keys():
                why = (
                    "gevent or eventlet has replaced this program's threads, and tauraft needs real ones: have workers that are threads or "
                    "processes (gunicorn's `gthread`, Celery's `threads` or `prefork`)"
                )
            raise errors.Shutdown(f"{why}; nothing was started") from self._failure

    def post(self, call: Call, argument: Any, /) -> None:
        """Run ``call(argument)`` in the engine's loop, after what was posted before. ``call`` must not raise."""
        self._inbox.append((call, argument))
        if not self._is_woken or (self._wakers and threading.get_ident() in self._wakers):
            self._wake_once()

    def _wake_once(self) -> None:
        """Wake the loop, once for all that post before it takes the posts.

        There is one exception. If a signal handler interrupts this thread here, posts and waits, this thread goes on only after the
        handler: so the handler wakes the loop itself.
        """
        here = threading.get_ident()
        is_interrupted = here in self._wakers
        try:
            self._wakers.add(here)
            self._is_woken = True
            self._wake()
        except BaseException:  # Ctrl-C, perhaps before the loop was woken: the next post must wake it
            self._is_woken = False
            raise
        finally:
            if not is_interrupted:
                self._wakers.discard(here)

    def post_lazily(self, call: Call, argument: Any, /) -> None:
        """As ``post``, but without waking the loop: ``call`` runs when the loop next takes posts."""
        self._inbox.append((call, argument))

    def post_from_loop(self, call: Call, argument: Any, mailbox: Mailbox, /) -> None:
        """As ``post``, from a callback of a caller's loop: the engine is woken at the end of that loop's turn, for all its tasks together; at
        once after an answer that woke one task alone.

        Only posts of that loop rely on this, because the loop may be stopped before the end of its turn.
        """
        self._inbox.append((call, argument))
        is_alone, mailbox.has_woken_one = mailbox.has_woken_one, False
        if self._is_woken or mailbox.promised_to is self:
            return
        if is_alone:
            self._wake_once()
        else:
            mailbox.promised_to = self
            mailbox.soon(partial(self._wake_after_turn, mailbox))

    def _wake_after_turn(self, mailbox: Mailbox) -> None:
        mailbox.promised_to = None
        if not self._is_woken:
            self._wake_once()

    @property
    def is_full(self) -> bool:
        return len(self._inbox) >= MAX_WAITING_POSTS

    def must_be_usable(self) -> None:
        if self.is_poisoned:
            raise errors.ForkedProcess(FORKED)
        if self._failure is not None:
            raise errors.Shutdown(f"the engine stopped: {self._failure!r}")

    def stop(self, timeout: float = STOP_TIMEOUT_S) -> None:
        """End the loop and what still runs in it. Must not be called in the engine's thread."""
        self.post(lambda _: self._stop.set(), None)
        self._thread.join(timeout)

    @property
    def has_failed(self) -> bool:
        """Has it ended by an error? The facades that used it have ended, too; new ones get another engine."""
        return self._failure is not None

    @property
    def is_engine_thread(self) -> bool:
        return threading.current_thread() is self._thread

    @property
    def is_poisoned(self) -> bool:
        """Is this a copy in a forked child?"""
        forks.notice()
        return self._is_poisoned

    def poison(self) -> None:
        self._is_poisoned = True
        self.completions.poison()

    def _wake(self) -> None:
        if self.is_poisoned:
            raise errors.ForkedProcess(FORKED)
        if self._lingers:
            self._bell.put(None)
            return
        if self._ringer >= 0:
            if self._is_over:
                self._refuse_all()
            else:
                os.eventfd_write(self._ringer, 1)
            return
        assert self._token is not None
        try:
            self._token.run_sync_soon(self._drain)
        except trio.RunFinishedError:
            self._refuse_all()

    def _refuse_all(self) -> None:
        """The loop has ended: answer all that is still posted, so that nobody waits for ever."""
        self._is_woken = False
        while self._inbox:
            _, argument = self._inbox.popleft()
            if isinstance(argument, Reply) and not argument.is_done:
                argument.complete(None, errors.Shutdown("the engine has stopped; nothing was sent"))
        self.completions.flush()

    # ---- the engine's thread ----

    def spawn(self, task: Callable[[], Awaitable[Any]], done: Callable[[Any, BaseException | None], object]) -> None:
        """Run a task of its own; ``done(result, error)`` is called when it ends."""
        self.nursery.start_soon(self._owned, task, done)

    async def _owned(
        self, task: Callable[[], Awaitable[Any]], done: Callable[[Any, BaseException | None], object]
    ) -> None:
        try:
            result = await task()
        except Exception as error:
            done(None, _only(error))
        except BaseException:
            # Cancelled, alone or in an exception group: the engine is stopping.
            done(None, errors.Shutdown("the engine is stopping"))
            raise
        else:
            done(result, None)

    def begin_turn(self) -> None:
        """Begin a turn. ``at_end_of_turn`` calls, and the waking of completed callers, wait until it ends."""
        self._turns += 1

    def end_turn(self) -> None:
        if self._turns == 1:
            self._turns_since += 1
            at_end = self._at_end
            while at_end:
                at_end.pop(0)()
            if self.completions.dirty:
                self.completions.flush()
        self._turns -= 1

    def linger(self) -> None:
        """Call it between turns, when all requests are answered: wait at most ``LINGER_S`` for the next post of the
        caller that was woken last.

        It waits only if that caller was so fast the last time, and nobody else has kept this thread busy since.
        """
        if self._turns or self._loop_clock is not None or not self.completions.have_woken():
            return
        is_worth_it = self._is_answered_promptly and self._turns_since <= LONE_TURNS and not self._is_woken
        self._turns_since = 0
        self._could_linger_ns = self.clock.monotonic_ns()
        self._is_answered_promptly = False  # until the next post comes in time
        if not is_worth_it:
            return
        self._wait_for_post(LINGER_S)
        if self._inbox:
            self._drain()

    def _wait_for_post(self, seconds: float) -> None:
        """Look into the inbox afterwards: who posted meanwhile wakes nobody else."""
        while not self._bell.empty():
            self._bell.get_nowait()  # a signal that came too late the last time
        self._lingers = True
        with suppress(Empty):
            self._bell.get(timeout=seconds)
        self._lingers = False

    def expect_successor(self) -> None:
        """Call it for a post whose caller goes on without an answer, and may post again at once, as in a loop of short ``with`` blocks.
        If it did so the last time, the turn waits for that post, at most ``FOLLOWS_S``: both then reach the cluster together.
        """
        self._may_be_followed = True

    def give_way(self) -> None:
        """Yield the CPU to another process that waits for it: nobody waits for what this one does next."""
        os.sched_yield()

    def at_end_of_turn(self, call: Callable[[], object]) -> None:
        """Run ``call`` once at the end of the present turn; outside of one, when the loop has run all tasks that are
        ready now. It must not raise.

        Starting a task for it instead would cost a whole pass of the loop.
        """
        if call not in self._at_end:
            self._at_end.append(call)
        self._request_flush()

    def _drain(self) -> None:
        # Cleared first, so that whoever posts from here on wakes the loop again.
        self._is_woken = False
        self._was_asked = True
        now_ns = self.clock.monotonic_ns()
        self._is_answered_promptly = now_ns - self._could_linger_ns < LINGER_S * 1e9
        if self._not_awaited_ns:
            self._was_followed, self._not_awaited_ns = now_ns - self._not_awaited_ns < FOLLOWS_S * 1e9, 0
        self.begin_turn()
        try:
            self._take_posts()
            if self._may_be_followed and self._loop_clock is None:
                is_alone, self._turns_since = self._turns_since <= LONE_TURNS, 0
                if self._was_followed and is_alone:
                    self._wait_for_post(FOLLOWS_S)
                    self._was_followed = bool(self._inbox)
                    self._is_woken = False
                    self._take_posts()
                else:
                    self._not_awaited_ns = now_ns
        finally:
            self.end_turn()

    def has_posts(self) -> bool:
        """Have callers posted more, which is taken next?"""
        return bool(self._inbox)

    def _take_posts(self) -> None:
        """Take what is posted by now. Of thousands of posts, others in the loop have their turn before the rest."""
        inbox = self._inbox
        ends_ns = 0
        for number in range(len(inbox)):
            if number % POSTS_A_LOOK == POSTS_A_LOOK - 1:
                now_ns = self.clock.monotonic_ns()
                ends_ns = ends_ns or now_ns + POSTS_NS
                if now_ns > ends_ns:
                    self._wake_once()
                    return
            call, argument = inbox.popleft()
            self._may_be_followed = False
            call(argument)

    def _request_flush(self) -> None:
        """For what happens outside a turn: one without tasks of its own follows."""
        if self._turns or self._is_flush_due:
            return
        if self._lane is None:
            self._flush.set()
        else:
            self._is_flush_due = True
            self._lane.soon(self._take_empty_turn)

    def _take_empty_turn(self) -> None:
        self._is_flush_due = False
        self.begin_turn()
        self.end_turn()

    def _ring(self) -> None:
        os.eventfd_read(self._ringer)
        self._drain()

    def _main(self) -> None:
        begin_engine()
        with handled_apart():
            self._run_loop()

    def _run_loop(self) -> None:
        before = sys.getswitchinterval()
        if before > SWITCH_INTERVAL_S:
            sys.setswitchinterval(SWITCH_INTERVAL_S)
        thresholds = gc.get_threshold()
        ours = thresholds
        if 0 < thresholds[0] < COLLECT_AFTER:  # 0: the collector is off
            ours = (COLLECT_AFTER, *thresholds[1:])
        gc.set_threshold(*ours)
        try:
            trio.run(self._run, clock=self._loop_clock)
        except BaseException as error:
            self._failure = error
            logger.exception("the engine stopped")
        finally:
            self._is_over = True  # first: a thread that posts from here on sees to it itself
            self._refuse_all()
            self._ready.set()
            sys.setswitchinterval(before)
            if gc.get_threshold() == ours:
                gc.set_threshold(*thresholds)

    async def _run(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        if self._loop_clock is None:
            self._begin_lane()
        try:
            async with trio.open_nursery() as nursery:
                self.nursery = nursery
                nursery.start_soon(self._end_turns)
                nursery.start_soon(self._measure_lag)
                self._ready.set()
                await self._stop.wait()
                nursery.cancel_scope.cancel()
        finally:
            if self._lane is not None:
                self._lane.end()

    def _begin_lane(self) -> None:
        self._lane = lane.begin()
        if self._lane is not None:
            self._ringer = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            # Not before: a thread may still be about to write to it, and the number would be that of another file.
            finalize(self, os.close, self._ringer).atexit = False
            self._lane.add(self._ringer, self._ring)

    async def _end_turns(self) -> None:
        """End a turn for tasks that complete callers without a turn of their own."""
        while True:
            await self._flush.wait()
            self._flush = trio.Event()
            self._take_empty_turn()

    async def _measure_lag(self) -> None:
        while True:
            # Measure seldom while nobody posts anything.
            interval = LAG_PROBE_S if self._was_asked else IDLE_LAG_PROBE_S
            self._was_asked = False
            expected = await next_beat(interval)
            late = trio.current_time() - expected
            # A stall is remembered for some seconds, so that an occasional look at the status shows it.
            self.lag_s = late if late > self.lag_s else self.lag_s * LAG_KEPT_PER_S**interval


def _only(error: BaseException) -> BaseException:
    """The exception itself, if a nursery wrapped a single one in a group."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


_guard = threading.RLock()  # a signal's handler may come to it again in the same thread, at any line
_engine: Engine | None = None
_open: WeakSet[Any] = WeakSet()


def acquire(user: Any) -> Engine:
    """The process's engine; started if necessary. ``user.close_at_exit()`` is called when the interpreter exits, unless ``release`` was
    called before.
    """
    global _engine
    forks.notice()
    with _guard:
        _open.add(user)
        engine = _engine
        if engine is not None and not engine.has_failed:
            engine.users.add(user)
            if engine is _engine:  # else a handler has just released it for the last other user
                return engine
        engine = Engine()
        engine.users.add(user)
        engine.start()
        _engine = engine
        heed_ends(_at_exit)
        return engine


def release(user: Any, engine: Engine) -> None:
    """Stops the engine when its last user releases it."""
    global _engine
    forks.notice()
    with _guard:
        _open.discard(user)
        engine.users.discard(user)
        if engine is not _engine or engine.users:
            return  # others use it; or it is the engine of the process that this one was forked from
        _engine = None
    if not engine.is_engine_thread:
        engine.stop()


def _at_exit() -> None:
    forks.notice()
    for user in list(_open):
        user.close_at_exit()


def _after_fork_in_child() -> None:
    global _guard, _engine
    inherited, _engine, _guard = _engine, None, threading.RLock()
    _open.clear()
    if inherited is not None:
        inherited.poison()


atexit.register(_at_exit)
forks.in_child(_after_fork_in_child)
