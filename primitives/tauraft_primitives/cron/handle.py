"""The handles for cron: ``AsyncSchedules`` manages the cluster's jobs, and ``AsyncCron`` runs this process's functions.

A *tick* is one scheduled run of a job. Each cluster object has one ``AsyncCron``. When the cluster object starts,
``AsyncCron`` declares its jobs and registers this process as a runner. It then requests ticks in a loop, one blocking
command at a time. Job functions run concurrently with that loop: coroutine functions as tasks, and plain functions in
worker threads. They never run on the engine's thread.

Before it calls a job's function, this process sends a ``Start`` command and waits for the cluster to confirm it.
Without that confirmation, the tick is returned to the cluster and the function is not called (SAFETY 22). The outcome
of a run is resent until the cluster accepts it or the session ends.

A run is *lost* when its session is lost, when it times out, or when ``overlap="replace"`` replaces it.
``AsyncTick.lost`` is then set, and the job's function is cancelled if it is a coroutine. A local deadline
(``tauraft.handle.Tenure``) ensures that the run is marked as lost before another process gets the tick.

A lost run is never reported as successful, because its function may have returned early on seeing ``lost``.

When the cluster object closes, it stops accepting ticks (``on_closing``). Running functions may finish and report their
outcome while the session lasts.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Final, TypeVar

from tauraft import errors, tracing
from tauraft.fsm import Command, Query
from tauraft.fsm.checks import check_count
from tauraft.handle import (
    AsyncBackgroundWork,
    AsyncCalls,
    AsyncHere,
    AsyncHolder,
    AsyncLossGuard,
    AsyncSignal,
    AsyncTasks,
    Tenure,
    as_seconds,
    check_name,
    in_words,
)
from tauraft_primitives.cron.messages import (
    MAX_ERROR_BYTES,
    MAX_JOBS,
    MAX_PAGE,
    Assigned,
    AwaitStop,
    Declare,
    Delete,
    Delivery,
    Finish,
    Gap,
    GetJob,
    GiveBack,
    History,
    JobInfo,
    ListJobs,
    Misfire,
    NextTicks,
    Overlap,
    Pause,
    Policy,
    Register,
    Repeat,
    Serve,
    Start,
    TickRow,
    Trigger,
)
from tauraft_primitives.cron.reloader import only_reloads
from tauraft_primitives.cron.specs import read_spec

F = TypeVar("F", bound="Callable[[AsyncTick], Any]")
R = TypeVar("R")

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread
MAX_AT_ONCE: Final = 100  # ticks that this process runs at the same time
# Up to this many jobs, a process looks up each job separately, and resends its whole job list when it adds one. With
# more jobs, it lists all jobs in one query and registers only the additions.
FEW_JOBS: Final = 16
RETRY_S: Final = 0.5
PAUSE_S: Final = 0.05  # the polling interval while ``MAX_AT_ONCE`` ticks are running


class AsyncTick:
    """One scheduled run of a job, which is passed to the job's function.

    Pass the fencing ``token`` to any external system that the function writes to. ``scheduled_at`` is when the run was
    due, and ``attempt`` starts at 1. ``lost`` is set when the run should stop because the session was lost, the run
    timed out, or a newer run replaced it.

    If the process uses Django, the thread's database connections are closed after each run of a synchronous function.
    """

    def __init__(self, assigned: Assigned, tenure: Tenure) -> None:
        self.job = assigned.job
        self.scheduled_at = assigned.scheduled_at
        self.token = assigned.token
        self.attempt = assigned.attempt
        self.lost = AsyncSignal(tenure.state)
        self._tenure = tenure

    def check(self) -> None:
        """Raise ``LockLost`` if this run was lost, timed out or replaced.

        The check is local and cheap, so a long-running function should call it regularly.
        """
        if self._tenure.is_lost:
            raise errors.LockLost(
                f"the run {self.token} of job {self.job!r} was lost, timed out or replaced; stop working, because "
                "another run may have started",
                token=self.token,
            )


class AsyncSchedules:
    """Manages the cluster's cron jobs and reads their history.

    Creating the handle does no I/O, and tasks and threads may share it.
    """

    def __init__(self, holder: AsyncHolder) -> None:
        self._holder = holder

    async def put(
        self,
        name: str,
        spec: str | datetime | timedelta,
        *,
        timezone: str = "UTC",
        run_on: str = "leader",
        delivery: Delivery = "at_least_once",
        misfire: Misfire = "latest",
        grace: float | timedelta | None = None,
        overlap: Overlap = "forbid",
        retries: int = 0,
        backoff: float | timedelta = 1.0,
        timeout: float | timedelta | None = None,
        jitter: float | timedelta = 0,
        gap: Gap = "run_after",
        repeat: Repeat = "first",
    ) -> JobInfo:
        """Create or update a job, and return its state. Idempotent.

        The job is run by processes that have a function decorated with ``cluster.cron(None, name=...)``.

        At most 1,000 runs of a job can wait for a process, even with ``overlap="allow"``.

        - ``name``: The job's name.
        - ``spec``: A cron expression, a shorthand such as ``@daily`` or ``@every 30s``, a timedelta as an interval, or a
          datetime for a single run.
          An invalid one raises ``InvalidSpec``.
        - ``timezone``: The time zone of a cron expression.
        - ``run_on``: Which processes run the job: ``leader``, ``any``, ``all``, or a process label.
        - ``delivery``: Whether a run is repeated if its process is lost while running it.
        - ``misfire``: Which missed runs are still run, late.
        - ``grace``: How many seconds late a run may start.
        - ``overlap``: What happens if the previous run has not finished.
        - ``retries``: How many times a failed run is retried.
        - ``backoff``: Seconds before the first retry. The delay doubles with each retry.
        - ``timeout``: Seconds after which a run counts as failed.
        - ``jitter``: The maximum number of seconds by which each run is delayed, to spread load.
        - ``gap``: What happens to a local time that daylight saving skips.
        - ``repeat``: What happens to a local time that daylight saving repeats.
        """
        policy = Policy(
            run_on, delivery, misfire, as_seconds(grace), overlap, retries, as_seconds(backoff), as_seconds(timeout),
            as_seconds(jitter), gap, repeat
        )  # fmt: skip
        return await self._do(Declare(name, read_spec(spec, timezone), policy))

    async def get(self, name: str) -> JobInfo | None:
        """Return the job called ``name``, or None if it does not exist."""
        return await self._ask(GetJob(name))

    async def list(self) -> Sequence[JobInfo]:
        """Return all jobs, sorted by name."""
        await self._after_declarations()
        return await _all_jobs(self._holder)

    async def pause(self, name: str) -> None:
        """Pause the job called ``name`` until ``resume``.

        A run in progress continues, and runs that fall due during the pause are skipped for good. Raises ``Refused`` if
        the job does not exist.
        """
        await self._do(Pause(name, True))

    async def resume(self, name: str) -> None:
        """Resume the paused job called ``name``. Raises ``Refused`` if the job does not exist."""
        await self._do(Pause(name, False))

    async def trigger(self, name: str) -> TickRow:
        """Schedule one extra run of the job called ``name`` now, and return that run's record.

        The job's ``overlap`` policy applies. Raises ``Refused`` if the job does not exist.
        """
        return await self._do(Trigger(name))

    async def delete(self, name: str, *, with_history: bool = False) -> bool:
        """Delete the job called ``name``, and return whether it existed.

        A run in progress continues. The job's history is kept, unless you pass ``with_history=True``. That option needs
        cluster level 4, and also works for a job that was deleted earlier.
        """
        return await self._do(Delete(name, with_history))

    async def next(self, name: str, n: int = 1) -> Sequence[datetime]:
        """Return the next ``n`` times at which the job called ``name`` is due, without jitter.

        The list is shorter if the schedule ends sooner. Raises ``Refused`` if the job does not exist.
        """
        return await self._ask(NextTicks(name, n))

    async def history(self, name: str, n: int = 100) -> Sequence[TickRow]:
        """Return the last ``n`` runs of the job called ``name``, newest first, even if the job was deleted.

        The cluster keeps the records of up to 1,000 runs for each job, and 50,000 for all jobs together. It keeps
        fewer when the state is close to its quota.
        """
        check_count(n, "n", 1_000_000)
        found: list[TickRow] = []
        before: int | None = None
        while True:
            page = await self._ask(History(name, min(n - len(found), MAX_PAGE), before))
            found += page
            if len(page) < MAX_PAGE or len(found) == n:
                return found
            before = _micros(found[-1].scheduled_at)

    async def _do(self, command: Command[R]) -> R:
        await self._after_declarations()
        return await self._holder.submit(command)

    async def _ask(self, query: Query[R]) -> R:
        await self._after_declarations()
        return await self._holder.query(query)

    async def _after_declarations(self) -> None:
        """Wait until jobs just added with ``cluster.cron`` have reached the cluster, so that later calls see them."""
        cron = self._holder.background(AsyncCron, create=False)
        if cron is not None:
            await cron.tasks.settled()


class AsyncCron(AsyncBackgroundWork):
    """Declares the jobs that were added with ``cluster.cron``, and runs their functions in this process."""

    def __init__(self, holder: AsyncHolder) -> None:
        super().__init__(holder)
        self._functions: dict[str, Callable[..., Any]] = {}
        self._declares: dict[str, Declare | None] = {}
        self._undeclared: dict[str, None] = {}
        self._unregistered: dict[str, None] = {}
        self._live: dict[Tenure, int] = {}  # each active run, and the task or thread that runs it
        self._runs = AsyncTasks()
        self._is_closing = False
        self._has_begun = False  # whether the cluster object has started
        self._serves = False

    def job(
        self, spec: str | datetime | timedelta | None, name: str, timezone: str, policy: Policy
    ) -> Callable[[F], F]:
        """Validate a job's options, and return the decorator for its function. This implements ``cluster.cron``."""
        name = check_name(name)
        if spec is None and (policy != Policy() or timezone != "UTC"):
            raise errors.InvalidArgument(
                f"job {name!r} is declared without a schedule (spec=None), so it cannot have options such as retries "
                "or timezone; pass them to schedules.put() instead, or declare a schedule here",
                option="spec",
            )
        declare = None if spec is None else Declare(name, read_spec(spec, timezone), policy)

        def decorate(function: F) -> F:
            AsyncCalls.check(function, takes=["tick"])
            if name in self._functions:
                raise errors.InvalidArgument(
                    f"job {name!r} already has a function in this process; use a different name", option="name"
                )
            if len(self._functions) == MAX_JOBS:
                raise errors.TooLarge(
                    f"cannot add job {name!r}, because a cluster object can run {MAX_JOBS:,} jobs at most; combine "
                    "several jobs into one, or run some in another process",
                    option="name",
                )
            self._functions[name] = function
            self._declares[name] = declare
            self._unregistered[name] = self._undeclared[name] = None
            if self._has_begun:
                try:
                    self.tasks.soon(self._join)
                except BaseException:
                    del self._functions[name], self._declares[name]
                    raise
            return function

        return decorate

    async def on_start(self) -> None:
        """Declare this process's cron jobs and start requesting runs. Raise an error if a declaration is refused."""
        self._has_begun = True
        if self._is_closing:  # the cluster object is restarting after a close
            self._runs, self._is_closing, self._serves = AsyncTasks(), False, False
            self._undeclared, self._unregistered = dict.fromkeys(self._declares), dict.fromkeys(self._declares)
        if self._functions:
            await self._join()

    def on_closing(self) -> None:
        """Unregister this process from its cron jobs, so that other processes get the future runs."""
        self._is_closing = True
        if self._serves and not self.tasks.is_closed:
            self.holder.submit_soon(Register((), self.holder.whoami()))

    def on_stop(self) -> None:
        """Mark all runs that are still in progress as lost, which tells their functions to stop."""
        self._runs.stop()
        here = AsyncHere.scope()
        for tenure, where in list(self._live.items()):
            try:
                # Do not interrupt the job function that is itself closing the cluster object.
                if where != here:
                    tenure.lose()
            except errors.Shutdown:
                pass  # the cluster object is already closed, or this is a forked child

    async def wait_stopped(self, timeout: float) -> None:
        """Wait for the functions that are still running."""
        await self._runs.wait(timeout)
        await super().wait_stopped(timeout)

    async def _join(self) -> None:
        """Declare any new jobs, and register this process as a runner for all of its jobs."""
        if only_reloads():
            return  # only the reloader's child process has the current code, so it runs the jobs
        await self._declare([one for name in _take_all(self._undeclared) if (one := self._declares.get(name))])
        names = [name for name in _take_all(self._unregistered) if name in self._functions]
        if not names:
            return  # a concurrent call is already registering the new jobs
        try:
            await self._register(names)
        except BaseException:
            self._unregistered.update(dict.fromkeys(names))
            raise
        if not self._serves:
            self._serves = True
            self.tasks.start(self._serve)

    async def _declare(self, declares: Sequence[Declare]) -> None:
        """Declare the jobs, and log a warning for each job that the cluster had with a different declaration."""
        holder = self.holder
        listed = {job.name: job for job in await _all_jobs(holder)} if len(declares) > FEW_JOBS else None
        for declare in declares:
            old = await holder.query(GetJob(declare.job)) if listed is None else listed.get(declare.job)
            job = await holder.submit(declare)
            if old is not None and job.version != old.version:
                logger.warning(
                    "this process changed the declaration of job %r from %s (%s) to %s (%s), version %d. Processes "
                    "that run different versions of the code overwrite each other's declaration when they start",
                    job.name, old.spec, old.timezone, job.spec, job.timezone, job.version,
                )  # fmt: skip

    async def _register(self, names: Sequence[str]) -> None:
        """Add the jobs in ``names`` to those that this process is registered to run."""
        if self._serves and len(self._functions) > FEW_JOBS:
            # Adding is refused below cluster level 3, and in a new session. In both cases, register all jobs below.
            with suppress(errors.InvalidCommand):
                await self.holder.submit(Register(tuple(names), self.holder.whoami(), adds=True))
                return
        await self._register_all()

    async def _register_all(self) -> None:
        jobs: tuple[str, ...] = ()
        while jobs != tuple(sorted(self._functions)):  # a job may have been added during the call
            jobs = tuple(sorted(self._functions))
            await self.holder.submit(Register(jobs, self.holder.whoami()))

    async def _serve(self) -> None:
        has_joined = True
        while not self.tasks.is_closed:
            if self._runs.count >= MAX_AT_ONCE:
                await self.tasks.pause(PAUSE_S)
                continue
            try:
                if not has_joined:  # a new session, which replaces a lost one, has to register again
                    await self._register_all()
                    has_joined = True
                replica, is_own = self.holder.place()
                assigned = await self.holder.submit(Serve(replica, is_own))
            except errors.Shutdown:
                return
            except errors.TauraftError as error:
                if self._is_closing:
                    return
                has_joined = False
                logger.warning("could not request cron jobs to run, and will retry: %s", error)
                await self.tasks.pause(RETRY_S)
                continue
            self._runs.start(self._run, assigned)

    async def _run(self, assigned: Assigned) -> None:
        # Register the work before checking ``_is_closing``. ``close`` does the reverse: it sets the flag and then waits
        # for registered work. So either this code sees the flag, or ``close`` sees the work.
        work = self.holder.begin_work()
        try:
            if self._is_closing:
                self.holder.submit_soon(GiveBack(assigned.token))
            else:
                await self._run_tick(assigned)
        finally:
            work.ended()

    async def _run_tick(self, assigned: Assigned) -> None:
        holder, token = self.holder, assigned.token
        started = holder.now()
        try:
            await holder.submit(Start(token))
        except errors.Refused:
            return  # the cluster has already reassigned the tick
        except errors.TauraftError as error:
            # ``Start`` may have been committed, in which case the cluster thinks that the function is running.
            logger.warning(
                "could not confirm the start of job %r, so its run is returned to the cluster: %s", assigned.job, error
            )
            holder.submit_soon(GiveBack(token))
            return
        except BaseException:
            holder.submit_soon(GiveBack(token))
            raise
        try:
            tenure = holder.tenure(ttl=assigned.timeout, started=started, renewal=None)
        except errors.SessionLost:
            return  # the cluster has ended the run
        if assigned.may_be_stopped:
            tenure.lose_when(AwaitStop(token))
        self._live[tenure] = AsyncHere.scope()
        try:
            failure = await self._call(assigned, AsyncTick(assigned, tenure), tenure)
        except BaseException as error:
            # This task was cancelled or interrupted. If the whole process is stopping, the end of its session decides
            # whether the tick runs again. Otherwise the run must end now, or it would block the job's later ticks.
            if not self.tasks.is_stopping:
                logger.error("job %r was interrupted", assigned.job, exc_info=error)
                holder.submit_soon(Finish(token, in_words(error, MAX_ERROR_BYTES)))
            raise
        finally:
            del self._live[tenure]
            tenure.end()
        if self.tasks.is_closed:
            return  # the session is ending, which also ends the run in the cluster
        await self._report(assigned, Finish(token, failure))

    async def _call(self, assigned: Assigned, tick: AsyncTick, tenure: Tenure) -> str | None:
        """Run the job's function. Return its error as text, or None if it succeeded in time."""
        error: Exception | None = None
        try:
            with AsyncLossGuard(tenure), tracing.running(assigned.job, tick.scheduled_at.isoformat(), assigned.attempt):
                tick.check()  # the run may already have timed out while waiting for ``Start`` to be confirmed
                await AsyncCalls.in_background(self._functions[assigned.job], tick)
        except Exception as raised:
            error = raised
        if error is not None and not (isinstance(error, errors.LockLost) and error.token == assigned.token):
            logger.error("job %r failed", assigned.job, exc_info=error)
            return in_words(error, MAX_ERROR_BYTES)
        if error is None and not tenure.is_lost:
            return None
        if assigned.timeout is not None and self.holder.now() >= tenure.deadline:
            return f"TimeoutError: it ran longer than {assigned.timeout:g} s"
        return "LockLost: the run was lost, timed out or replaced, and was cancelled"

    async def _report(self, assigned: Assigned, finish: Finish) -> None:
        try:
            await self.holder.submit(finish)
        except errors.Refused as refused:
            logger.warning("the cluster rejected the result of a run of job %r: %s", assigned.job, refused)
        except errors.SessionLost:
            pass  # the cluster has ended the run
        except errors.Shutdown:
            pass
        except errors.TauraftError:
            self.holder.submit_soon(finish)


def _take_all(names: dict[str, None]) -> list[str]:
    """Remove all keys from the dict ``names``, and return them. If threads race, each key goes to only one thread."""
    return [name for name in list(names) if names.pop(name, False) is None]


async def _all_jobs(holder: AsyncHolder) -> list[JobInfo]:
    found: list[JobInfo] = []
    while True:
        page = await holder.query(ListJobs(found[-1].name if found else "", MAX_PAGE))
        found += page
        if len(page) < MAX_PAGE:
            return found


def _micros(at: datetime) -> int:
    return int(at.timestamp()) * 1_000_000 + at.microsecond
