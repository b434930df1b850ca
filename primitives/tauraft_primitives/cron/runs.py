"""Runs the ticks that the cluster has assigned to this process, and reports their outcomes.

Coroutine functions run as tasks, and plain functions in worker threads or child processes. They never run on the
engine's thread.

Before it calls a job's function, this process sends ``Begin`` and waits for the cluster to confirm it. Without that
confirmation, the tick is returned to the cluster and the function is not called (SAFETY 22). The outcome of a run is
resent until the cluster accepts it or the session ends.

A run is *lost* when its session is lost, when it times out, when it is cancelled, or when ``overlap="replace"`` replaces
it. ``AsyncTick.lost`` is then set, a coroutine function is cancelled, and a child process is ended. A local deadline
(``tauraft.handle.Tenure``) ensures that the run is marked as lost before another process gets the tick. A lost run is
never reported as successful, because its function may have returned early on seeing ``lost``.

A thread cannot be stopped. One that outlives its run is *left over*, and counts only against its own job and function.
A close waits for it only until ``STOP_S`` after its run was lost.

The sync version, ``_blocking_runs.py``, is generated from this file.
"""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import wraps
from typing import Any, Final

from tauraft import errors, tracing
from tauraft.handle import (
    AsyncCalls,
    AsyncHere,
    AsyncHolder,
    AsyncLossGuard,
    AsyncSignal,
    AsyncTasks,
    Recall,
    Tenure,
    Work,
    in_words,
)
from tauraft_primitives.cron.callbacks import AsyncCallbacks
from tauraft_primitives.cron.child import STOP_S, Child, InChild, Outcome
from tauraft_primitives.cron.messages import (
    MAX_ERROR_BYTES,
    MAX_RUNS_OF_FUNCTION,
    Assigned,
    AwaitCancel,
    AwaitStop,
    Begin,
    Begun,
    Finish,
    GiveBack,
    Output,
    Start,
    Stopped,
    Supervise,
)
from tauraft_primitives.cron.tracebacks import traceback_of

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread
MAX_AT_ONCE: Final = 1_000  # the runs of all functions together, without those that are left over
MAX_AT_ONCE_BELOW_LEVEL_4: Final = MAX_RUNS_OF_FUNCTION  # such a cluster does not limit the runs of each function
MAX_LEFT_OVER_OF_JOB: Final = 10
MAX_LEFT_OVER_OF_FUNCTION: Final = 100
REPORT_S: Final = 1.0  # the time to report the end of a child process that had to be killed
_WAS_LOST: Final = "LockLost: the run was lost, timed out or replaced, and was cancelled"


class AsyncTick:
    """One scheduled run of a job, which is passed to the job's function.

    Pass the fencing ``token`` to any external system that the function writes to. ``scheduled_at`` is when the run was
    due, and ``attempt`` starts at 1. ``args`` is a dict with the arguments of the job's schedule. ``lost`` is set when
    the run should stop because it timed out, was cancelled or replaced, or the session was lost.

    If the process uses Django, the thread's database connections are closed after each run of a synchronous function.
    """

    def __init__(self, assigned: Assigned, tenure: Tenure, args: str = "") -> None:
        self.job = assigned.job
        self.scheduled_at = assigned.scheduled_at
        self.token = assigned.token
        self.attempt = assigned.attempt
        self.args: dict[str, Any] = json.loads(args) if args else {}
        self.lost = AsyncSignal(tenure.state)
        self._tenure = tenure

    def check(self) -> None:
        """Raise ``LockLost`` if this run has ended, or was lost, timed out, cancelled or replaced.

        The check is local and cheap, so a long-running function should call it regularly.
        """
        if self._tenure.remaining() <= 0:
            raise self._lost()

    def _lost(self) -> errors.LockLost:
        return errors.LockLost(
            f"the run {self.token} of job {self.job!r} was lost, timed out or replaced; stop working, because "
            "another run may have started",
            token=self.token,
        )


