"""Checks one state of cron's tables: each index agrees with the primary rows, and no work waits for an idle process.

Everything is recomputed from the primary rows by scanning, without the state machine's own lookups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from math import inf
from typing import Any

from tauraft.server.state_machine import Machine
from tauraft_plugins.cron.machine import crews, notices
from tauraft_primitives.cron.messages import CRON

FINAL = ("OK", "FAILED", "LOST", "SKIPPED")


class CronBroken(AssertionError):
    """Cron has broken one of its rules."""


def require(holds: object, rule: str, *details: object) -> None:
    if not holds:
        raise CronBroken(f"{rule}: {details!r:.1500}")


def check_tables(machine: Machine, cron: Any) -> None:
    """Check ``cron``, which has each table of ``machine``'s cron plugin as an attribute that is a dict."""
    timers = {key for fsm, key in machine.system.timer_places if fsm == CRON}
    _check_jobs(cron, timers, machine.state.level)
    _check_ticks(cron, timers)
    _check_runners(cron)
    _check_notices(cron)
    _check_sessions(cron, machine)
    _check_waiting_ticks(cron)


def limit_of(cron: Any, function: str) -> float:
    return min((one.concurrency or inf for one in cron.limits.values() if one.function == function), default=inf)


def _same(table: str, found: Iterable[Any], expected: Iterable[Any]) -> None:
    differing = set(found) ^ set(expected)
    require(not differing, f"{table} disagrees with the primary rows", differing)


def _within(table: str, found: Iterable[Any], allowed: Iterable[Any]) -> None:
    leaked = set(found).difference(allowed)
    require(not leaked, f"{table} has leaked rows", leaked)


def _timers(timers: set[str], kind: str) -> list[str]:
    return [key.partition("/")[2] for key in timers if key.startswith(f"{kind}/")]


def _check_jobs(cron: Any, timers: set[str], level: int) -> None:
    rows = cron.jobs | cron.schedules
    _same("stands", cron.stands, rows)
    _same("jobs", cron.jobs, (job for job, row in rows.items() if not row.plan.function))
    _same("schedules", cron.schedules, (job for job, row in rows.items() if row.plan.function))
    counts = Counter(row.plan.function for row in cron.schedules.values())
    _same("functions", ((name, row.schedules) for name, row in cron.functions.items()), counts.items())
    paused_once = {job for job, row in rows.items() if row.schedule.at_us is not None and cron.stands[job].is_paused}
    armed = {job for job, one in cron.stands.items() if one.next_us is not None or one.delayed is not None}
    expiring = {job for job, row in cron.schedules.items() if row.schedule.at_us is not None and level >= 8} - armed
    _same("due timers", set(_timers(timers, "due")) - paused_once - expiring, armed)
    _within("retiring", cron.retiring, rows)
    _within("health", cron.health, rows)
    failing = ((rows[job].plan.function, one.failures, job) for job, one in cron.health.items() if one.problem)
    _same("failing", cron.failing, failing)
    _within("stuck", cron.stuck, cron.jobs)
    _same("backlog", cron.backlog.items(), ((place, job) for job, place in cron.backlog_of.items()))
    queues = ((job, row.plan.function, row.policy.run_on) for job, row in cron.schedules.items())
    _within("backlog_of", ((job, *place[:2]) for job, place in cron.backlog_of.items()), queues)
    _within("backlog_of", cron.backlog_of, (job for job, _ in cron.pending))
    _within("pending", (job for job, _ in cron.pending), rows)


def _check_ticks(cron: Any, timers: set[str]) -> None:
    ended = {(job, tick.order): at for (job, at), tick in cron.ticks.items() if tick.state in FINAL}
    unfinished = {(job, tick.order): at for (job, at), tick in cron.ticks.items() if tick.state not in FINAL}
    _same("ended", cron.ended.items(), ended.items())
    _same("ledger", cron.ledger.items(), ((order, (job, at)) for (job, order), at in ended.items()))
    _same("pending or live", cron.pending.items() ^ cron.live.items(), unfinished.items())
    _within("outputs", cron.outputs, (order for _, order in ended | unfinished))
    _within("origins", cron.origins, (order for _, order in cron.live))
    runs = cron.runs.items()
    _within("runs", (((run.job, run.order), run.at) for _, run in runs), cron.live.items())
    _within("owed", (((one.job, order), one.at) for (_, order), one in cron.owed.items()), cron.live.items())
    _same("by_session", cron.by_session, ((run.session, token) for token, run in runs))
    _same("runs_of", cron.runs_of, ((run.order, token) for token, run in runs))
    _same("load", cron.load, ((run.session, run.function, token) for token, run in runs if run.function))
    _within("running", cron.running, ((run.function, token) for token, run in runs))
    _within("silences", cron.silences, (order for _, order in unfinished))
    cancelled = ((run.session, token) for token, run in runs if cron.ticks[run.job, run.at].reason == "cancelled")
    _same("cancelled", cron.cancelled, cancelled)
    _within("stops", (token for token, _ in cron.stops), cron.runs)
    _within("timeouts", map(int, _timers(timers, "run")), cron.runs)
    _within("grace timers", map(int, _timers(timers, "grace")), (order for _, order in unfinished))
    _within("graces", cron.graces, (order for _, order in unfinished))
    left_over = (((run.session, token), job) for (job, token), run in cron.left_over.items())
    _same("left_over_in", cron.left_over_in.items(), left_over)
    _within("doubted_runs", (key[:2] for key in cron.doubted_runs), cron.by_session)
    retries = [tuple(map(int, key.split("/"))) for key in _timers(timers, "again")]
    parts = Counter(order for order, _ in cron.runs_of) + Counter(order for _, order in cron.owed)
    parts += Counter(order for order, session in retries if session)
    for (job, order), at in cron.live.items():
        require(cron.ticks[job, at].open_runs == parts[order], "open_runs is wrong", job, cron.ticks[job, at], parts)
    resting = (order for _, order in cron.live if not parts[order])
    _same("retry timers", (order for order, session in retries if not session), resting)


