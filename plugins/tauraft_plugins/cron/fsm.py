"""The state machine for cron. It decides when a job is due and which process runs it, and records the outcome.

A *tick* is one scheduled occurrence of a job, such as today's 03:00 backup. A *run* is one attempt by one process to
execute a tick. A tick is FIRED when it is due and RUNNING once a process has sent ``Start``. It ends as OK, FAILED,
LOST or SKIPPED. The main tables are:

    jobs         each job's declaration
    stands       each job's progress through its schedule, and its next due time
    ticks        each tick's state, by job and scheduled time
    pending      the ticks that are waiting for a process to run them
    stuck        the jobs that have a pending tick, but no suitable process to run it
    live         the ticks that are running or waiting for a retry, which ``overlap`` checks
    runs         the current runs, by token
    by_session   the current runs, by session
    owed         the ``run_on="all"`` ticks that each process still has to run
    runners      the processes that have registered to run jobs
    idle         the registered processes that are waiting for work
    ledger       a bounded list of finished ticks, oldest first
    ended        the finished ticks of each job

A *runner* is a process that has registered to run jobs. A *crew* is a group of runners that share a list of jobs. The
list is stored once per crew, and not once per runner.

No tick is fired twice, even if the cluster's wall clock is set back. Each job remembers the time ranges that it has
already handled (see ``Stand``), and skips those ticks when the clock reaches them again.

A pending tick is assigned as soon as a suitable process is idle, because every command that adds a tick or frees a
process also assigns the pending ticks (``_settle``). Handlers take O(log n) steps, plus at most ``MAX_CAUGHT_UP`` or
``MAX_SKIPPED_ROWS`` for missed ticks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from itertools import islice
from typing import Any, ClassVar, Final, Literal

from tauraft.errors import InvalidCommand, NotHolder, Refused
from tauraft.fsm import FSM, Context, QueryContext, Table, Ticket, answers, applies, session_ended, withdraws
from tauraft.fsm.history import HistoryRecord, KeepsHistory
from tauraft.fsm.holds import IssuesTokens
from tauraft.fsm.wording import worded
from tauraft.types import NOBODY, Owner, Sample
from tauraft_plugins.cron.calendar import micros, moment, zone_of
from tauraft_plugins.cron.due import MAX_CAUGHT_UP, advanced, grace_us, jitter_us, next_undecided, set_back, what_is_due
from tauraft_plugins.cron.rows import JobRow, Owed, Run, Runner, Stand
from tauraft_primitives.cron.messages import (
    CRON,
    FIRST_MOMENT,
    LAST_MOMENT,
    LAST_MOMENT_US,
    MAX_JOBS,
    SECOND_US,
    Again,
    Assigned,
    AwaitStop,
    Declare,
    Delete,
    Due,
    Finish,
    GetJob,
    GiveBack,
    GraceEnds,
    History,
    JobInfo,
    ListJobs,
    NextTicks,
    Overdue,
    Pause,
    Register,
    Schedule,
    Serve,
    Start,
    Tick,
    TickRow,
    Trigger,
    as_row,
)

SECOND_NS: Final = 1_000_000_000
MAX_JOB_LEDGER: Final = 1_000  # finished ticks kept per job
MAX_LEDGER: Final = 50_000  # finished ticks kept in total
MAX_LOSSES: Final = 10  # a tick is abandoned after losing this many runners
LONGEST_BACKOFF_S: Final = 3_600.0
END: Final = (1 << 63) - 1
ANYWHERE: Final = ""
MAX_MEASURED: Final = 20  # how many of a job's latest ticks the metrics search for a success

# From this cluster level on, a tick does not count as missed while it waits for a process that is registered but busy.
_RUNS_WAITING_TICKS: Final = 2
_KNOWS_WHO_DECLARED: Final = 2
# From this cluster level on, a run keeps its timeout even if its job is deleted, or redeclared without one, meanwhile.
_ENDS_RUNS_WITHOUT_THEIR_TIMEOUT: Final = 2

Key = tuple[str, datetime]


class Cron(IssuesTokens, KeepsHistory, FSM, name=CRON, version=1):
    teardown: ClassVar[int] = 20  # when a session ends, its runs are cleaned up at the same stage as its queue claims
    sql_views: ClassVar[Mapping[str, str]] = {
        "cron_ticks": "SELECT key_0 AS job, key_1 AS scheduled_at, state FROM tauraft_cron_ticks"
    }
    jobs: Table[str, JobRow]
    stands: Table[str, Stand]
    ticks: Table[Key, Tick]
    pending: Table[tuple[str, int], datetime]  # (job, order)
    live: Table[tuple[str, int], datetime]  # (job, order)
    ended: Table[tuple[str, int], datetime]  # (job, order)
    ledger: Table[int, Key]  # by order
    stuck: Table[str, None]
    runs: Table[int, Run]  # by token
    by_session: Table[tuple[int, int], None]  # (session, token)
    runs_of: Table[tuple[int, int], None]  # (order, token)
    owed: Table[tuple[int, int], Owed]  # (session, order)
    runners: Table[int, Runner]  # by session
    crews: Table[int, tuple[str, ...]]
    crew_of: Table[tuple[str, ...], int]
    crews_of: Table[tuple[str, int], None]  # (job, crew)
    members: Table[tuple[int, str, int], None]  # (crew, place, session)
    waiting: Table[int, Ticket[Assigned]]  # by session
    idle: Table[tuple[int, str, int, int], int]  # (crew, place, rank, revision) -> session
    stops: Table[tuple[int, int], Ticket[None]]  # (token, revision)

    def is_held(self, token: int) -> bool:
        """Return whether this fencing token belongs to a current run."""
        return token in self.runs

    def evictable(self, context: QueryContext) -> Iterator[HistoryRecord]:
        """Yield the finished ticks. They are not needed to keep a tick from firing twice, which ``stands`` does."""
        for order, key in self.ledger.range():
            yield (self.ledger, order), (self.ended, (key[0], order)), (self.ticks, key)

    # ---- jobs ----

    @applies(Declare, uses_reserve=True)
    def declare(self, command: Declare, context: Context) -> JobInfo:
        job, schedule, policy, wall_us = command.job, command.schedule, command.policy, context.wall_ns // 1_000
        try:
            zone_of(schedule.zone)
        except ValueError as error:
            raise InvalidCommand(f"{error}; nothing changed") from None
        row, stand = self.jobs.get(job), self.stands.get(job)
        who = self._who(context) if context.level >= _KNOWS_WHO_DECLARED else NOBODY
        if row is None or stand is None:
            # If the time of a one-off job has already passed, its tick counts as missed. Any other schedule starts now.
            start = wall_us if schedule.at_us is None else min(wall_us, schedule.at_us - 1)
            row, stand = JobRow(schedule, policy, 1, who), Stand(start, start)
        else:
            stand = set_back(stand, wall_us)
            is_same = _without_zone(row.schedule) == _without_zone(schedule)
            if is_same and row.schedule.zone_version >= schedule.zone_version:
                schedule = row.schedule  # keep the stored zone rules, which are at least as new
            if (row.schedule, row.policy) == (schedule, policy):
                return self._info(job, row, stand)
            if not is_same:
                start = wall_us if schedule.at_us is None else min(wall_us, schedule.at_us - 1)
                stand = replace(stand, mark_us=max(stand.mark_us, start))
            is_new = not is_same or row.policy != policy
            row = JobRow(schedule, policy, row.version + is_new, who if is_new else row.who)
        self.jobs[job] = row
        self._arm(job, row, stand, context)
        self._settle(job, context)
        return self._info(job, row, self.stands[job])

    @applies(Pause, uses_reserve=True)
    def pause(self, command: Pause, context: Context) -> None:
        job = command.job
        row, stand = self._known(job)
        if stand.is_paused == command.paused:
            return
        wall_us = context.wall_ns // 1_000
        stand = replace(set_back(stand, wall_us), is_paused=command.paused)
        if not command.paused:
            stand = replace(stand, mark_us=max(stand.mark_us, wall_us))
        self._arm(job, row, stand, context)
        if command.paused:
            self._skip_pending(job, "paused", context)

    @applies(Trigger)
    def trigger(self, command: Trigger, context: Context) -> TickRow:
        job = command.job
        row, _ = self._known(job)
        # Avoid a time on a whole second, which could equal the time of a scheduled tick.
        at_us = context.wall_ns // 1_000
        while at_us % SECOND_US == 0 or (job, moment(at_us)) in self.ticks:
            at_us += 1
        self._admit(job, row, moment(at_us), False, context, reason="triggered")
        self._settle(job, context)
        return as_row(job, moment(at_us), self.ticks[job, moment(at_us)])

    @applies(Delete, uses_reserve=True)
    def delete(self, command: Delete, context: Context) -> bool:
        job = command.job
        existed = job in self.jobs
        if existed:
            self._delete_job(job, context)
        if command.with_history:
            for (_, order), at in list(self.ended.under(job)):  # at most ``MAX_JOB_LEDGER``
                self._forget((job, at), order)
        return existed

    def _delete_job(self, job: str, context: Context) -> None:
        self._skip_pending(job, "deleted", context)
        for (_, _), at in list(self.live.under(job)):
            if not self.ticks[job, at].open_runs:
                self._end((job, at), context, state="FAILED", reason="deleted")
        del self.jobs[job]
        del self.stands[job]
        self.stuck.pop(job, None)
        context.cancel(f"due/{job}")

    # ---- registering and waiting for ticks ----

    @applies(Register, uses_reserve=True)
    def register(self, command: Register, context: Context) -> None:
        session = _session(context)
        jobs = tuple(sorted(set(command.jobs)))
        before = self.runners.get(session)
        if command.adds:
            self._add_jobs(session, jobs, command.who, context)
            return
        if before is None and not jobs:
            return
        had = () if before is None else self._jobs_of(before)
        ticket = None if before is None else self._unregister(session, before)
        if not jobs:
            self._drop_owed(session, context)
            self._settle_stuck(had, context)
            if ticket is not None:
                context.answer(
                    ticket,
                    InvalidCommand(
                        worded(
                            "the wait for a cron tick has ended, because this session no longer has a registered job"
                        )
                    ),
                )
            return
        owner = replace(command.who, session=session)
        place, is_own = ("", False) if before is None else (before.replica, before.is_own)
        self._enlist(session, Runner(owner, self._crew_for(jobs, owner, context), place, is_own))
        if ticket is not None:
            self._be_idle(session, ticket)
        # A pending tick with run_on="all" needs only a registered process, not an idle one, so try to assign it now.
        self._settle_stuck(tuple(sorted({*had, *jobs})), context)

    def _add_jobs(self, session: int, jobs: tuple[str, ...], who: Owner, context: Context) -> None:
        """Add ``jobs`` to the jobs that a process (a *runner*) has registered to run.

        Rewriting one long job list on every call would take quadratic time, so a runner has several lists. The new jobs
        form a new list. Whenever the newest list is at least as long as the one before it, the two are merged. Adding
        jobs one by one gives lists of sizes [1], [2], [2, 1], [4] and so on. Each job is thus copied only O(log n)
        times.

        Runners that add the same jobs in the same order get the same lists, and share one stored copy of each.
        """
        runner = self.runners.get(session)
        if runner is None:
            raise InvalidCommand(
                "a session must send the Register command before it can add more cron jobs; send Register with all "
                "of this session's jobs"
            )
        new = tuple(job for job in jobs if not self._runs_job(runner, job))
        if not new:
            return
        kept, merged = list(runner.crews), list(new)
        if len(new) + sum(len(self.crews[crew]) for crew in kept) > MAX_JOBS:
            raise InvalidCommand(f"a session can register at most {MAX_JOBS:,} cron jobs; nothing changed")
        while kept and len(self.crews[kept[-1]]) <= len(merged):
            merged += self.crews[kept.pop()]
        ticket = self._unregister(session, runner, kept)
        owner = replace(who, session=session)
        crew = self._crew_for(tuple(sorted(merged)), owner, context)
        self._enlist(session, replace(runner, owner=owner, crew=crew, earlier=tuple(kept)))
        if ticket is not None:
            self._be_idle(session, ticket)
        self._settle_stuck(new, context)

    def _crew_for(self, jobs: tuple[str, ...], owner: Owner, context: Context) -> int:
        """Return the id of the crew (group of runners) that has exactly these jobs, creating it if necessary."""
        if context.level >= _KNOWS_WHO_DECLARED:
            for job in jobs:
                row = self.jobs.get(job)
                if row is not None and row.who.session == owner.session and row.who != owner:
                    # A process declares its jobs before it registers, so the label, host and pid of the declarer are
                    # known only now.
                    self.jobs[job] = replace(row, who=owner)
        crew = self.crew_of.get(jobs)
        if crew is None:
            crew = self.crew_of[jobs] = context.revision
            self.crews[crew] = jobs
            for job in jobs:
                self.crews_of[job, crew] = None
        return crew

    @applies(Serve, uses_reserve=True)
    def serve(self, command: Serve, context: Context) -> Ticket[Assigned]:
        session = _session(context)
        runner = self.runners.get(session)
        if runner is None:
            raise InvalidCommand(
                worded("this session cannot wait for a cron tick, because it has not registered any job")
            )
        if session in self.waiting:
            raise InvalidCommand(worded("this session is already waiting for a cron tick"))
        if (runner.replica, runner.is_own) != (command.replica, command.is_own):
            self._leave_places(session, runner)
            runner = replace(runner, replica=command.replica, is_own=command.is_own)
            self._enlist(session, runner)
        ticket = context.wait(Serve)
        self._be_idle(session, ticket)
        self._pay(session, context)
        if session not in self.waiting:
            return ticket
        if context.level >= _RUNS_WAITING_TICKS:
            self._settle_one(session, runner, context)
        else:
            self._settle_stuck(self.crews[runner.crew], context)
        return ticket

    @withdraws(Serve)
    def withdraw_serve(self, command: Serve, ticket: Ticket[Assigned], context: Context) -> None:
        if self.waiting.get(ticket.session) == ticket:
            self._no_longer_idle(ticket.session)
            return
        if context.session is None:
            return  # the session was lost, and ``lose_runner`` cleans up
        for token in self._tokens_of(ticket.session):
            run = self.runs[token]
            if run.sequence == ticket.sequence and not run.is_started:
                self._give_back(token, context)

    @session_ended
    def lose_runner(self, session: int, context: Context) -> None:
        runner = self.runners.get(session)
        jobs = () if runner is None else self._jobs_of(runner)
        if runner is not None:
            self._unregister(session, runner)
        for token in self._tokens_of(session):
            if self.runs[token].is_started:
                self._close(token, "lost", None, context)
            else:
                self._give_back(token, context)
        self._drop_owed(session, context)
        self._settle_stuck(jobs, context)  # the ticks that were waiting for this runner can now go to another runner

    # ---- a run, from its start to its end ----

    @applies(Start, uses_reserve=True)
    def start(self, command: Start, context: Context) -> None:
        token = command.token
        run = self._run_of(token, context)
        if run.is_started:
            return
        self.runs[token] = replace(run, is_started=True)
        tick = self.ticks[run.job, run.at]
        self.ticks[run.job, run.at] = replace(tick, state="RUNNING", started=_wall(context), finished=None)
        context.cancel(f"grace/{tick.order}")
        row = self.jobs.get(run.job)
        if row is not None and row.policy.timeout is not None:
            context.schedule(f"run/{token}", context.now_ns + _ns(row.policy.timeout), Overdue(token))

    @applies(Finish, uses_reserve=True)
    def finish(self, command: Finish, context: Context) -> None:
        self._run_of(command.token, context)
        self._close(command.token, "ok" if command.error is None else "failed", command.error, context)

    @applies(GiveBack, uses_reserve=True)
    def give_back(self, command: GiveBack, context: Context) -> None:
        self._run_of(command.token, context)
        self._give_back(command.token, context)

    @applies(AwaitStop, uses_reserve=True)
    def await_stop(self, command: AwaitStop, context: Context) -> Ticket[None] | None:
        if command.token not in self.runs:
            return None
        ticket = self.stops[command.token, context.revision] = context.wait(AwaitStop)
        return ticket

    @withdraws(AwaitStop)
    def withdraw_await_stop(self, command: AwaitStop, ticket: Ticket[None], context: Context) -> None:
        self.stops.pop((command.token, ticket.revision), None)

    # ---- timers ----

    @applies(Due)
    def due(self, command: Due, context: Context) -> None:
        job = command.job
        row, stand = self.jobs.get(job), self.stands.get(job)
        if row is None or stand is None or stand.is_paused:
            return
        # The timer may be early, if the wall clock was set back.
        wall_us = context.wall_ns // 1_000
        stand = set_back(stand, wall_us)
        due, folded = what_is_due(job, row, stand, wall_us)
        on_time = [at for at in due if wall_us - at - jitter_us(job, row, stand, at) <= grace_us(row)]
        chosen = {"latest": on_time[-1:], "earliest": on_time[:1]}.get(row.policy.misfire, on_time)
        self._arm(job, row, advanced(stand, due, folded, chosen), context)
        makes_up = row.policy.misfire == "all" and len(chosen) > 1
        fired = set(chosen)
        for at_us in due:
            if folded is not None and at_us > folded[1]:
                self._skip(job, moment(folded[0]), "misfire", context, until=moment(folded[1]))
                folded = None
            if at_us in fired:
                self._admit(job, row, moment(at_us), makes_up, context)
            else:
                self._skip(job, moment(at_us), "misfire", context)
        if folded is not None:
            self._skip(job, moment(folded[0]), "misfire", context, until=moment(folded[1]))
        self._settle(job, context)

    @applies(Again)
    def again(self, command: Again, context: Context) -> None:
        at = moment(command.at_us)
        key, tick = (command.job, at), self.ticks.get((command.job, at))
        if tick is None or tick.order != command.order or (command.job, command.order) not in self.live:
            return
        if not command.session:
            self._back(key, tick, context)
        elif command.session in self.runners:
            self.owed[command.session, tick.order] = Owed(command.job, at, command.failures)
            self._pay(command.session, context)
        else:
            # The process that had to retry the run is no longer registered, so count its run as failed.
            self._part_ended(key, replace(tick, failures=tick.failures + 1), context)

    @applies(Overdue)
    def overdue(self, command: Overdue, context: Context) -> None:
        run = self.runs.get(command.token)
        if run is None:
            return
        row = self.jobs.get(run.job)
        limit = None if row is None else row.policy.timeout
        if limit is not None:
            error = f"TimeoutError: it ran longer than {limit:g} s"
        elif context.level >= _ENDS_RUNS_WITHOUT_THEIR_TIMEOUT:
            error = "TimeoutError: it ran longer than its job allowed when it began"
        else:
            return
        self._close(command.token, "failed", error, context)

    @applies(GraceEnds)
    def grace_ends(self, command: GraceEnds, context: Context) -> None:
        key = command.job, moment(command.at_us)
        tick = self.ticks.get(key)
        if tick is None or tick.order != command.order or tick.losses or tick.failures:
            return
        if (command.job, command.order) in self.pending:
            self._end(key, context, state="SKIPPED", reason="misfire")
            self._settle(command.job, context)

    # ---- queries ----

    @answers(GetJob)
    def get_job(self, query: GetJob) -> JobInfo | None:
        row = self.jobs.get(query.job)
        return None if row is None else self._info(query.job, row, self.stands[query.job])

    @answers(ListJobs)
    def list_jobs(self, query: ListJobs) -> tuple[JobInfo, ...]:
        found = islice(self.jobs.range(query.after + "\0" if query.after else None), query.limit)
        return tuple(self._info(job, row, self.stands[job]) for job, row in found)

    @answers(NextTicks)
    def next_ticks(self, query: NextTicks, context: QueryContext) -> tuple[datetime, ...]:
        row, stand = self._known(query.job)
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
        return tuple(as_row(job, at, tick) for (job, at), tick in islice(rows, query.n))

    def _arm(self, job: str, row: JobRow, stand: Stand, context: Context) -> None:
        """Store the job's progress, and set the timer for its next tick."""
        next_us = None if stand.is_paused else next_undecided(row, stand, stand.mark_us)
        self.stands[job] = replace(stand, next_us=next_us)
        if next_us is None:
            context.cancel(f"due/{job}")
        else:
            due_ns = (next_us + jitter_us(job, row, stand, next_us)) * 1_000
            context.schedule(f"due/{job}", min(due_ns, END), Due(job), clock="wall")

    # ---- firing or skipping a due tick ----

    def _admit(
        self, job: str, row: JobRow, at: datetime, makes_up: bool, context: Context, reason: str | None = None
    ) -> None:
        """Fire a due tick, or skip it if the job's overlap or misfire policy says so.

        ``makes_up`` means that the tick is one of several missed ticks that run one after another.
        """
        if not self._is_open(job, at):
            return
        policy = row.policy
        is_busy = self._has(self.live, job)
        has_pending = self._has(self.pending, job)
        if (
            has_pending
            and policy.misfire != "all"
            and context.level >= _RUNS_WAITING_TICKS
            and self._is_there(job, policy.run_on)
        ):
            # The previous tick is pending only because the process that will run it has not yet asked for its next
            # tick. Treat the previous tick as running, not as missed.
            if policy.overlap == "allow":
                makes_up = True
            else:
                has_pending = is_busy or self.pending.count((job, 0), (job, END)) > 1
                is_busy = True
        if is_busy and policy.overlap != "allow" and not makes_up:
            if policy.overlap == "replace":
                self._stop_all(job, context)
            elif policy.overlap == "forbid" or has_pending:
                self._skip(job, at, "overlap", context)
                return
        elif has_pending and not makes_up and policy.misfire != "all":
            # The previous tick is still waiting for a runner, so it counts as missed.
            if policy.misfire == "earliest":
                self._skip(job, at, "misfire", context)
                return
            self._skip_pending(job, "misfire", context)
        elif has_pending and self.pending.count((job, 0), (job, END)) >= MAX_CAUGHT_UP:
            self._skip(job, at, "misfire", context)
            return
        order = context.new_revision()
        self.ticks[job, at] = Tick("FIRED", order, reason=reason)
        self.pending[job, order] = at
        may_be_late_us = grace_us(row)
        if may_be_late_us < LAST_MOMENT_US:
            late_us = context.wall_ns // 1_000 - micros(at)
            ends_ns = context.now_ns + max(0, may_be_late_us - late_us) * 1_000
            context.schedule(f"grace/{order}", ends_ns, GraceEnds(job, micros(at), order))

    def _is_open(self, job: str, at: datetime) -> bool:
        """Return whether this tick (scheduled run) still has to be either started or skipped.

        Return True if the tick has no row yet.

        Also return True if its row says that it was skipped for being too late, and delete that row. This happens when
        the clock jumps ahead, past the tick, and is then corrected: the tick comes due again and should run.
        """
        tick = self.ticks.get((job, at))
        if tick is None:
            return True
        if tick.state == "SKIPPED" and tick.reason == "misfire":
            self._forget((job, at), tick.order)
            return True
        return False

    def _skip(self, job: str, at: datetime, reason: str, context: Context, until: datetime | None = None) -> None:
        if not self._is_open(job, at):
            return
        tick = Tick("SKIPPED", context.new_revision(), finished=_wall(context), reason=reason, until=until)
        self.ticks[job, at] = tick
        self._to_ledger((job, at), tick)

    def _skip_pending(self, job: str, reason: str, context: Context) -> None:
        for (_, _), at in list(self.pending.under(job)):
            tick = self.ticks[job, at]
            began = tick.attempts or tick.failures
            self._end((job, at), context, state="LOST" if began else "SKIPPED", reason=reason)

    def _stop_all(self, job: str, context: Context) -> None:
        """End all of the job's runs, whether started or still waiting, for ``overlap="replace"``."""
        self._skip_pending(job, "overlap", context)
        for (_, _), at in list(self.live.under(job)):
            self._end((job, at), context, state="LOST", reason="replaced")

    # ---- assigning ticks to runners ----

    def _settle(self, job: str, context: Context) -> None:
        """Assign the job's pending ticks to idle processes that may run them."""
        row = self.jobs.get(job)
        while row is not None:
            first = next(self.pending.under(job), None)
            if first is None or (row.policy.overlap != "allow" and self._has(self.live, job)):
                break
            (_, order), at = first
            if row.policy.run_on == "all":
                if not self._give_to_all(job, order, at, context):
                    self.stuck[job] = None
                    return
                continue
            # All replicas must choose the same process. For ``run_on="leader"`` they therefore use the leader that
            # created this log entry, and not the current leader (SAFETY 22).
            session = self._choose(job, row.policy.run_on, context.proposer)
            if session is None:
                self.stuck[job] = None
                return
            self._assign(session, job, at, 0, False, context)
        self.stuck.pop(job, None)

    def _settle_stuck(self, jobs: tuple[str, ...], context: Context) -> None:
        """Try again to assign the pending ticks of ``jobs`` for which no runner was available earlier."""
        for job in [job for job in jobs if job in self.stuck] if self.stuck else ():
            self._settle(job, context)

    def _settle_one(self, session: int, runner: Runner, context: Context) -> None:
        """Find work for a process that has just become idle, among the due jobs that no process has taken yet.

        The search starts at a different job each time, so that no job starves.
        """
        jobs = self._jobs_of(runner)
        first = jobs[context.revision % len(jobs)]
        for low, high in ((first, None), (None, first)):
            while session in self.waiting:
                job = next((job for job, _ in self.stuck.range(low, high)), None)
                if job is None:
                    break
                if self._runs_job(runner, job):
                    self._settle(job, context)
                low = job + "\0"

    def _choose(self, job: str, run_on: str, leader: str) -> int | None:
        """Return the session of the longest-idle process that may run the job, or None if there is none."""
        crews = [crew for (_, crew), _ in self.crews_of.under(job)]
        if run_on == "leader":
            found = self._first_idle(crews, f"peer/{leader}")
            is_there = any(self._any_member(crew, f"peer/{leader}") for crew in crews)
            # If a process on the leader's node is registered but busy, the tick waits for it.
            return found if found is not None or is_there else self._first_idle(crews, ANYWHERE)
        return self._first_idle(crews, ANYWHERE if run_on == "any" else f"group/{run_on}")

    def _first_idle(self, crews: list[int], place: str) -> int | None:
        firsts = [next(self.idle.under(crew, place), None) for crew in crews]
        found = min((((rank, since), session) for (_, _, rank, since), session in filter(None, firsts)), default=None)
        return None if found is None else found[1]

    def _is_there(self, job: str, run_on: str) -> bool:
        """Return whether any registered process is eligible to run the job. Busy processes count too."""
        place = ANYWHERE if run_on in ("leader", "any", "all") else f"group/{run_on}"
        return any(self._any_member(crew, place) for (_, crew), _ in self.crews_of.under(job))

    def _any_member(self, crew: int, place: str) -> bool:
        return next(self.members.under(crew, place), None) is not None

    def _give_to_all(self, job: str, order: int, at: datetime, context: Context) -> bool:
        """Queue the run scheduled for ``at`` on every process registered for the job. Return False if there is none."""
        crews = [crew for (_, crew), _ in self.crews_of.under(job)]
        sessions = [session for crew in crews for (_, _, session), _ in self.members.under(crew, "")]
        if not sessions:
            return False
        del self.pending[job, order]
        self.live[job, order] = at
        self.ticks[job, at] = replace(self.ticks[job, at], open_runs=len(sessions))
        for session in sessions:
            self.owed[session, order] = Owed(job, at)
        for session in sessions:
            self._pay(session, context)
        return True

    def _pay(self, session: int, context: Context) -> None:
        """Give the process with this ``session`` its next entry from ``owed``, if the process is idle.

        A job with ``run_on="all"`` runs in every process. ``owed`` lists the runs that each process has yet to start.
        """
        first = next(self.owed.under(session), None)
        if first is not None and session in self.waiting:
            key, owed = first
            del self.owed[key]
            self._assign(session, owed.job, owed.at, owed.failures, True, context)

    def _assign(self, session: int, job: str, at: datetime, failures: int, is_for_all: bool, context: Context) -> None:
        ticket = self._no_longer_idle(session)
        token = context.new_revision()
        tick = self.ticks[job, at]
        row, runner = self.jobs.get(job), self.runners[session]
        tick = replace(tick, token=token, attempts=tick.attempts + 1, runner=runner.owner)
        if not is_for_all:
            del self.pending[job, tick.order]
            self.live[job, tick.order] = at
            tick = replace(tick, open_runs=1)
        self.ticks[job, at] = tick
        self.runs[token] = Run(job, at, tick.order, session, ticket.sequence, is_for_all, failures)
        self.runs_of[tick.order, token] = None
        self.by_session[session, token] = None
        policy = None if row is None else row.policy
        timeout = None if policy is None else policy.timeout
        may_be_stopped = policy is not None and policy.overlap == "replace"
        context.answer(ticket, Assigned(job, at, token, tick.attempts, timeout, may_be_stopped))

    # ---- how a run ends ----

    def _close(self, token: int, how: Literal["ok", "failed", "lost"], error: str | None, context: Context) -> None:
        run = self._forget_run(token, context)
        key = run.job, run.at
        tick, row = self.ticks[key], self.jobs.get(run.job)
        policy = None if row is None else row.policy
        failures = run.failures + 1 if run.is_for_all else tick.failures + 1
        if how == "failed":
            tick = replace(tick, error=error)
            if policy is not None and failures <= policy.retries:
                kept = tick if run.is_for_all else replace(tick, state="FIRED", failures=failures, open_runs=0)
                self.ticks[key] = kept
                delay_s = min(policy.backoff * 2.0 ** min(failures - 1, 40), LONGEST_BACKOFF_S)
                whose = run.session if run.is_for_all else 0
                again = Again(run.job, micros(run.at), tick.order, whose, failures)
                context.schedule(f"again/{tick.order}/{whose}", context.now_ns + _ns(delay_s), again)
                return
        if run.is_for_all:
            failed, lost = tick.failures + (how == "failed"), tick.losses + (how == "lost")
            self._part_ended(key, replace(tick, failures=failed, losses=lost), context)
        elif how == "ok":
            self._end(key, context, state="OK", error=None)
            self._settle(run.job, context)
        elif how == "failed":
            self._end(key, context, state="FAILED", failures=failures, error=error)
            self._settle(run.job, context)
        else:
            tick = replace(tick, losses=tick.losses + 1)
            if policy is None or policy.delivery == "at_most_once" or tick.losses >= MAX_LOSSES:
                self._end(key, context, state="LOST", losses=tick.losses, reason="the runner was lost")
                self._settle(run.job, context)
            else:
                self._back(key, tick, context)

    def _give_back(self, token: int, context: Context) -> None:
        """Undo the assignment of a run whose function was never called."""
        run = self._forget_run(token, context)
        key = run.job, run.at
        tick = self.ticks[key]
        tick = replace(tick, attempts=tick.attempts - 1, started=None, runner=None)
        if not run.is_for_all:
            self._back(key, tick, context)
        elif run.session in self.runners:
            self.ticks[key] = tick
            self.owed[run.session, tick.order] = Owed(run.job, run.at, run.failures)
            self._pay(run.session, context)
        else:
            self._part_ended(key, tick, context)

    def _drop_owed(self, session: int, context: Context) -> None:
        """Cancel the runs that are still queued for a process that no longer runs jobs.

        Only ``run_on="all"`` jobs have such runs, because they queue one run for each process.
        """
        for place, owed in list(self.owed.under(session)):
            del self.owed[place]
            key = owed.job, owed.at
            self._part_ended(key, self.ticks[key], context)

    def _part_ended(self, key: Key, tick: Tick, context: Context) -> None:
        """Record that one process is done with a ``run_on="all"`` tick, a scheduled run that every process executes.

        When the last process is done, record the outcome of the whole tick.
        """
        tick = replace(tick, open_runs=tick.open_runs - 1)
        self.ticks[key] = tick
        if tick.open_runs:
            return
        if not (tick.attempts or tick.failures):
            self._back(key, tick, context)  # every process left before it started the tick
            return
        self._end(key, context, state="FAILED" if tick.failures else "LOST" if tick.losses else "OK")
        self._settle(key[0], context)

    def _back(self, key: Key, tick: Tick, context: Context) -> None:
        """Return a tick to the pending queue, ahead of all ticks that were fired later."""
        job, at = key
        del self.live[job, tick.order]
        self.pending[job, tick.order] = at
        self.ticks[key] = replace(tick, state="FIRED", runner=None, open_runs=0)
        began = tick.attempts or tick.failures
        row = self.jobs.get(job)
        if row is None:
            self._end(key, context, state="LOST" if began else "SKIPPED", reason="deleted")
        elif not began and context.wall_ns // 1_000 - micros(at) > grace_us(row):
            self._end(key, context, state="SKIPPED", reason="misfire")
        self._settle(job, context)

    def _end(self, key: Key, context: Context, **changes: Any) -> None:
        """Store the final state of a tick (one scheduled occurrence of a job), and end all attempts to run it."""
        job, _ = key
        before = self.ticks[key]
        order = before.order
        self.pending.pop((job, order), None)
        if self.live.pop((job, order), None) is not None:
            tokens = [token for (_, token), _ in self.runs_of.under(order)]
            for token in tokens:
                self._forget_run(token, context)
            if before.open_runs > len(tokens):
                for session in list(self.runners):
                    self.owed.pop((session, order), None)
        context.cancel(f"grace/{order}")
        context.cancel(f"again/{order}/0")
        tick = replace(before, finished=_wall(context), open_runs=0, **changes)
        self.ticks[key] = tick
        self._to_ledger(key, tick)

    def _forget_run(self, token: int, context: Context) -> Run:
        run = self.runs.pop(token)
        del self.by_session[run.session, token]
        del self.runs_of[run.order, token]
        context.cancel(f"run/{token}")
        for key, ticket in list(self.stops.under(token)):
            del self.stops[key]
            context.answer(ticket, None)
        return run

    def _to_ledger(self, key: Key, tick: Tick) -> None:
        job, at = key
        self.ended[job, tick.order] = at
        self.ledger[tick.order] = key
        if self.ended.count((job, 0), (job, END)) > MAX_JOB_LEDGER:
            (_, order), oldest = next(self.ended.under(job))
            self._forget((job, oldest), order)
        if len(self.ledger) > MAX_LEDGER:
            first = self.ledger.first()
            assert first is not None
            self._forget(first[1], first[0])

    def _forget(self, key: Key, order: int) -> None:
        del self.ticks[key]
        del self.ended[key[0], order]
        del self.ledger[order]

    # ---- metrics ----

    def measurements(self, context: QueryContext) -> Iterator[Sample]:
        records = [(job, *self._since_success(job)) for job in self.jobs]
        # The number of samples that get reported is limited, so put the failing jobs first.
        for job, failed, succeeded in sorted(records, key=lambda record: not record[1]):
            labels = (("cron", job),)
            yield Sample("tauraft_cron_last_success_timestamp_seconds", "gauge", succeeded, labels)
            yield Sample("tauraft_cron_failures_since_success", "gauge", float(failed), labels)

    def _since_success(self, job: str) -> tuple[int, float]:
        """Return how many ticks have failed since the job's last success, and the time of that success or 0."""
        failed = 0
        for _, at in islice(self.ended.range((job, 0), (job, END), reverse=True), MAX_MEASURED):
            tick = self.ticks[job, at]
            if tick.state == "OK" and tick.finished is not None:
                return failed, tick.finished.timestamp()
            failed += tick.state in ("FAILED", "LOST")
        return failed, 0.0

    # ---- runners ----

    def _enlist(self, session: int, runner: Runner) -> None:
        self.runners[session] = runner
        for crew, place, _ in _places(runner):
            self.members[crew, place, session] = None

    def _leave_places(self, session: int, runner: Runner) -> None:
        for crew, place, _ in _places(runner):
            del self.members[crew, place, session]

    def _unregister(self, session: int, runner: Runner, kept: Collection[int] = ()) -> Ticket[Assigned] | None:
        """Remove a process's registration to run jobs.

        Its job lists are deleted too, except those that another process uses and those whose id is in ``kept``.

        If the process was waiting for work, return the ticket of that unanswered request.
        """
        ticket = self._no_longer_idle(session) if session in self.waiting else None
        self._leave_places(session, runner)
        del self.runners[session]
        for crew in runner.crews:
            if crew not in kept and not self._any_member(crew, ANYWHERE):
                jobs = self.crews.pop(crew)
                del self.crew_of[jobs]
                for job in jobs:
                    del self.crews_of[job, crew]
        return ticket

    def _jobs_of(self, runner: Runner) -> tuple[str, ...]:
        return sum((self.crews[crew] for crew in runner.earlier), self.crews[runner.crew])

    def _runs_job(self, runner: Runner, job: str) -> bool:
        return any((job, crew) in self.crews_of for crew in runner.crews)

    def _be_idle(self, session: int, ticket: Ticket[Assigned]) -> None:
        runner = self.runners[session]
        self.waiting[session] = ticket
        for crew, place, rank in _places(runner):
            self.idle[crew, place, rank, ticket.revision] = session

    def _no_longer_idle(self, session: int) -> Ticket[Assigned]:
        runner = self.runners[session]
        ticket = self.waiting.pop(session)
        for crew, place, rank in _places(runner):
            del self.idle[crew, place, rank, ticket.revision]
        return ticket

    def _tokens_of(self, session: int) -> list[int]:
        return [token for (_, token), _ in self.by_session.under(session)]

    def _run_of(self, token: int, context: Context) -> Run:
        run = self.runs.get(token)
        if run is None or run.session != context.session:
            raise NotHolder(
                worded(
                    "the cron run with token {token} has ended, or belongs to another process; nothing changed",
                    token=token,
                )
            )
        return run

    # ---- helpers ----

    def _known(self, job: str) -> tuple[JobRow, Stand]:
        row = self.jobs.get(job)
        if row is None:
            raise Refused(
                "unknown-job", worded("there is no cron job named {job!r}; `tauraft cron list` shows the jobs", job=job)
            )
        return row, self.stands[job]

    def _who(self, context: Context) -> Owner:
        session = context.session or 0
        return self.runners[session].owner if session in self.runners else replace(NOBODY, session=session)

    @staticmethod
    def _has(table: Table[tuple[str, int], datetime], job: str) -> bool:
        return next(table.under(job), None) is not None

    @staticmethod
    def _info(job: str, row: JobRow, stand: Stand) -> JobInfo:
        next_at = None if stand.next_us is None else moment(stand.next_us)
        return JobInfo(job, row.schedule.text, row.schedule.timezone, stand.is_paused, next_at, row.version)


