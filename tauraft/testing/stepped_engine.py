"""The real engine on a clock that the test controls. ``MemoryCluster`` and ``SimulatedCluster`` run on it.

``advance`` moves the simulated clock in steps. It waits until all tasks are blocked, jumps to the next deadline, and
repeats. Before each jump it also waits, in real time, for the application's jobs and workers (``running_code``).
A ``MemoryCluster`` leaves out the steps in which nothing is due (``idle_time``).

On a simulated network, messages arrive only after a delay, so a call could never finish on a stopped clock. With
``passes_in_calls``, the clock therefore also runs while a caller waits for an answer. It runs, too, while the test's
thread waits for an event from a watch or a signal. If such a wait has no timeout, the clock advances by at most
``LONGEST_CALL_S``.

A caller is woken only when the engine is idle, so its next call never races with the engine. That makes a
single-threaded test deterministic. During shutdown, the engine waits for plugins' hooks in real time.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final

import trio
import trio.testing

from tauraft.client.waiters import NEVER, Request, Submission
from tauraft.engine.bridge.calls import Call, Completions, Mailbox, Reply, Waiter
from tauraft.engine.engine import Engine
from tauraft.limits import SECOND_NS
from tauraft.simulator.clock import AlarmClock
from tauraft.testing.running_code import RunningCode
from tauraft.types import as_seconds

START_S: Final = 1_000.0  # real monotonic clocks do not start at zero either
EPOCH_NS: Final = 1_700_000_000 * SECOND_NS
LONGEST_CALL_S: Final = 120.0
HOOKS_AT_END_S: Final = 5.0  # how long to wait for shutdown hooks, in real time, as a real node does
# The longest wait, in real time, for the engine to become idle. It may never do so if it has stopped, or if it is
# waiting for the test's thread.
SETTLE_S: Final = 1.0
POLL_S: Final = 0.0005  # how often the engine checks whether the application's code is still running
ROUNDING_S: Final = 10e-6  # a replica wakes slightly after a deadline, and times this close count as the same moment


class SteppedClock(AlarmClock):
    """The clock of trio's event loop. It also implements ``replica.clock.Clock`` for the rest of tauraft.

    When no task can run, it jumps to the next deadline if ``may_jump_to`` allows that. Otherwise it waits to be moved.
    """

    def __init__(self, may_jump_to: Callable[[float], bool]) -> None:
        super().__init__(START_S)
        self._may_jump_to = may_jump_to
        self.skipped_ns = 0  # the idle time that has passed for tauraft, but not for trio

    def deadline_to_sleep_time(self, deadline: float) -> float:
        alarm_s = self.next_alarm_s()
        next_s = min(deadline, alarm_s)
        if next_s > self.now_s:
            if next_s == math.inf or not self._may_jump_to(next_s):
                return 999_999.0
            self.now_s = next_s
        while alarm_s <= self.now_s:
            self.ring_next()
            alarm_s = self.next_alarm_s()
        return 0.0

    def until_next_s(self) -> float:
        """Return the time until the next deadline or alarm, or infinity."""
        return min(trio.lowlevel.current_statistics().seconds_to_next_deadline, self.next_alarm_s() - self.now_s)

    def monotonic_ns(self) -> int:
        return int(self.now_s * SECOND_NS) + self.skipped_ns

    boottime_ns = monotonic_ns

    def boot_clock_id(self) -> str:
        return ""  # no other process reads this clock

    def wall_ns(self) -> int:
        return EPOCH_NS + self.monotonic_ns()


class _Completions(Completions):
    def __init__(self, engine: SteppedEngine) -> None:
        super().__init__(engine._request_flush)
        self._engine = engine

    def complete(self, waiter: Waiter) -> None:
        self._engine.call_ended(waiter)
        complete = super().complete
        self._engine.when_idle(lambda: complete(waiter))

    def pass_time(self, has_come: Callable[[], bool], timeout: float | None) -> float | None:
        return self._engine.pass_time(has_come, timeout)

    def note_wait(self, waiter: Waiter, timeout: float | None) -> None:
        self._engine.running_code.note_wait(waiter, timeout)

    def note_ttl(self, ttl_s: float) -> None:
        self._engine.running_code.note_ttl(ttl_s)


class SteppedEngine(Engine):
    """An engine that runs on a ``SteppedClock``, as described in the module's docstring."""

    def __init__(self, *, passes_in_calls: bool, entropy: Callable[[int], bytes]) -> None:
        self.time = SteppedClock(self._may_jump_to)
        # Without a memory limit, the nodes get no automatic quota, so tests behave the same on every machine.
        super().__init__(self.time, loop_clock=self.time, entropy=entropy, memory_limit=lambda: None)
        self.completions = _Completions(self)
        self.running_code = RunningCode(lambda scope: any(user.work.is_in(scope) for user in self.users.copy()))
        self.skip_idle: Callable[[float], float] = lambda most_s: 0.0  # see ``IdleTime.skip``
        self._passes_in_calls = passes_in_calls
        self._test_thread = threading.current_thread()
        # The start time of each pending call, and its reply if it has one. Only the engine's thread uses this.
        self._under_way: dict[int, tuple[float, Reply | None]] = {}
        self._advances: list[tuple[float, Callable[[], bool]]] = []  # the arguments of each running ``_advance``
        self._is_called = trio.Event()
        self._idle_calls: list[Callable[[], object]] = []
        self._is_idle_wanted = trio.Event()
        self._has_run = False
        self._waits_for_threads_until = 0.0  # in real time

    def start(self) -> None:
        super().start()
        self.running_code.follow_starts()
        self.post(lambda _: self.spawn(self._call_when_idle, lambda result, error: None), None)
        if self._passes_in_calls:
            self.pass_in_calls()

    # Called from any thread.

    def pass_in_calls(self) -> None:
        """From now on, advance the simulated clock from timer to timer while a caller waits for an answer."""
        self.post(lambda _: self.spawn(self._pass_in_calls, lambda result, error: None), None)

    def begin_closing(self) -> None:
        """Let simulated time pass during shutdown, except while a worker thread runs.

        Plugins' shutdown hooks run in worker threads, in real time. If the simulated clock kept running meanwhile, it
        would jump straight to a hook's timeout.
        """
        self._waits_for_threads_until = time.monotonic() + HOOKS_AT_END_S
        self.running_code.close()
        self.pass_in_calls()

    def post(self, call: Call, argument: Any, /) -> None:
        if isinstance(argument, Reply):
            super().post(partial(self._take_call, call), argument)
            if argument.mailbox is None:
                self.running_code.note_wait(argument, None)
        elif self._passes_in_calls and threading.current_thread() is self._test_thread:
            self._post_and_settle(call, argument)
        else:
            super().post(call, argument)

    def post_from_loop(self, call: Call, argument: Any, mailbox: Mailbox, /) -> None:
        super().post_from_loop(call, argument, mailbox)
        if isinstance(argument, Reply):
            self.running_code.note_wait(argument, None)

    def _post_and_settle(self, call: Call, argument: Any) -> None:
        """Post a call that has no reply, such as a lock's release, and wait until the engine is idle again.

        Without the wait, the test's next call would race with the engine's work on the posted call.
        """
        is_idle = threading.Event()

        def run(argument: Any) -> None:
            self.when_idle(is_idle.set)
            call(argument)

        super().post(run, argument)
        if not self._has_run:
            is_idle.wait(SETTLE_S)

    def do(self, task: Callable[[], Awaitable[Any]], *, passes: bool = False, has_timeout: bool = False) -> Any:
        """Run ``task`` in the engine and return its result.

        If ``passes`` is true, the simulated clock advances while the task waits. It stops after ``LONGEST_CALL_S``,
        unless ``has_timeout`` says that the task ends by itself.
        """
        ended = threading.Event()
        told: list[tuple[Any, BaseException | None]] = []

        def done(result: Any, error: BaseException | None) -> None:
            self._under_way.pop(id(ended), None)
            told.append((result, error))
            self.when_idle(ended.set)

        def begin(_: None) -> None:
            if passes:
                self._under_way[id(ended)] = math.inf if has_timeout else self.time.now_s, None
            self.spawn(task, done)

        super().post(begin, None)
        while not ended.wait(0.2):
            self.must_be_usable()
        result, error = told[0]
        if error is not None:
            raise error
        return result

    def advance(self, seconds: float | timedelta) -> None:
        seconds = as_seconds(seconds)
        if not seconds >= 0:
            raise ValueError(f"seconds must not be negative, got {seconds!r}")
        with self.running_code.advancing():
            self.do(lambda: self._advance(self.time.now_s + seconds))

    def pass_time(self, has_come: Callable[[], bool], timeout: float | None) -> float | None:
        """Advance the clock until ``has_come()`` is true, or by at most ``timeout`` seconds.

        Return how many seconds the caller should still wait in real time. Only the test's thread advances the clock.
        Other threads wait in real time, because the run would not be deterministic if they moved the clock too.
        """
        is_test = threading.current_thread() is self._test_thread
        if not (self._passes_in_calls and is_test) or self._has_run or timeout == 0:
            return timeout
        seconds = LONGEST_CALL_S if timeout is None else timeout + ROUNDING_S
        self.do(lambda: self._advance(self.time.now_s + seconds, has_come))
        return None if timeout is None else 0

    # Called in the engine's thread.

    def _take_call(self, call: Call, reply: Reply) -> None:
        """Record a call in ``_under_way``, and start it.

        The simulated clock may jump ahead while ``_under_way`` has an entry. Recording the call earlier, when it is
        posted to the engine, would let the clock jump before the call has started.
        """
        # A reply is posted once to start the call, and a second time if its caller stops waiting.
        if not reply.is_done and self._under_way.pop(id(reply), None) is None:
            self._under_way[id(reply)] = self.time.now_s, reply
        call(reply)

    def when_idle(self, call: Callable[[], object]) -> None:
        if self._has_run:
            call()
            return
        self._idle_calls.append(call)
        self._is_idle_wanted.set()

    async def _call_when_idle(self) -> None:
        while True:
            await self._is_idle_wanted.wait()
            self._is_idle_wanted = trio.Event()
            await trio.testing.wait_all_tasks_blocked()
            self._call_all()

    def _call_all(self) -> None:
        calls, self._idle_calls = self._idle_calls, []
        for call in calls:
            call()

    async def _run(self) -> None:
        self.running_code.follow_starts()
        try:
            await super()._run()
        finally:
            self.running_code.close()
            self._has_run = True
            self._call_all()

    def call_ended(self, waiter: Waiter) -> None:
        self._under_way.pop(id(waiter), None)

    def _drain(self) -> None:
        super()._drain()
        if self._under_way:
            self._is_called.set()

    async def _measure_lag(self) -> None:
        """Do nothing. Simulated time waits for every task, so the event loop never lags."""

    async def _advance(self, target_s: float, is_over: Callable[[], bool] = lambda: False) -> None:
        arguments = target_s, is_over
        self._advances.append(arguments)
        try:
            while True:
                await self._settle(is_over)
                if is_over():
                    return
                # A skip would not count towards the target of another thread's advance.
                may_skip = len(self._advances) == 1 and not self.has_posts() and not self.running_code.has_new_thread()
                if may_skip and (skipped_s := self.skip_idle(target_s - self.time.now_s)):
                    self.running_code.note_passing(skipped_s)
                    target_s -= skipped_s
                    continue
                wait_s = self.time.until_next_s()
                if self.time.now_s + wait_s > target_s + ROUNDING_S:
                    break
                self._jump(wait_s)
            self.running_code.note_passing(max(0.0, target_s - self.time.now_s))
            self.time.now_s = max(self.time.now_s, target_s)
            await self._settle(is_over)
        finally:
            self._advances.remove(arguments)

    def _may_jump_to(self, time_s: float) -> bool:
        """Return whether the clock may jump without waking ``_advance``, which saves every second pass of the loop.

        That pass polls for input from real threads and sockets, and serves callers. A simulated network needs neither
        while the test only lets time pass.
        """
        if not self._passes_in_calls or len(self._advances) != 1:
            return False
        if self._under_way or self._idle_calls or self.has_posts() or not self.running_code.is_empty:
            return False
        target_s, is_over = self._advances[0]
        return time_s <= target_s and not is_over()

    async def _settle(self, is_over: Callable[[], bool]) -> None:
        """Wait until neither the engine nor the application's code can go on without time, or until ``is_over()``."""
        await trio.testing.wait_all_tasks_blocked()
        waited_s = 0.0
        while not self.running_code.is_empty and not is_over():
            self._call_all()  # a caller whose answer is ready does not count as waiting
            if not self.running_code.is_busy(waited_s):
                return
            began_s = time.monotonic()
            time.sleep(POLL_S)
            if self.has_posts():  # a caller's event loop may not have woken the engine yet
                self._drain()
            await trio.testing.wait_all_tasks_blocked()
            waited_s = time.monotonic() - began_s

    async def _pass_in_calls(self) -> None:
        while True:
            await self._is_called.wait()
            self._is_called = trio.Event()
            while self._is_call_waiting():
                await self._settle(lambda: not self._is_call_waiting())
                wait_s = self.time.until_next_s()
                if not self._is_call_waiting() or wait_s == math.inf:
                    break
                if self._waits_for_a_thread():
                    await trio.to_thread.run_sync(time.sleep, 0.001, limiter=trio.CapacityLimiter(1))
                else:
                    self._jump(wait_s)

    def _waits_for_a_thread(self) -> bool:
        is_busy = trio.to_thread.current_default_thread_limiter().borrowed_tokens > 0
        return is_busy and time.monotonic() < self._waits_for_threads_until

    def _is_call_waiting(self) -> bool:
        return any(
            self.time.now_s - began < LONGEST_CALL_S or _has_timeout(reply) for began, reply in self._under_way.values()
        )

    def _jump(self, wait_s: float) -> None:
        if wait_s > 0:
            self.running_code.note_passing(wait_s)
            # Advance by at least the smallest float step. Otherwise rounding could keep the clock just short of a
            # deadline forever.
            self.time.now_s = max(self.time.now_s + wait_s, math.nextafter(self.time.now_s, math.inf))


def _has_timeout(reply: Reply | None) -> bool:
    """Return whether a call ends by itself if enough time passes."""
    return reply is not None and isinstance(reply.held, Submission | Request) and reply.held.deadline_ns < NEVER