def _check_runners(cron: Any) -> None:
    _same("crews", cron.crews, (crew for runner in cron.runners.values() for crew in runner.crews))
    _same("crew_of", cron.crew_of.items(), ((jobs, crew) for crew, jobs in cron.crews.items()))
    _same("crews_of", cron.crews_of, ((job, crew) for crew, jobs in cron.crews.items() for job in jobs))
    places = [(*place, session) for session, runner in cron.runners.items() for place in crews._places(runner)]
    _same("members", cron.members, ((crew, place, session) for crew, place, _, session in places))
    idle = (
        ((*place, cron.waiting[session].revision), session) for *place, session in places if session in cron.waiting
    )
    _same("idle", cron.idle.items(), idle)
    declared = (
        (session, job) for session, one in cron.runners.items() for crew in one.crews for job in cron.crews[crew]
    )
    _within("limits", cron.limits, declared)
    limits = ((one.function, one.concurrency, session) for (session, _), one in cron.limits.items() if one.concurrency)
    _same("concurrency", cron.concurrency, limits)
    _within("limited_since", cron.limited_since, (function for function, _, _ in cron.concurrency))
    _within("waiting", cron.waiting, cron.runners)
    _within("owed", (session for session, _ in cron.owed), cron.runners.keys() - cron.waiting.keys())


def _check_notices(cron: Any) -> None:
    require(len(cron.notices) <= notices.MAX_NOTICES, "there are too many notices", len(cron.notices))
    _same("subscribers", cron.subscribers, ((function, session) for session, function in cron.subscriptions))
    _within("subscribers", (function for function, _ in cron.subscribers), cron.watched)
    rows = cron.notices.items()
    _same("unreported", cron.unreported, ((one.function, number) for number, one in rows if not one.session))
    taken = (((one.session, one.function), number) for number, one in rows if one.session)
    _same("subscriptions", (item for item in cron.subscriptions.items() if item[1]), taken)
    waits = [(session, ticket.revision) for session, ticket in cron.failure_listeners.items()]
    _within("doubted_listeners", cron.doubted_listeners, waits)
    trusted = [session for session, revision in waits if (session, revision) not in cron.doubted_listeners]
    for function, _ in cron.unreported:
        free = [session for session in trusted if cron.subscriptions.get((session, function)) == 0]
        require(not free, "a notice waits although a callback is free", function, free)


def _check_sessions(cron: Any, machine: Machine) -> None:
    sessions = {session.id: session for session in machine.sessions}
    _within("runners", cron.runners, sessions)
    _within("by_session", (session for session, _ in cron.by_session), sessions)
    _within("left_over_in", (session for session, _ in cron.left_over_in), sessions)
    _within("subscriptions", (session for session, _ in cron.subscriptions), sessions)
    waits = [(number, sequence) for number, session in sessions.items() for sequence in session.tickets]
    for name in ("waiting", "stops", "cancel_listeners", "failure_listeners"):
        _within(name, ((ticket.session, ticket.sequence) for ticket in getattr(cron, name).values()), waits)


def _check_waiting_ticks(cron: Any) -> None:
    most = vars(crews)["MAX_RUNS_OF_FUNCTION"]  # a test may have lowered it
    load = Counter((session, function) for session, function, _ in cron.load)
    for job in {job for job, _ in cron.pending}:
        row = cron.jobs.get(job) or cron.schedules[job]
        if row.policy.overlap != "allow" and any(other == job for other, _ in cron.live):
            continue
        if row.policy.overlap in ("forbid", "queue_one") and any(other == job for other, _ in cron.left_over):
            continue
        require(job in cron.stuck or job in cron.backlog_of, "no process will ever look for a pending tick", job)
        function, run_on = row.plan.function or job, row.policy.run_on
        if sum(name == function for name, _ in cron.running) >= limit_of(cron, function):
            continue
        able = {
            session
            for session, runner in cron.runners.items()
            if any(function in cron.crews[crew] for crew in runner.crews)
            and run_on in ("any", "all", "leader", runner.owner.label)
            and not (runner.is_old and row.plan.function)
        }
        with_room = {session for session in able if load[session, function] < most}
        free = with_room & cron.waiting.keys()
        if run_on == "all":
            require(not able or with_room != able, "a tick waits although all processes have room", job)
        elif run_on != "leader" or not any(cron.runners[session].replica for session in able - free):
            # A tick may wait for a busy process on a node that led when the tick was last looked at.
            require(not free, "a tick waits although a suitable process is idle", job, free)
