"""The handle that manages the cluster's cron jobs and reads their history. ``runner.py`` runs the jobs' functions.

The sync version, ``_blocking.py``, is generated from the async version.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta, tzinfo
from typing import Any, Final, TypeVar, Unpack

from tauraft import errors
from tauraft.fsm import Command, Query
from tauraft.fsm.checks import check_count
from tauraft.handle import (
    AsyncHolder,
    as_seconds,
)
from tauraft_primitives.cron.attempt import AsyncTick
from tauraft_primitives.cron.messages import (
    MAX_FOUND,
    MAX_HISTORY,
    MAX_PAGE,
    Cancel,
    Delete,
    Delivery,
    FindJobs,
    Gap,
    History,
    JobInfo,
    Misfire,
    NextTicks,
    Overlap,
    Pause,
    Policy,
    Repeat,
    TickRow,
    Trigger,
    check_name_or_empty,
    micros,
    with_plan,
)
from tauraft_primitives.cron.options import Changes, optional_micros, plan_of, put_command, update_command
from tauraft_primitives.cron.runner import AsyncCron, own_jobs
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.cron.updating import read_job, send_update

__all__ = ["AsyncCron", "AsyncSchedules", "AsyncTick"]

R = TypeVar("R")

MAX_LISTED: Final = 1_000_000_000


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
        timezone: str | tzinfo | None = None,
        function: str | None = None,
        args: Mapping[str, Any] | None = None,
        start: datetime | None = None,
        end: datetime | None = None,
        run_now: bool = False,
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
        """Create or replace a job, and return it. Idempotent.

        The options that you omit get their defaults. To change some options and keep the others, call ``update``.

        The job is run by processes that have a function decorated with ``cluster.cron(None, name=...)``.

        At most 1,000 runs of a job can wait for a process, even with ``overlap="allow"``.

        - ``name``: The job's name.
        - ``spec``: A cron expression, a shorthand such as ``@daily`` or ``@every 30s``, a timedelta as an interval, or a
          datetime for a single run.
          An invalid one raises ``InvalidSpec``.
        - ``timezone``: The time zone of a cron expression, or of an interval of whole days, which keeps its local time.
          The default is UTC, or for such an interval the zone of ``start``.
        - ``function``: The name under which the job's function is declared, if that is not the job's name. Any number
          of jobs can share one function.
        - ``args``: Up to 8 KiB of JSON data, which the function gets as ``tick.args``.
        - ``start``, ``end``: No run is scheduled before or after these times. An interval is counted from ``start``.
        - ``run_now``: If the call creates the job, run it once now, in addition to its schedule.
        - ``run_on``: Which processes run the job: ``leader``, ``any``, ``all``, or a process label.
        - ``delivery``: Whether a run is repeated if its process is lost while running it.
        - ``misfire``: Which missed runs are still run, late.
        - ``grace``: How many seconds late a run may start.
        - ``overlap``: What happens if the previous run has not finished.
        - ``retries``: How many times a failed run is retried.
        - ``backoff``: Seconds before the first retry. The delay doubles with each retry.
        - ``timeout``: Seconds after which a run counts as failed. The default is the function's timeout, if it has one.
        - ``jitter``: The maximum number of seconds by which each run is delayed, to spread load.
        - ``gap``: What happens to a local time that daylight saving skips.
        - ``repeat``: What happens to a local time that daylight saving repeats.
        """
        policy = Policy(
            run_on, delivery, misfire, as_seconds(grace), overlap, retries, as_seconds(backoff), as_seconds(timeout),
            as_seconds(jitter), gap, repeat
        )  # fmt: skip
        schedule, plan = read_spec(spec, timezone, start), plan_of(function, args, start, end)
        command = put_command(name, schedule, policy, plan, run_now)
        if (cron := self._exempting()) and (isinstance(spec, datetime) or await self._function_of(name) is None):
            await cron.exempt(name, function or name)
        return with_plan(replace(await self._do(command), options=policy), plan)

    async def update(self, name: str, **changes: Unpack[Changes]) -> JobInfo:
        """Change some options of the job called ``name``, keep all the others, and return the job.

        The options are ``spec`` and the keyword arguments of ``put``, except ``run_now``. If two processes change
        different options at the same time, both changes take effect. Raises ``Refused`` if the job does not exist.

        A new ``start`` does not change the job's time zone, so pass ``timezone`` too if that should change.

        A job that is declared with a schedule in ``cluster.cron`` gets that declaration back when the next process
        starts.
        """
        command = update_command(name, changes)
        await self._after_declarations()
        return await send_update(lambda: self._holder, command, changes)

    async def get(self, name: str) -> JobInfo | None:
        """Return the job called ``name``, or None if it does not exist."""
        await self._after_declarations()
        return await read_job(self._holder, name)

    async def list(self, prefix: str = "", *, after: str | None = None, limit: int | None = None) -> Sequence[JobInfo]:
        """Return the jobs whose names begin with ``prefix``, sorted by name.

        To read them in pages, pass a ``limit``, and pass the last name of one page as ``after`` to get the next.
        """
        most = MAX_LISTED if limit is None else check_count(limit, "limit", MAX_LISTED)
        found: list[JobInfo] = []
        while True:
            query = FindJobs(prefix, found[-1].name if found else after or "", min(most - len(found), MAX_FOUND))
            page = await self._ask(query)
            found += [with_plan(one.job, one.plan) for one in page]
            if len(page) < query.limit or len(found) == most:
                return found

    async def pause(self, name: str) -> None:
        """Pause the job called ``name`` until ``resume``.

        A run in progress continues, but is not retried. Runs that fall due during the pause are skipped for good.
        Raises ``Refused`` if the job does not exist.
        """
        await self._do(Pause(name, True))

    async def resume(self, name: str) -> None:
        """Resume the paused job called ``name``. Raises ``Refused`` if the job does not exist."""
        await self._do(Pause(name, False))

    async def trigger(self, name: str) -> TickRow:
        """Schedule one extra run of the job called ``name`` now, and return that run's record.

        The job's ``overlap`` policy applies. Raises ``Refused`` if the job does not exist.
        """
        if cron := self._exempting():
            await cron.exempt(name, await self._function_of(name) or name)
        return await self._do(Trigger(name))

    async def cancel(self, name: str, scheduled_at: datetime | None = None) -> int:
        """Cancel the running and waiting ticks of the job called ``name``, and return how many there were.

        Pass ``scheduled_at`` to cancel only one tick. A cancelled tick is not retried, and the job's later ticks run as
        usual. The call does not wait for a function to stop. It raises ``Refused`` if the job does not exist.
        """
        return await self._do(Cancel(name, optional_micros(scheduled_at, "scheduled_at")))

    async def prune(self, prefix: str = "") -> Sequence[str]:
        """Delete the jobs under ``prefix`` for which this cluster object has no function, and return their names.

        Call this after all jobs have been declared with ``cluster.cron``, to remove those that the code no longer has.
        If a running process still has a job's function, as it may during a deployment, the job is deleted when the last
        such process closes. Jobs that were created with ``function=`` are left alone.
        """
        check_name_or_empty(prefix, "prefix")
        await self._after_declarations()
        cron = self._holder.background(AsyncCron, create=False)
        kept = {} if cron is None else cron.functions
        names = [job.name for job in await own_jobs(self._holder) if job.name.startswith(prefix)]
        return [name for name in names if name not in kept and await self._do(Delete(name, when_unused=True))]

    async def delete(self, name: str, *, with_history: bool = False) -> bool:
        """Delete the job called ``name``, and return whether it existed.

        A run in progress continues. The job's history is kept, unless you pass ``with_history=True``. That option also
        works for a job that was deleted earlier.
        """
        existed = await self._do(Delete(name, with_history))
        if (cron := self._holder.background(AsyncCron, create=False)) is not None:
            cron.was_deleted(name)
        return existed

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
        check_count(n, "n", MAX_HISTORY)
        found: list[TickRow] = []
        before: int | None = None
        while True:
            page = await self._ask(History(name, min(n - len(found), MAX_PAGE), before, with_output=True))
            found += page
            if len(page) < MAX_PAGE or len(found) == n:
                return found
            before = micros(found[-1].scheduled_at)

    def _exempting(self) -> AsyncCron | None:
        """Return this process's runner if the application's startup or shutdown code is running."""
        # That code may ask for a run before it declares the first function.
        cron = self._holder.background(AsyncCron, create=self._holder.application_phase() != "up")
        return cron if cron is not None and cron.admission.may_exempt else None

    async def _function_of(self, name: str) -> str | None:
        """Return the name of a job's function, or None if the job does not exist or a hook forbids reading it."""
        try:
            job = await self.get(name)
        except errors.Refused:
            return None
        return None if job is None else job.function or name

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
