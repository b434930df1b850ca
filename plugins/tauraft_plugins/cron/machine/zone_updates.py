"""Keeps the newest rules of each time zone, and moves the jobs to them (SAFETY 128).

From level 8 on, the cluster stores a zone's rules once, and a job's row names the *edition* that its times are computed
by. New rules arrive with a schedule or with ``UpdateZones``. A timer then walks through all jobs in batches, and each job
keeps its edition until its turn. The first walk also collects the zones of the jobs that were stored below level 8.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import Final

from tauraft.errors import InvalidCommand
from tauraft.fsm import Context, answers, applies
from tauraft_plugins.cron.machine.calendar import zone_of
from tauraft_plugins.cron.machine.due import carried_over, next_undecided
from tauraft_plugins.cron.machine.firing import Firing
from tauraft_plugins.cron.machine.tables import ZoneRow, without_zone
from tauraft_primitives.cron.messages import FollowZones, ListZones, Schedule, UpdateZones, Zones

BATCH: Final = 20  # moving one job takes up to four searches of its calendar
PAUSE_NS: Final = 50_000_000  # between two batches, so that the walk leaves most of the time to other work
SURVEY: Final = 0  # the key of the only row of ``zone_survey``


class ZoneUpdates(Firing):
    @answers(ListZones)
    def list_zones(self, query: ListZones) -> Zones:
        rows = islice(self.zones.range(query.after + "\0"), query.limit)
        return Zones(tuple((name, zone.version) for name, zone in rows), self.zone_survey.get(SURVEY, not self.stands))

    @applies(UpdateZones)
    def update_zones(self, command: UpdateZones, context: Context) -> None:
        if self.stands:
            self._begin_survey(context)
        for zone in command.zones:
            if zone.timezone in self.zones:
                check_rules(zone.rules)
                self._learn_rules(zone.timezone, zone.rules, zone.version, context)

    @applies(FollowZones)
    def follow_zones(self, command: FollowZones, context: Context) -> None:
        jobs = [job for job, _ in islice(self.stands.range(command.first), BATCH + 1)]
        must_restart = False
        for job in jobs[:BATCH]:
            must_restart |= self._follow_zone(job, context)
        if must_restart or len(jobs) > BATCH:
            context.schedule("zones", context.now_ns + PAUSE_NS, FollowZones("" if must_restart else jobs[BATCH]))
            return
        if self.stands:
            self.zone_survey[SURVEY] = True
        for key in list(self.old_zones):
            del self.old_zones[key]

    def _share_zone(self, job: str, schedule: Schedule, context: Context) -> int | None:
        """Learn the rules that come with a new ``schedule`` for ``job``, and return the edition for the job's row.

        If the job exists, it first moves to the newest rules with its current schedule.
        """
        check_rules(schedule.zone)
        self._begin_survey(context)
        if _needs_rules(schedule):
            self._learn_rules(schedule.timezone, schedule.zone, schedule.zone_version, context)
        self._follow_zone(job, context)
        return self.zones[schedule.timezone].edition if _needs_rules(schedule) else None

    def _begin_survey(self, context: Context) -> None:
        if SURVEY not in self.zone_survey:
            self.zone_survey[SURVEY] = not self.stands
            if self.stands:
                _begin_walk(context)

    def _drop_survey_if_no_jobs(self) -> None:
        """Leave no row behind after the last job, because a cluster without jobs counts as surveyed."""
        if not self.stands:
            self.zone_survey.pop(SURVEY, None)

    def _learn_rules(self, timezone: str, rules: bytes, version: str, context: Context) -> bool:
        """Store a zone's rules if they are newer. Return whether they replace other rules, which restarts the walk."""
        known = self.zones.get(timezone)
        if known is None:
            self.zones[timezone] = ZoneRow(rules, version if rules else "")
            return False
        if not rules or (known.rules and version <= known.version):
            return False
        if rules == known.rules:
            self.zones[timezone] = replace(known, version=version)
            return False
        self.old_zones[timezone, known.edition] = known.rules
        self.zones[timezone] = ZoneRow(rules, version, known.edition + 1)
        _begin_walk(context)
        return True

    def _follow_zone(self, job: str, context: Context) -> bool:
        """Move a job to the newest rules of its zone. Return whether its row had rules that replace those of others."""
        old = self._row(job)
        if old is None or not _needs_rules(schedule := old.schedule):
            return False
        has_newer = self._learn_rules(schedule.timezone, schedule.zone, schedule.zone_version, context)
        edition = self.zones[schedule.timezone].edition
        if old.zone_edition != edition:
            row = self._table_of(old)[job] = replace(old, schedule=without_zone(schedule), zone_edition=edition)
            new, before = self._with_zone(row), self.stands[job]
            stand = carried_over(self._with_zone(old), new, before, context.wall_ns // 1_000)
            # The timer of a job whose times stay the same may be in the middle of making up for missed runs.
            if stand != before or next_undecided(new, stand, stand.mark_us) != stand.next_us:
                self._schedule_next_tick(job, row, stand, context)
        return has_newer


def check_rules(rules: bytes) -> None:
    """Raise ``InvalidCommand`` if a client has sent rules that cannot be read."""
    try:
        zone_of(rules)
    except ValueError as error:
        raise InvalidCommand(f"{error}; nothing changed") from None


def _needs_rules(schedule: Schedule) -> bool:
    return schedule.follows_local_time and schedule.timezone != "UTC"


def _begin_walk(context: Context) -> None:
    context.schedule("zones", context.now_ns, FollowZones())