@dataclass(slots=True)
class _Run:
    assigned: Assigned
    begun: Begun
    started: float
    tenure: Tenure  # is lost when the function has to stop
    limit: Tenure  # is lost when the cluster may give the run's place to another run
    work: Work
    where: int  # the task or thread that waits for the function
    child: Child | None = None
    is_in_thread: bool = False

    @property
    def is_lost(self) -> bool:
        return self.tenure.is_lost or self.limit.is_lost


class AsyncRuns:
    """The runs of one cluster object, from its start to its close."""

    def __init__(
        self,
        holder: AsyncHolder,
        functions: Mapping[str, Callable[..., Any]],
        callbacks: AsyncCallbacks,
        serving: AsyncTasks,
    ) -> None:
        self.is_closing = False
        self._holder, self._functions, self._callbacks, self._serving = holder, functions, callbacks, serving
        self._tasks = AsyncTasks()
        self._live: dict[int, _Run] = {}  # by token
        self._lost: dict[int, _Run] = {}  # by token; the engine's thread adds to it
        self._is_at_level_4 = False

    @property
    def is_full(self) -> bool:
        """Whether this process has as many runs as it may have."""
        waiting = sum(run.assigned.token in self._live for run in self._left_over())
        return self._tasks.count - waiting >= (MAX_AT_ONCE if self._is_at_level_4 else MAX_AT_ONCE_BELOW_LEVEL_4)

    def start(self, assigned: Assigned) -> bool:
        """Start a run. If no thread can be started for it, return the run to the cluster and return False."""
        try:
            self._tasks.start(self._run, assigned)
        except RuntimeError as error:
            logger.warning("could not start %s, so it is returned to the cluster: %s", _in_words(assigned), error)
            self._holder.submit_soon(GiveBack(assigned.token))
            return False
        return True

    def stop(self) -> None:
        """Mark all runs as lost, which tells their functions to stop, and kill their child processes."""
        self._tasks.stop()
        here = AsyncHere.scope()
        for run in list(self._live.values()):
            if run.where == here:
                continue  # the job's function is itself closing the cluster object
            with suppress(errors.Shutdown):  # the cluster object is already closed, or this is a forked child
                if not run.is_lost:
                    logger.warning(
                        "%s is cut off, because this process is closing its cluster object. To give running jobs more "
                        "time, raise shutdown_timeout",
                        _in_words(run.assigned),
                    )
                if run.child is not None:
                    run.child.kill()
                run.tenure.lose(handover=True)

    async def wait(self, timeout: float) -> None:
        await self._tasks.wait(timeout)

    async def _run(self, assigned: Assigned) -> None:
        # Register the work before checking ``is_closing``. ``close`` does the reverse: it sets the flag and then waits
        # for registered work. So either this code sees the flag, or ``close`` sees the work.
        work = self._holder.begin_work()
        try:
            if self.is_closing:
                self._holder.submit_soon(GiveBack(assigned.token))
            else:
                await self._run_tick(assigned, work)
        finally:
            work.ended()

    async def _run_tick(self, assigned: Assigned, work: Work) -> None:
        holder, token = self._holder, assigned.token
        started = holder.now()
        try:
            confirmed = await self._confirm(assigned)
        except errors.NotHolder:
            return  # the cluster has already reassigned the tick
        except errors.TauraftError as error:
            # The start may have been committed, in which case the cluster thinks that the function is running.
            logger.warning(
                "could not confirm the start of job %r, so its run is returned to the cluster: %s", assigned.job, error
            )
            holder.submit_soon(GiveBack(token))
            return
        except BaseException:
            holder.submit_soon(GiveBack(token))
            raise
        if confirmed is None:
            return
        begun, is_at_level_4 = confirmed
        recall = Recall(token, AwaitCancel, Stopped(token)) if is_at_level_4 else None
        try:
            tenure = limit = holder.tenure(ttl=begun.timeout, started=started, renewal=None, recall=recall)
            if is_at_level_4 and isinstance(self._functions.get(begun.function), InChild):
                limit = holder.tenure(ttl=_with_time_to_stop(begun.timeout), started=started, renewal=None)
        except errors.SessionLost:
            return  # the cluster has ended the run
        if assigned.may_be_stopped:
            limit.lose_when(AwaitStop(token))
        run = self._live[token] = _Run(assigned, begun, started, tenure, limit, work, AsyncHere.scope())
        try:
            outcome = await self._outcome_of(run)
        except BaseException as error:
            # This task was cancelled or interrupted. If the whole process is stopping, the end of its session decides
            # whether the tick runs again. Otherwise the run must end now, or it would block the job's later ticks.
            if not self._serving.is_stopping:
                logger.error("job %r was interrupted", assigned.job, exc_info=error)
                holder.submit_soon(Finish(token, in_words(error, MAX_ERROR_BYTES)))
            raise
        finally:
            del self._live[token]
            tenure.end()
            if limit is not tenure:
                limit.end()
        if self._serving.is_closed:
            return  # the session is ending, which also ends the run in the cluster
        has_output = is_at_level_4 and (outcome.exit_code is not None or outcome.output)
        output = Output(outcome.exit_code, outcome.output) if has_output else None
        await self._report(run, Finish(token, outcome.error, output))

    async def _confirm(self, assigned: Assigned) -> tuple[Begun, bool] | None:
        """Have the cluster confirm the start of a run.

        Return what to call and whether the cluster is at level 4, or None if the cluster has taken the run back.
        """
        try:
            begun = await self._holder.submit(Begin(assigned.token))
        except errors.InvalidCommand:
            await self._holder.submit(Start(assigned.token))
            return Begun(assigned.job, "", assigned.timeout), False
        self._is_at_level_4 = True
        await self._callbacks.catch_up()
        if begun is not None and isinstance(self._functions.get(begun.function), InChild):
            await self._holder.submit(Supervise(assigned.token, _with_time_to_stop(begun.timeout)))
        return None if begun is None else (begun, True)

    async def _outcome_of(self, run: _Run) -> Outcome:
        assigned, outcome = run.assigned, Outcome(None)
        try:
            function = self._functions[run.begun.function]
            tick = AsyncTick(assigned, run.tenure, run.begun.args)
            with tracing.running(assigned.job, tick.scheduled_at.isoformat(), assigned.attempt):
                tick.check()  # the run may already have timed out while waiting for its start to be confirmed
                if isinstance(function, InChild):
                    outcome = await self._run_child(run, function(tick))
                else:
                    await self._call(run, function, tick)
        except Exception as error:
            if not (isinstance(error, errors.LockLost) and error.token == assigned.token):
                logger.error("job %r failed", assigned.job, exc_info=error)
                return Outcome(in_words(error, MAX_ERROR_BYTES), output=traceback_of(error))
            outcome = Outcome(_WAS_LOST)
        if not run.is_lost and outcome.error != _WAS_LOST:
            if outcome.error is not None:
                logger.error("job %r failed: %s", assigned.job, outcome.error)
            return outcome
        timeout = run.begun.timeout
        is_late = timeout is not None and self._holder.now() >= run.tenure.deadline and self._has_its_session(run)
        if not self._serving.is_closed:
            why = "timed out" if is_late else "was cancelled or replaced, or its session was lost"
            logger.warning("%s has stopped, because it %s", _in_words(assigned), why)
        return replace(outcome, error=f"TimeoutError: it ran longer than {timeout:g} s" if is_late else _WAS_LOST)

    def _has_its_session(self, run: _Run) -> bool:
        try:
            self._holder.tenure(ttl=None, started=run.started, renewal=None).end()
        except (errors.SessionLost, errors.Shutdown):
            return False
        return True

    async def _call(self, run: _Run, function: Callable[..., Any], tick: AsyncTick) -> None:
        self._must_have_room(run)
        run.tenure.state.add_hook(lambda: self._note_loss(run))
        with AsyncLossGuard(run.tenure, error=tick._lost), _ending_waits(tick):
            await AsyncCalls.in_background(_noting_thread(function, run), tick)

    def _note_loss(self, run: _Run) -> None:
        """Count a run as left over, and let a close wait for it for ``STOP_S`` more. The engine's thread calls this."""
        self._lost[run.assigned.token] = run
        try:
            grace = self._holder.tenure(ttl=STOP_S, started=self._holder.now(), renewal=None)
        except (errors.SessionLost, errors.Shutdown):
            run.work.abandon()  # the function has no session left to finish its work in
            return
        grace.state.add_hook(run.work.abandon)
        grace.state.add_hook(grace.end)

    async def _run_child(self, run: _Run, child: Child) -> Outcome:
        run.child = child
        run.tenure.state.add_hook(child.terminate)
        run.limit.state.add_hook(child.kill)
        if self._tasks.is_closed:
            child.kill()  # ``stop`` did not see the child
        outcomes: list[Outcome] = []
        try:
            await AsyncCalls.in_background(lambda: outcomes.append(child.run()))
        except BaseException:
            child.kill()
            raise
        return outcomes[0]

    def _left_over(self) -> list[_Run]:
        """Return the lost runs whose functions are still running."""
        for token, run in list(self._lost.items()):
            if not run.is_in_thread and token not in self._live:
                self._lost.pop(token, None)
        return list(self._lost.values())

    def _must_have_room(self, run: _Run) -> None:
        """Raise ``RuntimeError`` if too many threads of the run's job or function are left over."""
        of_function = [one for one in self._left_over() if one.begun.function == run.begun.function]
        of_job = [one for one in of_function if one.assigned.job == run.assigned.job]
        for left_over, most, whose in (
            (of_job, MAX_LEFT_OVER_OF_JOB, "job"),
            (of_function, MAX_LEFT_OVER_OF_FUNCTION, "function"),
        ):
            if len(left_over) >= most:
                raise RuntimeError(
                    f"the run was not started, because {len(left_over)} earlier runs of this {whose} were told to stop "
                    "and still hang in this process. Give the function's network calls a timeout, or declare it with "
                    'process="spawn"'
                )

    async def _report(self, run: _Run, finish: Finish) -> None:
        try:
            await self._holder.submit(finish)
        except errors.Refused as refused:
            if not run.is_lost:
                logger.warning("the cluster rejected the result of a run of job %r: %s", run.assigned.job, refused)
        except errors.SessionLost:
            pass  # the cluster has ended the run
        except errors.Shutdown:
            pass
        except errors.TauraftError:
            self._holder.submit_soon(finish)


@contextmanager
def _ending_waits(tick: AsyncTick) -> Iterator[None]:
    """Make the body's waits for the cluster raise ``LockLost`` once the run is lost (SAFETY 81)."""
    tick._tenure.block_begins(tick._lost, delays_close=False, ends_waits=True)
    try:
        yield
    finally:
        tick._tenure.block_ended()


def _noting_thread(function: Callable[..., Any], run: _Run) -> Callable[..., Any]:
    """Wrap a plain function so that ``run.is_in_thread`` is set while it runs, even if its task was cancelled."""
    if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):
        return function

    @wraps(function)
    def call(tick: AsyncTick) -> Any:
        run.is_in_thread = True
        try:
            with _ending_waits(tick):  # the block of a cancelled task ends before its thread does
                return function(tick)
        finally:
            run.is_in_thread = False

    return call


def _with_time_to_stop(timeout: float | None) -> float | None:
    return None if timeout is None else timeout + STOP_S + REPORT_S


def _in_words(assigned: Assigned) -> str:
    return f"the run of job {assigned.job!r} for {assigned.scheduled_at:%Y-%m-%d %H:%M:%S} UTC"
