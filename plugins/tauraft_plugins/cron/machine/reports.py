"""Answers cron's queries, and computes its metrics. Neither walks all the schedules of named functions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from functools import cache
from heapq import merge
from itertools import chain, islice, takewhile
from operator import itemgetter
from typing import Any, Final, NamedTuple

from tauraft.fsm import QueryContext, Table, answers
from tauraft.types import Sample
from tauraft_plugins.cron.machine.assignment import Assignment
from tauraft_plugins.cron.machine.due import next_undecided
from tauraft_plugins.cron.machine.outcomes import OVERLAPS
from tauraft_plugins.cron.machine.tables import END, FunctionRow, Health, JobRow, Stand, function_of, has_rows
from tauraft_plugins.cron.places import NO_PROCESS, describe_declarer
from tauraft_plugins.cron.trouble import is_troubled, summarise
from tauraft_primitives.cron.messages import (
    FIRST_MOMENT,
    LAST_MOMENT,
    Described,
    FindJobs,
    FindTrouble,
    GetJob,
    History,
    JobInfo,
    ListJobs,
    NextTicks,
    Tick,
    TickRow,
    Trouble,
    TroubledJob,
    as_row,
    moment,
)

# Each name has two samples or more. This many exceed the limit of a plugin, so the node reports that some are left out.
MAX_MEASURED_NAMES: Final = 501


class _Summary(NamedTuple):
    succeeded_s: float
    failures: int
    total: int
    failing: int
    waiting: int


class Reports(Assignment):
    @answers(GetJob)
    def get_job(self, query: GetJob) -> JobInfo | None:
        row = self._row(query.job)
        return None if row is None else self._info(query.job, row, self.stands[query.job])

    @answers(ListJobs)
    def list_jobs(self, query: ListJobs) -> tuple[JobInfo, ...]:
        found = islice(self.jobs.range(query.after + "\0" if query.after else None), query.limit)
        return tuple(self._info(job, row, self.stands[job]) for job, row in found)

    @answers(FindJobs)
    def find_jobs(self, query: FindJobs) -> tuple[Described, ...]:
        low = max(query.prefix, query.after + "\0" if query.after else "")
        tables = [self.pruned] if query.pruned else [self.jobs, self.schedules]
        rows = merge(*(table.range(low) for table in tables), key=itemgetter(0))
        found = takewhile(lambda item: item[0].startswith(query.prefix), rows)
        return tuple(self._described(job, row) for job, row in islice(found, query.limit))

    def _described(self, job: str, row: JobRow) -> Described:
        health = self._health_of(job, row)
        problem = (
            (self._why_deferred(job, row) or health.problem or None)
            if self._has_eligible_runner(job, row)
            else NO_PROCESS
        )
        info = replace(
            self._info(job, row, self.stands.get(job) or Stand(0, 0, is_paused=True)),
            options=row.policy,
            problem=problem,
            failures=health.failures,
            last_success=health.succeeded,
        )
        return Described(info, row.plan, row.revision)

    def _why_deferred(self, job: str, row: JobRow) -> str:
        """Return why the job's next run, or the repeat of its oldest live tick, waits, or ""."""
        if self._awaits_left_over(job, row) and has_rows(self.pending, job):
            runner = self.runners.get(next(self.left_over.under(job))[1].session)
            where = "" if runner is None else f" in process {runner.owner.pid} on {runner.owner.host}"
            return (
                f"a run waits, because an earlier one was told to stop and is still running{where}; if it hangs, restart "
                'that process, and declare the function with process="spawn"'
            )
        silence = next((self.silences.get(order) for (_, order), _ in self.live.under(job)), None)
        return f"a run {silence.problem}" if silence is not None and silence.problem else ""

    @answers(FindTrouble)
    def find_trouble(self, query: FindTrouble) -> Trouble:
        most, has_process = query.examined, cache(self._has_process)
        functions = islice(self.functions.range(), most)
        idle = {name: row.schedules for name, row in functions if not has_process(name, "any", True)}

        def lacks_label(function: str, run_on: str) -> bool:
            return function not in idle and not has_process(function, run_on, True)

        queues = (queue for queue in islice(self._backlog_queues(), most) if lacks_label(*queue))
        waiting = list(islice((job for queue in queues for _, job in self.backlog.under(*queue)), most))
        schedules = islice(self.schedules.range(), most)
        unlabelled = [job for job, row in schedules if lacks_label(row.plan.function, row.policy.run_on)]
        # The jobs with a function of their own sort first, so thousands of failing schedules cannot hide them.
        sources = ((job for _, _, job in self.failing), self.jobs, self.stuck, waiting, unlabelled)
        found = []
        for job in dict.fromkeys(chain.from_iterable(islice(source, most) for source in sources)):
            if (row := self._row(job)) is not None:
                health, function, run_on = self._health_of(job, row), row.plan.function, row.policy.run_on
                is_served = has_process(function or job, run_on, bool(function))
                if is_troubled(health.problem, has_process=is_served):
                    outcomes = self._why_deferred(job, row) or health.problem, health.failures, health.succeeded
                    found.append(TroubledJob(job, function, run_on, is_served, *outcomes, describe_declarer(row.who)))
        sizes = (
            len(self.jobs),
            len(self.functions),
            len(self.failing),
            len(self.schedules) if waiting or unlabelled else 0,
        )
        return summarise(found, idle, len(self.failing), query.limit, is_complete=max(sizes) <= most)

    def _backlog_queues(self) -> Iterator[tuple[str, str]]:
        """Yield each (function, run_on) pair that has a backlog, in one step per pair."""
        queue = "", ""
        while first := next(self.backlog.range((*queue, END)), None):
            queue = first[0][:2]
            yield queue

    @answers(NextTicks)
    def next_ticks(self, query: NextTicks, context: QueryContext) -> tuple[datetime, ...]:
        row, stand = self._require_job(query.job)
        row = self._with_zone(row)
        found: list[datetime] = []
        at_us: int | None = max(stand.mark_us, context.wall_ns // 1_000) if stand.is_paused else stand.mark_us
        while at_us is not None and len(found) < query.n:
            at_us = next_undecided(row, stand, at_us)
            if at_us is not None:
                found.append(moment(at_us))
        return tuple(found)

    @answers(History)
    def history(self, query: History) -> tuple[TickRow, ...]:
        before = LAST_MOMENT if query.before_us is None else moment(query.before_us)
        rows = self.ticks.range((query.job, FIRST_MOMENT), (query.job, before), reverse=True)
        return tuple(
            as_row(job, at, tick, self.outputs.get(tick.order) if query.with_output else None)
            for (job, at), tick in islice(rows, query.n)
        )

    # ---- metrics ----

    def _samples(self) -> Iterator[Sample]:
        """Yield the metrics of each function. A job's own function and the schedules that name it are added up."""
        running_since, overlapping = self._running()
        sources = (
            (job for (_, _, job), _ in self.failing.under("")),
            _first_parts(self.failing),
            _first_parts(self.backlog),
            self.stuck,
            sorted(running_since, key=running_since.__getitem__),
            self.functions,
            self.jobs,
        )
        names = dict.fromkeys(chain.from_iterable(islice(source, MAX_MEASURED_NAMES) for source in sources))
        summaries = [(name, self._summary(name, overlapping[name])) for name in islice(names, 2 * MAX_MEASURED_NAMES)]

        def urgency(item: tuple[str, _Summary]) -> tuple[bool, float]:
            return not (item[1].failing or item[1].waiting), running_since.get(item[0], END)

        # The number of samples that get reported is limited, so put the jobs with a problem first, and then those that
        # have been running for the longest time.
        for name, summary in sorted(summaries, key=urgency):
            labels = (("cron", name),)
            yield Sample("tauraft_cron_last_success_timestamp_seconds", "gauge", summary.succeeded_s, labels)
            yield Sample("tauraft_cron_failures_since_success", "gauge", summary.failures, labels)
            if summary.total:
                yield Sample("tauraft_cron_failures_total", "counter", summary.total, labels)
            if summary.failing:
                yield Sample("tauraft_cron_failing_jobs", "gauge", summary.failing, labels)
            if summary.waiting:
                yield Sample("tauraft_cron_waiting_jobs", "gauge", summary.waiting, labels)
            if name in running_since:
                yield Sample("tauraft_cron_running_since_timestamp_seconds", "gauge", running_since[name], labels)

    def _summary(self, function: str, overlapping: int) -> _Summary:
        row, shared = self.jobs.get(function), self.functions.get(function, FunctionRow())
        own = Health() if row is None else self._health_of(function, row)
        low, high = (function, 0, ""), (function, END, "")
        worst = next(self.failing.range(low, high, reverse=True), None)
        return _Summary(
            succeeded_s=max(
                (at.timestamp() for at in (own.succeeded, shared.succeeded) if at is not None), default=0.0
            ),
            failures=max(own.failures, 0 if worst is None else worst[0][1]),
            total=own.total + shared.total,
            failing=(bool(own.problem) or self._is_repeated(function)) + self.failing.count(low, high) - overlapping,
            waiting=self._waiting_for_process(function, row),
        )

    def _waiting_for_process(self, function: str, own: JobRow | None) -> int:
        """Count the jobs of ``function`` with a due run, except those that wait only because of its ``concurrency``."""
        is_limited, count = self._is_at_limit(function), 0
        if own is not None and function in self.stuck and has_rows(self.pending, function):
            count += not (is_limited and self._has_eligible_runner(function, own))
        for queue in self._queues([function]):
            if not (is_limited and self._has_process(*queue, True)):
                count += self.backlog.count((*queue, 0), (*queue, END))
        return count

    def _is_repeated(self, job: str) -> bool:
        """Return whether a tick of a job without a row in ``health``, as below level 4, needs another attempt."""
        if job in self.health or job not in self.jobs:
            return False
        first = next(chain(self.live.under(job), self.pending.under(job)), None)
        return first is not None and (self.ticks[job, first[1]].failures or self.ticks[job, first[1]].losses) > 0

    def _running(self) -> tuple[dict[str, float], Counter[str]]:
        """Return when the oldest current run of each function started, and how many of its jobs only overlap."""
        since: dict[str, float] = {}
        overlapping: dict[str, str] = {}
        for run in self.runs.values():
            tick = self.ticks[run.job, run.at]
            if run.is_started and tick.started is not None:
                function = run.function or run.job
                since[function] = min(tick.started.timestamp(), since.get(function, END))
                if (row := self._row(run.job)) is not None and self._only_overlaps(run.job, row, tick):
                    overlapping[run.job] = function_of(run.job, row)
        return since, Counter(overlapping.values())

    def _only_overlaps(self, job: str, row: JobRow, running: Tick) -> bool:
        """Return whether the job's only problem is that later ticks were skipped while ``running`` goes on.

        Such a job is slow, and may well succeed. It does not count as failing, so that it raises no alert at once.
        """
        health = self._health_of(job, row)
        return (
            health.problem == OVERLAPS
            and not (running.failures or running.losses or running.error)
            and health.failures <= self.ended.count((job, running.order), (job, END))
        )


def _first_parts(table: Table[Any, Any]) -> Iterator[str]:
    """Yield each function name with which the keys of ``table`` begin, in one step per name."""
    name = ""
    while first := next(table.range((name + "\0",)), None):
        name = first[0][0]
        yield name
