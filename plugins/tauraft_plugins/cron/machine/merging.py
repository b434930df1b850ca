"""Merges the changes of an ``Update`` into a job's stored options. The functions are pure."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import TypeVar

from tauraft.errors import InvalidArgument
from tauraft_plugins.cron.machine.rows import JobRow, ZoneRow
from tauraft_primitives.cron.messages import Plan, Policy, Put, Schedule, Update

Options = TypeVar("Options", Policy, Plan)


def merged(command: Update, row: JobRow, shared_zone: ZoneRow | None) -> Put | None:
    """Return the ``Put`` that has the effect of ``command``, or None in the cases that ``Updated`` lists.

    ``shared_zone`` has the cluster's shared rules for the job's current time zone, if there are any.
    """
    if command.is_limited and row.plan.function and "function" not in command.changes:
        return None  # the caller has not shown that it may use the job's function (SAFETY 74)
    schedule = _schedule(command, row.schedule, shared_zone)
    if schedule is None:
        return None
    try:
        policy = _options(row.policy, command.policy, command.changes)
        return Put(command.job, schedule, policy, _options(row.plan, command.plan, command.changes))
    except InvalidArgument:
        return None


def _options(stored: Options, given: Options, changes: tuple[str, ...]) -> Options:
    return replace(stored, **{one.name: getattr(given, one.name) for one in fields(given) if one.name in changes})


def _schedule(command: Update, stored: Schedule, shared_zone: ZoneRow | None) -> Schedule | None:
    if shared_zone is not None and (not stored.zone or stored.zone_version < shared_zone.version):
        stored = replace(stored, zone=shared_zone.rules, zone_version=shared_zone.version)
    given = command.schedule or stored
    times = given if "spec" in command.changes else stored
    place = given if "timezone" in command.changes else stored
    if times.calendar is None:  # only a cron expression has the rules of its time zone
        return replace(times, timezone=place.timezone, zone=b"", zone_version="")
    if place.timezone != "UTC" and not place.zone:
        return None
    return replace(times, timezone=place.timezone, zone=place.zone, zone_version=place.zone_version)
