"""The handles of cron: ``AsyncSchedules`` for the jobs of a cluster, and ``AsyncCron`` for the functions that this process runs.

Each facade has one ``AsyncCron``. When the facade starts, it declares its jobs and registers. Then one command after another waits for a
tick. Functions run beside that: coroutine functions as tasks, others in worker threads, never in the engine. Before a function runs, the
cluster must have answered ``Start``. If that is not certain, the function does not run, and the tick is given back (SAFETY 22). How a run
ended is repeated until the cluster has accepted it, or the session has ended.

Each run has a *tenure* (``tauraft.handle``). It is declared lost with the session, after its timeout, and with ``overlap="replace"`` before
the cluster gives the tick to another. ``AsyncTick.lost`` is set then, and a coroutine is cancelled. Whether a function returned because it
was told so cannot be known, so a run that ends after its loss is never reported as done.

When the facade closes, it takes no more ticks (``on_closing``), and lets what runs end and be reported while its session still lasts.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from datetime import datetime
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
RETRY_S: Final = 0.5
PAUSE_S: Final = 0.05  # between looks whether one of them has ended


class AsyncTick:
    """One tick, for the function that runs it. Give its fencing ``token`` to whatever the function writes to.

    ``scheduled_at``: when it was due. ``attempt`` is 1 the first time. ``lost`` is set when this run no longer counts, because the session
    was lost, its timeout is over, or another tick replaces it.
    """

    def __init__(self, assigned: Assigned, tenure: Tenure) -> None:
        self.job = assigned.job
        self.scheduled_at = assigned.scheduled_at
        self.token = assigned.token
        self.attempt = assigned.attempt
        self.lost = AsyncSignal(tenure.state)
        self._tenure = tenure

    def check(self) -> None:
        """Local, no round trip. Raises ``LockLost`` when the run no longer counts; a long function looks now and then."""
        if self._tenure.is_lost:
            raise errors.LockLost(
                f"the run {self.token} of job {self.job!r} no longer counts: another may run by now; stop",
                token=self.token,
            )


class AsyncSchedules:
    """The jobs of a cluster, and what became of their ticks. Made without I/O; may be shared by tasks and threads."""

    def __init__(self, holder: AsyncHolder) -> None:
        self._holder = holder

    async def put(
        self,
        name: str,
        spec: str | datetime,
        *,
        timezone: str = "UTC",
        run_on: str = "leader",
        delivery: Delivery = "at_least_once",
        misfire: Misfire = "latest",
        grace: float | None = None,
        overlap: Overlap = "forbid",
        retries: int = 0,
        backoff: float = 1.0,
        timeout: float | None = None,
        jitter: float = 0,
        gap: Gap = "run_after",
        repeat: Repeat = "first",
    ) -> JobInfo:
        """Declare a job, or change it; processes run it that have ``cluster.cron(None, name=...)``. Raises ``InvalidSpec``.

        The options are those of ``cluster.cron``. Saying the same again changes nothing.
        """
        policy = Policy(
            run_on, delivery, misfire, grace, overlap, retries, backoff, timeout, jitter, gap, repeat
        )  # fmt: skip
        return await self._do(Declare(name, read_spec(spec, timezone), policy))

    async def get(self, name: str) -> JobInfo | None:
        """None: there is no such job."""
        return await self._ask(GetJob(name))

    async def list(self) -> Sequence[JobInfo]:
        """All jobs, by name."""
        await self._after_declarations()
        return await _all_jobs(self._holder)

    async def pause(self, name: str) -> None:
        """Nothing is due until ``resume``, and what would have been is not made up for. What runs goes on. Raises ``Refused``."""
        await self._do(Pause(name, True))

    async def resume(self, name: str) -> None:
        """Raises ``Refused`` where there is no such job."""
        await self._do(Pause(name, False))

    async def trigger(self, name: str) -> TickRow:
        """One tick now, besides the schedule; ``overlap`` holds for it too. Raises ``Refused``."""
        return await self._do(Trigger(name))

    async def delete(self, name: str) -> bool:
        """What runs goes on to its end, and the ledger keeps its rows. False: there was no such job."""
        return await self._do(Delete(name))

    async def next(self, name: str, n: int = 1) -> Sequence[datetime]:
        """The next ``n`` moments it is due at, before jitter; fewer where there are no more. Raises ``Refused``."""
        return await self._ask(NextTicks(name, n))

    async def history(self, name: str, n: int = 100) -> Sequence[TickRow]:
        """Its last ``n`` ticks, newest first; also of a job that was deleted."""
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
        """Wait until the jobs that ``cluster.cron`` has just added are declared, so that this call sees them."""
        cron = self._holder.background(AsyncCron, create=False)
        if cron is not None:
            await cron.tasks.settled()


class AsyncCron(AsyncBackgroundWork):
    """The cron functions of one facade, and what runs them."""

    def __init__(self, holder: AsyncHolder) -> None:
        super().__init__(holder)
        self._functions: dict[str, Callable[..., Any]] = {}
        self._declares: dict[str, Declare | None] = {}
        self._undeclared: dict[str, Declare | None] = {}
        self._live: dict[Tenure, int] = {}  # and the task or thread that runs it
        self._runs = AsyncTasks()
        self._is_closing = False
        self._has_begun = False  # the facade has started
        self._serves = False

    def job(self, spec: str | datetime | None, name: str, timezone: str, policy: Policy) -> Callable[[F], F]:
        """See ``cluster.cron``. Reads and checks all of it here."""
        name = check_name(name)
        if spec is None and (policy != Policy() or timezone != "UTC"):
            raise errors.InvalidArgument(
                f"job {name!r} is declared elsewhere (spec=None), and so are its options; nothing was sent",
                option="spec",
            )
        declare = None if spec is None else Declare(name, read_spec(spec, timezone), policy)

        def decorate(function: F) -> F:
            AsyncCalls.check(function, takes=["tick"])
            if name in self._functions:
                raise errors.InvalidArgument(f"this process has a function for job {name!r} already", option="name")
            if len(self._functions) == MAX_JOBS:
                raise errors.TooLarge(
                    f"job {name!r} would be number {MAX_JOBS + 1:,} of this cluster object, and it runs {MAX_JOBS:,} at most: let one function do "
                    "the work of several jobs, or run some in another process",
                    option="name",
                )
            self._functions[name] = function
            self._declares[name] = self._undeclared[name] = declare
            if self._has_begun:
                try:
                    self.tasks.soon(self._join)
                except BaseException:
                    del self._functions[name], self._declares[name]
                    raise
            return function

        return decorate

    async def on_start(self) -> None:
        """Declare the jobs and begin to ask for ticks. Raise the error with which a declaration is refused."""
        self._has_begun = True
        if self._is_closing:  # it was closed before
            self._runs, self._is_closing, self._serves = AsyncTasks(), False, False
            self._undeclared = dict(self._declares)
        if self._functions:
            await self._join()

    def on_closing(self) -> None:
        """Unregister, so that other processes get the ticks from now on."""
        self._is_closing = True
        if self._serves and not self.tasks.is_closed:
            self.holder.submit_soon(Register((), self.holder.whoami()))

    def on_stop(self) -> None:
        """Tell the functions that are still running that their runs are lost."""
        self._runs.stop()
        here = AsyncHere.scope()
        for tenure, where in list(self._live.items()):
            try:
                if where != here:  # not the function that closes its own cluster: it must finish that
                    tenure.lose()
            except errors.Shutdown:
                pass  # closed already, or in a forked child

    async def wait_stopped(self, timeout: float) -> None:
        """Wait for the functions that are still running."""
        await self._runs.wait(timeout)
        await super().wait_stopped(timeout)

    async def _join(self) -> None:
        """Declare what was not yet, and say what this process runs from now on."""
        if only_reloads():
            return  # the process that serves has the functions as they are now
        holder = self.holder
        undeclared, self._undeclared = self._undeclared, {}
        declares = [declare for declare in undeclared.values() if declare is not None]
        before = {job.name: job for job in await _all_jobs(holder)} if declares else {}
        for declare in declares:
            job, old = await holder.submit(declare), before.get(declare.job)
            if old is not None and job.version != old.version:
                logger.warning(
                    "job %r is changed by this process, which declares it otherwise than it was: from %s (%s) to %s (%s), version %d. Processes "
                    "with other versions of the code each do this at their start",
                    job.name, old.spec, old.timezone, job.spec, job.timezone, job.version,
                )  # fmt: skip
        jobs: tuple[str, ...] = ()
        while jobs != tuple(sorted(self._functions)):  # another may have joined meanwhile
            jobs = tuple(sorted(self._functions))
            await holder.submit(Register(jobs, holder.whoami()))
        if not self._serves:
            self._serves = True
            self.tasks.start(self._serve)

    async def _serve(self) -> None:
        has_joined = True
        while not self.tasks.is_closed:
            if self._runs.count >= MAX_AT_ONCE:
                await self.tasks.pause(PAUSE_S)
                continue
            try:
                if not has_joined:  # this session may have followed a lost one
                    await self.holder.submit(Register(tuple(sorted(self._functions)), self.holder.whoami()))
                    has_joined = True
                replica, is_own = self.holder.place()
                assigned = await self.holder.submit(Serve(replica, is_own))
            except errors.Shutdown:
                return
            except errors.TauraftError as error:
                if self._is_closing:
                    return
                has_joined = False
                logger.warning("cannot ask for ticks at this moment: %s", error)
                await self.tasks.pause(RETRY_S)
                continue
            self._runs.start(self._run, assigned)

    async def _run(self, assigned: Assigned) -> None:
        # Before it looks whether this closes, which is said before others look for work.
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
            return  # another process has it by now
        except errors.TauraftError as error:
            # The command may have taken effect: then the cluster believes that the function runs.
            logger.warning("a tick of job %r is given back, not run: %s", assigned.job, error)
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
        finally:
            del self._live[tenure]
            tenure.end()
        if self.tasks.is_closed:
            return  # cut off by the end of the session, with which the cluster ends the run
        await self._report(assigned, Finish(token, failure))

    async def _call(self, assigned: Assigned, tick: AsyncTick, tenure: Tenure) -> str | None:
        """Run the function. Returns its error as text, or None if it ended well and in time."""
        error: Exception | None = None
        try:
            with AsyncLossGuard(tenure), tracing.running(assigned.job, tick.scheduled_at.isoformat(), assigned.attempt):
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
        return "LockLost: it no longer counted, and was cut off"

    async def _report(self, assigned: Assigned, finish: Finish) -> None:
        try:
            await self.holder.submit(finish)
        except errors.Refused as refused:
            logger.warning("how a run of job %r ended does not count: %s", assigned.job, refused)
        except errors.SessionLost:
            pass  # the cluster has ended the run
        except errors.Shutdown:
            pass
        except errors.TauraftError:
            self.holder.submit_soon(finish)


async def _all_jobs(holder: AsyncHolder) -> list[JobInfo]:
    found: list[JobInfo] = []
    while True:
        page = await holder.query(ListJobs(found[-1].name if found else "", MAX_PAGE))
        found += page
        if len(page) < MAX_PAGE:
            return found


def _micros(at: datetime) -> int:
    return int(at.timestamp()) * 1_000_000 + at.microsecond