def _places(runner: Runner) -> Iterator[tuple[int, str, int]]:
    """Yield the ``(crew, place, rank)`` index keys by which the scheduler finds ``runner``, a process that runs jobs.

    ``crew`` is the id of one of the runner's job lists. Each list is indexed under up to three places:

    - ``ANYWHERE`` is for jobs that any process may run.
    - ``group/<label>`` is for jobs whose ``run_on`` is the runner's label.
    - ``peer/<node id>`` is for jobs with ``run_on="leader"``, which look for a runner on the leader's node.

    ``rank`` makes ``run_on="leader"`` prefer the process in which the node itself runs (0) to the other processes that
    use the node (1). In the other two places, it is always 0.
    """
    for crew in runner.crews:
        yield crew, ANYWHERE, 0
        if runner.replica:
            yield crew, f"peer/{runner.replica}", 0 if runner.is_own else 1
        if runner.owner.label:
            yield crew, f"group/{runner.owner.label}", 0


def _without_zone(schedule: Schedule) -> Schedule:
    return replace(schedule, zone=b"", zone_version="")


def _session(context: Context) -> int:
    if context.session is None:
        raise InvalidCommand(worded("this cron command needs a session, so a timer cannot send it"))
    return context.session


def _wall(context: Context) -> datetime:
    return moment(context.wall_ns // 1_000)


def _ns(seconds: float) -> int:
    return int(seconds * SECOND_NS)
