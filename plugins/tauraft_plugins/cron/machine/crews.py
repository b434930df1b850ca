"""Keeps the indexes of the processes that have registered to run jobs, and finds an idle one for a function."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final

from tauraft.fsm import Context, Ticket
from tauraft.types import Owner
from tauraft_plugins.cron.machine.tables import (
    CHECKS_GRACE,
    END,
    KNOWS_WHO_DECLARED,
    JobRow,
    Run,
    Runner,
    Tables,
    function_of,
)
from tauraft_plugins.cron.places import place_of
from tauraft_primitives.cron.messages import MAX_RUNS_OF_FUNCTION, Assigned, Limits

ANYWHERE: Final = ""


class Crews(Tables):
    def _crew_for(self, jobs: tuple[str, ...], owner: Owner, context: Context) -> int:
        """Return the id of the crew (group of runners) that has exactly these jobs, creating it if necessary."""
        if context.level >= KNOWS_WHO_DECLARED:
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

    def _register_runner(self, session: int, runner: Runner) -> None:
        self.runners[session] = runner
        for crew, place, _ in _places(runner):
            self.members[crew, place, session] = None

    def _unindex_runner(self, session: int, runner: Runner) -> None:
        for crew, place, _ in _places(runner):
            del self.members[crew, place, session]

    def _unregister_runner(self, session: int, runner: Runner, kept: Collection[int] = ()) -> Ticket[Assigned] | None:
        """Remove a process's registration to run jobs.

        Its job lists are deleted too, except those that another process uses and those whose id is in ``kept``.

        If the process was waiting for work, return the ticket of that unanswered request.
        """
        ticket = self._mark_busy(session) if session in self.waiting else None
        self._unindex_runner(session, runner)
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

    def _runners_of(self, function: str) -> list[int]:
        """Return the sessions of the processes that have registered ``function``."""
        crews = [crew for (_, crew), _ in self.crews_of.under(function)]
        return [session for crew in crews for (_, _, session), _ in self.members.under(crew, ANYWHERE)]

    def _mark_idle(self, session: int, ticket: Ticket[Assigned]) -> None:
        runner = self.runners[session]
        self.waiting[session] = ticket
        for crew, place, rank in _places(runner):
            self.idle[crew, place, rank, ticket.revision] = session

    def _mark_busy(self, session: int) -> Ticket[Assigned]:
        runner = self.runners[session]
        ticket = self.waiting.pop(session)
        for crew, place, rank in _places(runner):
            del self.idle[crew, place, rank, ticket.revision]
        return ticket

    def _select_runner(self, job: str, row: JobRow, leader: str) -> int | None:
        """Return the session of the longest-idle process that may run ``job``, or None if there is none."""
        function, is_stored = function_of(job, row), bool(row.plan.function)
        if not self.waiting or self._is_at_limit(function):
            return None
        crews = [crew for (_, crew), _ in self.crews_of.under(function)]
        place = self._placement_for(job, row, leader)

        def may_run(session: int) -> bool:
            return not self._is_full(session, function) and not (is_stored and self.runners[session].is_old)

        firsts = [next((one for one in self.idle.under(crew, place) if may_run(one[1])), None) for crew in crews]
        found = min((((rank, since), session) for (_, _, rank, since), session in filter(None, firsts)), default=None)
        return None if found is None else found[1]

    def _placement_for(self, job: str, row: JobRow, leader: str) -> str:
        """Return the place of the processes that may run ``job`` while ``leader`` leads."""
        # If a process on the leader's node is registered but busy, the tick waits for it.
        for (_, crew), _ in self.crews_of.under(function_of(job, row)) if row.policy.run_on == "leader" else ():
            if self._any_member(crew, f"peer/{leader}", bool(row.plan.function)):
                return f"peer/{leader}"
        return place_of(row.policy.run_on)

    def _matches_placement(self, runner: Runner, job: str, row: JobRow, leader: str) -> bool:
        wanted = self._placement_for(job, row, leader)
        return any(place == wanted for _, place, _ in _places(runner))

    def _has_eligible_runner(self, job: str, row: JobRow) -> bool:
        """Return whether any registered process is eligible to run ``job``. Busy processes count too."""
        return self._has_process(function_of(job, row), row.policy.run_on, bool(row.plan.function))

    def _has_process(self, function: str, run_on: str, is_stored: bool) -> bool:
        place = place_of(run_on)
        return any(self._any_member(crew, place, is_stored) for (_, crew), _ in self.crews_of.under(function))

    def _any_member(self, crew: int, place: str, must_be_new: bool = False) -> bool:
        sessions = (session for (_, _, session), _ in self.members.under(crew, place))
        return any(not (must_be_new and self.runners[session].is_old) for session in sessions)

    def _is_full(self, session: int, function: str) -> bool:
        """Return whether a process has as many runs of ``function`` as it may have. See SAFETY 61."""
        return (
            len(self.load) >= MAX_RUNS_OF_FUNCTION
            and self.load.count((session, function, 0), (session, function, END)) >= MAX_RUNS_OF_FUNCTION
        )

    def _set_limits(self, session: int, functions: Iterable[str], limits: Iterable[Limits], context: Context) -> None:
        """Replace the limits that a process has declared for ``functions``."""
        lifted = []
        for function in functions if self.limits else ():
            old = self.limits.pop((session, function), None)
            if old is not None and old.concurrency is not None:
                del self.concurrency[function, old.concurrency, session]
                lifted.append(function)
        for new in limits:
            self.limits[session, new.function] = new
            if new.concurrency is not None:
                if context.level >= CHECKS_GRACE and self._limit_of(new.function) is None:
                    self.limited_since.setdefault(new.function, context.wall_ns // 1_000)
                self.concurrency[new.function, new.concurrency, session] = None
        for function in lifted:
            if self._limit_of(function) is None:
                self.limited_since.pop(function, None)

    def _limit_of(self, function: str) -> int | None:
        """Return the lowest ``concurrency`` with which a process has registered ``function``."""
        return next((most for (_, most, _), _ in self.concurrency.under(function)), None) if self.concurrency else None

    def _is_at_limit(self, function: str) -> bool:
        """Return whether the cluster has as many runs of ``function`` as it may have. See SAFETY 90."""
        most = self._limit_of(function)
        return most is not None and self.running.count((function, 0), (function, END)) >= most

    def _timeout_of(self, run: Run, row: JobRow | None) -> float | None:
        """Return the timeout of the run's job, or else the default that the run's process has for its function."""
        if row is not None and row.policy.timeout is not None:
            return row.policy.timeout
        limits = self.limits.get((run.session, run.function))
        return None if limits is None else limits.timeout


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
