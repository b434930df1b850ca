"""Follows a machine command by command, and checks that each change to cron's tables keeps cron's rules.

- No tick fires twice, a finished tick never changes, and an ``at_most_once`` tick has one attempt.
- Unless a job allows overlaps, a tick does not get a process while an earlier one has one or waits for a retry.
- A cancelled tick gets no further attempt and has no valid token.
- Another session ends a run only by replacing it, or with its result. A result is that of the last attempt that began.
- A function gets no run beyond its limit.
- A paused or deleted job gets no further attempt, except the first one of a triggered tick.
- A job that was pruned while it was paused comes back paused.
- A one-off job that has no row in the history yet is still due, or is paused.
- A tick whose time has come survives an edit, a begun tick is never missed, and none is skipped for a run that may be dead.
- No tick begins after its grace, unless its function has a limit.
- A bad outcome of a watched function becomes a notice, which is kept until a callback has had it.

``cron_tables.py`` checks the state after each entry. The chaos test and cron's model test both use these checks.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import cycle
from math import inf
from types import SimpleNamespace
from typing import Any, Final

from tauraft.fsm.tables import ABSENT
from tauraft.server.state_machine import Machine, RevisionChanges
from tauraft_plugins.cron.machine import notices
from tauraft_plugins.cron.machine.tables import Tables
from tauraft_primitives.cron.messages import CRON, Tick, moment
from tests.simulator.chaos.checkers.cron_tables import FINAL, check_tables, limit_of, require

PREFIX: Final = f"{CRON}/"
LEVEL: Final = 4  # the rules about pausing and notices hold from this cluster level on
LATE_LEVEL: Final = 5  # from this level on, there are late results and limits
KEEPING_LEVEL: Final = 8  # from this level on, SAFETY 121 and 122 hold
Key = tuple[str, datetime]
Changes = dict[str, dict[Any, tuple[Any, Any]]]  # by table and key: the old and the new row, where None is no row


class CronLog:
    """Checks the entries that ``machine`` applies from now on. Call ``after_entry`` after each of them.

    Checking all tables takes time, so it is done only after every ``stride``-th entry that changes one of them.
    ``reported`` has the outcomes that a process has confirmed to have passed to its callback.
    """

    def __init__(self, machine: Machine, stride: int = 1) -> None:
        self._is_due = cycle([True, *[False] * (stride - 1)])
        self.reported: set[tuple[str, datetime, str]] = set()
        tables = {name: machine.tables.find(PREFIX + name) for name in Tables.__annotations__}
        self._rows = {name: {} if table is None else dict(table.items()) for name, table in tables.items()}
        self._cron = SimpleNamespace(**self._rows)
        self._level = machine.state.level
        self._wall_us = 0  # the wall time of the previous entry
        self._last_old_order = 0  # ticks up to this one were fired below ``LEVEL``
        self._last_begun: dict[int, int] = {}  # the token of each tick's last attempt that began, by order
        self._uncounted = self._cron.runs.keys() - {token for _, token in self._cron.running}  # assigned below level 5
        self._started: set[Key] = set()
        self._single_runs: dict[str, datetime] = {}  # the one-off jobs from level 5 on whose time has had no row yet
        self._once: set[int] = set()  # the orders of the ticks whose job has always been ``at_most_once``

    def after_entry(self, machine: Machine) -> None:
        frames = [(frame, changes) for frame in machine.runner.changes if (changes := self._changes_in(frame))]
        for frame, changes in frames:
            self._after_command(changes, frame.session)
            if self._level >= KEEPING_LEVEL:
                self._check_due_ticks(changes, min(self._wall_us, machine.state.wall_ns // 1_000))
                self._check_late_ticks(changes, frame.session)
        self._wall_us = machine.state.wall_ns // 1_000
        if self._level < LEVEL:
            self._last_old_order = machine.state.revision
        self._level = machine.state.level
        is_due = next(self._is_due) if frames else False
        if is_due:
            check_tables(machine, self._cron)
            for token, run in self._cron.runs.items():
                is_cancelled = self._cron.ticks[run.job, run.at].reason == "cancelled"
                require(machine.runner.is_held(token) != is_cancelled, "only a cancelled run's token is invalid", run)

    def _changes_in(self, frame: RevisionChanges) -> Changes:
        changes: Changes = {}
        for table, key, old, new in frame.changes:
            if table.startswith(PREFIX):
                rows = changes.setdefault(table.removeprefix(PREFIX), {})
                rows[key] = rows[key][0] if key in rows else old, new
        return changes

    def _after_command(self, changes: Changes, session: int | None) -> None:
        was_watched = set(self._cron.watched)
        for table, rows in changes.items():
            for key, (old, new) in rows.items():
                rows[key] = None if old is ABSENT else old, None if new is ABSENT else new
                if new is ABSENT:
                    self._rows[table].pop(key, None)
                else:
                    self._rows[table][key] = new
        for job, (_, stand) in changes.get("stands", {}).items():
            if stand is None:  # a job that is created again is another job
                self._started = {key for key in self._started if key[0] != job}
        for job in changes.get("jobs", {}).keys() | changes.get("schedules", {}).keys():
            if not self._is_at_most_once(job):
                self._once -= {tick.order for key, tick in self._cron.ticks.items() if key[0] == job}
        for job in changes.get("pruned", {}).keys() | self._cron.pruned.keys():
            stand = self._cron.stands.get(job)
            require(stand is None or stand.is_paused, "a pruned job lost its pause", job)
        if self._level >= 5:
            self._check_single_runs(changes)
        for key, (old, new) in changes.get("ticks", {}).items():
            if new is not None:
                self._check_tick(key, old if old is not None and old.order == new.order else None, new)
        for (job, order), (old, new) in changes.get("live", {}).items():
            others = [key for key in self._cron.live if key[0] == job and key[1] != order]
            is_late_failure = order in changes.get("silences", ()) and new and not self._cron.ticks[job, new].open_runs
            if old is None and new is not None and not is_late_failure:
                require(not others or self._row(job).policy.overlap == "allow", "ticks overlap", job, order, others)
        for token, (old, new) in changes.get("runs", {}).items():
            self._check_run(old, new, session, changes)
            if new is not None and old is None:
                self._check_limit(token, new)
                is_exclusive = (row := self._row(new.job)) and row.policy.overlap in ("forbid", "queue_one")
                earlier = [key for key in self._cron.left_over if key[0] == new.job and not new.is_for_all]
                require(not (is_exclusive and earlier), "a run was assigned beside a function that goes on", new)
            if new is not None and new.is_started and not new.is_for_all:
                self._last_begun[new.order] = token
        if self._level >= LEVEL:
            self._check_notices(changes, was_watched & self._cron.watched.keys(), session)

    def _row(self, job: str) -> Any:
        return self._cron.jobs.get(job) or self._cron.schedules.get(job)

    def _is_at_most_once(self, job: str) -> bool:
        row = self._row(job)
        return row is not None and row.policy.delivery == "at_most_once" and row.policy.run_on != "all"

    def _check_single_runs(self, changes: Changes) -> None:
        rows = [*changes.get("jobs", {}).items(), *changes.get("schedules", {}).items()]
        earlier = {job: old.schedule.at_us for job, (old, _) in rows if old is not None}
        for job, (_, new) in rows:
            if new is not None and new.schedule.at_us is None:
                self._single_runs.pop(job, None)
            elif new is not None and new.schedule.at_us != earlier.get(job):
                self._single_runs[job] = moment(new.schedule.at_us)
        for job, at in list(self._single_runs.items()):
            stand = self._cron.stands.get(job)
            is_erased = stand is None and all(name != job for name, _ in self._cron.ended)  # deleted with its history
            if is_erased or (job, at) in self._cron.ticks or (job, at) in changes.get("ticks", ()):
                del self._single_runs[job]
            else:
                require(stand and (stand.is_paused or stand.next_us is not None), "a single run vanished", job, at)

    def _check_due_ticks(self, changes: Changes, wall_us: int) -> None:
        """Check that each tick that was due by ``wall_us`` is still ahead of its job, or has got a row."""
        rows = changes.get("jobs", {}) | changes.get("schedules", {})
        for job, (old, new) in changes.get("stands", {}).items():
            if old is None or new is None or new.mark_us < old.mark_us:
                continue
            earlier = [changes.get(table, {}).get(job, (None,))[0] for table in ("jobs", "schedules")]
            is_once = job in rows and any(row is not None and row.schedule.at_us is not None for row in earlier)
            is_once = is_once or self._row(job).schedule.at_us is not None  # ``_check_single_runs`` follows those
            kept = {new.next_us, new.delayed and new.delayed[0]}
            for at_us in {None if is_once else old.next_us, old.delayed and old.delayed[0]} - kept:
                if at_us is None:
                    continue
                key = job, moment(at_us)
                has_row = key in self._cron.ticks or key in changes.get("ticks", ())
                require(at_us > wall_us or has_row, "a due tick vanished", key, old, new)

    def _check_late_ticks(self, changes: Changes, session: int | None) -> None:
        for (job, at), (old, new) in changes.get("ticks", {}).items():
            if new is None or (row := self._row(job)) is None:
                continue
            policy = row.policy
            require((new.state, new.reason) != ("LOST", "misfire"), "a tick that had begun was missed", job, at)
            if old is None and new.reason == "overlap" and policy.overlap == "forbid" and session is None:
                runs = [run for token, run in self._cron.runs.items() if token not in changes.get("runs", ())]
                live = {order for name, order in self._cron.live if name == job}
                is_behind_runs = live and live <= {run.order for run in runs}
                require(not is_behind_runs, "a tick was skipped for a run that may be dead", job, at)
            is_first = new.state == "RUNNING" and (old is None or old.state != "RUNNING") and new.attempts == 1
            if is_first and policy.grace is not None and limit_of(self._cron, row.plan.function or job) == inf:
                runs = [run for run in self._cron.runs.values() if run.order == new.order]
                grace = self._cron.graces.get(new.order)
                since = at + timedelta(seconds=policy.jitter) if grace is None else moment(grace.since_us)
                is_late = (new.started - since).total_seconds() > policy.grace + 5
                require(not is_late or runs[0].is_for_all, "a tick began after its grace", job, at, new)

    def _check_tick(self, key: Key, old: Tick | None, new: Tick) -> None:
        if old is None:
            row = self._row(key[0])
            is_moved_back = new.state == "SKIPPED" and row is not None and row.schedule.at_us is not None
            require(key not in self._started or new.reason == "triggered" or is_moved_back, "a tick fired twice", key)
            if self._is_at_most_once(key[0]):
                self._once.add(new.order)
        else:
            require(old.state not in FINAL or old == new, "a finished tick changed", key, old, new)
            if old.reason == "cancelled":
                is_still = new.reason == "cancelled" or new.state in FINAL
                require(is_still and new.token == old.token, "a cancelled tick got another attempt", key, new)
        require(new.order not in self._once or new.attempts <= 1, "an at_most_once tick got two attempts", key)
        if old is not None and (new.state == "OK" or new.failures > old.failures):
            require(new.token >= self._last_begun.get(new.order, 0), "a result counted after a repeat began", key, new)
        if new.state == "RUNNING":
            self._started.add(key)

    def _check_limit(self, token: int, run: Any) -> None:
        if self._level < LATE_LEVEL:
            self._uncounted.add(token)
        runs = [one for token, one in self._cron.runs.items() if token not in self._uncounted and not one.is_for_all]
        count = sum(one.function == run.function for one in runs)
        require(run.is_for_all or count <= limit_of(self._cron, run.function), "a function exceeds its limit", run)

    def _has_result(self, run: Any, changes: Changes) -> bool:
        """Return whether ``run`` has ended with a result, which its process may report in a later session."""
        before, tick = changes.get("ticks", {}).get((run.job, run.at), (None, None))
        is_stopped = tick is not None and tick.reason != before.reason and tick.reason in ("replaced", "cancelled")
        return self._level >= LATE_LEVEL and not is_stopped and not changes.get("stands")

    def _check_run(self, old: Any, new: Any, session: int | None, changes: Changes) -> None:
        if new is None:
            if (
                old is not None
                and old.is_started
                and session not in (None, old.session)
                and not self._has_result(old, changes)
            ):
                tick = self._cron.ticks.get((old.job, old.at))
                require(tick is None or tick.reason == "replaced", "another process ended a run", old, tick)
                require(old.may_be_stopped or self._level < LEVEL, "a run was replaced without being told", old)
        elif old is None and self._level >= LEVEL and new.order > self._last_old_order:
            # An older tick may still be assigned after a pause, but ``Begin`` then takes the run back.
            row, tick = self._row(new.job), self._cron.ticks[new.job, new.at]
            require(row is not None, "a deleted job got an attempt", new)
            is_by_hand = tick.reason == "triggered" and not (new.failures if new.is_for_all else tick.attempts - 1)
            require(is_by_hand or not self._cron.stands[new.job].is_paused, "a paused job got an attempt", new, tick)
            function = new.job if new.is_for_all else row.plan.function or new.job
            require(new.function == function, "a run has another function than its job", new, row)
            is_declared = any((function, crew) in self._cron.crews_of for crew in self._cron.runners[new.session].crews)
            require(is_declared or new.is_for_all, "a run went to a process without its function", new)

    def _check_notices(self, changes: Changes, watched: set[str], session: int | None) -> None:
        rows = changes.get("notices", {})
        added = {(new.function, new.job, new.at, new.tick.state) for old, new in rows.values() if new and not old}
        is_full = len(self._cron.notices) >= notices.MAX_NOTICES - len(rows)
        for function, key, state in self._bad_outcomes(changes):
            is_kept = (function, *key, state) in added or is_full
            require(is_kept or function not in watched, "a bad outcome has no notice", function, key, state)
        for old, new in rows.values():
            if old is None or new is not None:
                continue
            if old.session and old.session == session:
                self.reported.add((old.job, old.at, old.tick.state))
            elif old.tick.reason == "no process":
                continue  # it is withdrawn when it is no longer true
            elif old.session:
                require(
                    old.losses + 1 >= vars(notices)["MAX_LOSSES"] or is_full, "a notice was lost with its process", old
                )
            elif not is_full:
                # Eviction takes notices only after the history.
                ledger = self._cron.ledger.keys() - changes.get("ledger", {}).keys()
                require(not ledger, "a notice was dropped", old)

    def _bad_outcomes(self, changes: Changes) -> list[tuple[str, Key, str]]:
        """Return the function, the tick and the state of each final bad outcome and each cut-off in ``changes``."""
        found = []
        for key, (old, new) in changes.get("ticks", {}).items():
            if new is None or old == new:
                continue
            # The outcome of a run belongs to the function that ran, whatever has become of its job.
            runs = [run for run, now in changes.get("runs", {}).values() if run and not now and run.order == new.order]
            functions = [run.function for run in runs if run.is_started and run.function]
            silence, _ = changes.get("silences", {}).get(new.order, (None, None))
            if not functions and silence is not None and new.losses < old.losses:  # a late result has undone the loss
                functions = [silence.run.function or key[0]]
            if not functions and new.order not in changes.get("origins", ()) and (row := self._row(key[0])):
                functions = [row.plan.function or key[0]]
            is_deliberate = new.state == "SKIPPED" and new.reason in ("paused", "deleted", "cancelled")
            if new.state in FINAL and new.state != "OK" and not is_deliberate:
                found += [(function, key, new.state) for function in functions]
            elif old is not None and new.losses > old.losses and any(not run.is_for_all for run in runs):
                found += [(function, key, "LOST") for function in functions]
        return found
