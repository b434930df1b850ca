"""Turns the options that users pass for a job into the values that cron's commands carry."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final, TypedDict

from tauraft import errors
from tauraft.handle import (
    check_name,
)
from tauraft_primitives.cron.messages import (
    LAST_MOMENT_US,
    NO_PLAN,
    Declare,
    Delivery,
    Described,
    Gap,
    Misfire,
    Overlap,
    Plan,
    Policy,
    Put,
    Repeat,
    Schedule,
    Update,
    micros,
    with_plan,
)
from tauraft_primitives.cron.specs import read_spec

MAX_DEPTH: Final = 32
PRESENT: Final = timedelta(minutes=1)


class Changes(TypedDict, total=False):
    """The options that ``schedules.update`` can change. ``schedules.put`` describes them."""

    spec: str | datetime | timedelta
    timezone: str | tzinfo
    function: str | None
    args: Mapping[str, Any] | None
    start: datetime | None
    end: datetime | None
    run_on: str
    delivery: Delivery
    misfire: Misfire
    grace: float | timedelta | None
    overlap: Overlap
    retries: int
    backoff: float | timedelta
    timeout: float | timedelta | None
    jitter: float | timedelta
    gap: Gap
    repeat: Repeat


def plan_of(function: str | None, args: Mapping[str, Any] | None, start: datetime | None, end: datetime | None) -> Plan:
    """Validate these options of a job, and return them as a ``Plan``."""
    name = "" if function is None else check_name(function, "function")
    return Plan(name, _as_json(args), optional_micros(start, "start"), optional_micros(end, "end"))


def is_present(start: datetime | None) -> bool:
    """Return whether ``start`` is so close to the present that the program has probably computed it from its clock."""
    return start is not None and abs(start - datetime.now(UTC)) < PRESENT  # noqa: TID251 - the program's own clock


def with_stored_start(declare: Declare, stored: Described | None) -> Declare:
    """Return ``declare`` with the earlier start of the ``stored`` job, if that has the same interval (SAFETY 129)."""
    if stored is None or stored.plan.start_us is None or declare.plan.start_us is None:
        return declare
    if not declare.schedule.every_us or stored.job.spec != declare.schedule.text:
        return declare
    now_us = micros(datetime.now(UTC))  # noqa: TID251 - the program's own clock
    if stored.plan.start_us <= now_us < declare.plan.start_us:
        return declare  # the job is about to run, and later restarts keep this start until it has passed
    return replace(declare, plan=replace(declare.plan, start_us=min(stored.plan.start_us, declare.plan.start_us)))


def put_command(name: str, schedule: Schedule, policy: Policy, plan: Plan, run_now: bool) -> Declare | Put:
    """Return the command that creates or replaces a job."""
    if plan == NO_PLAN and not run_now:
        return Declare(name, schedule, policy)
    return Put(name, schedule, policy, plan, run_now)


def changed(found: Described, changes: Changes) -> Put:
    """Return the command that applies ``changes`` to a job, unless somebody else has changed the job first."""
    job = with_plan(found.job, found.plan)
    assert job.options is not None
    rest: dict[str, Any] = dict(changes)
    schedule = read_spec(rest.pop("spec", job.spec), rest.pop("timezone", job.timezone))
    plan = plan_of(*(rest.pop(option, getattr(job, option)) for option in ("function", "args", "start", "end")))
    return Put(job.name, schedule, replace(job.options, **rest), plan, if_revision=found.revision)


def update_command(name: str, changes: Changes) -> Update:
    """Validate each of ``changes``, and return the command that applies them to a job."""
    if unknown := sorted(changes.keys() - Changes.__optional_keys__):
        raise TypeError(f"update() has no option {unknown[0]!r}; its options are {', '.join(Changes.__annotations__)}")
    rest: dict[str, Any] = dict(changes)
    schedule = None
    if "spec" in rest or "timezone" in rest:
        # Without a new spec, any cron expression serves to carry the rules of the time zone.
        schedule = read_spec(rest.pop("spec", "@daily"), rest.pop("timezone", "UTC"))
    plan = plan_of(*(rest.pop(option, None) for option in ("function", "args", "start", "end")))
    names = sorted(f"{option}_us" if option in ("start", "end") else option for option in changes)
    return Update(name, tuple(names), schedule, Policy(**rest), plan)


def optional_micros(at: datetime | None, option: str) -> int | None:
    if at is None:
        return None
    if not isinstance(at, datetime):
        raise TypeError(f"{option} must be a datetime, not {type(at).__name__}")
    if at.utcoffset() is None:
        raise errors.InvalidArgument(
            f"{option} {at.isoformat()} has no time zone: pass one, for example tzinfo=UTC; nothing was sent",
            option=option,
        )
    if micros(at) < 0 or micros(at) > LAST_MOMENT_US:
        raise errors.InvalidArgument(f"{option} must be in the years 1970 to 9998; nothing was sent", option=option)
    return micros(at)


def _as_json(args: Mapping[str, Any] | None) -> str:
    """Return ``args`` as JSON text that is the same for equal arguments, or "" if there are none."""
    if args is None:
        return ""
    if not isinstance(args, Mapping):
        raise TypeError(f"args must be a dict such as {{'user': 7}}, not {type(args).__name__}")
    try:
        plain = _plain(args, "args", MAX_DEPTH)
        text = json.dumps(plain, ensure_ascii=False, allow_nan=False, separators=(",", ":"), sort_keys=True)
    except ValueError as error:
        raise errors.InvalidArgument(
            f"args cannot be stored as JSON: {error}; nothing was sent", option="args"
        ) from None
    return text if args else ""


def _plain(value: object, path: str, depth: int) -> object:
    """Return ``value`` as dicts, lists and scalars. Raises ``TypeError`` if JSON would not give it back."""
    if depth < 0:
        raise ValueError(f"it is nested more than {MAX_DEPTH} deep")
    if isinstance(value, Mapping):
        for key in value:
            if not isinstance(key, str):
                raise TypeError(f"the keys of {path} must be str, but one is {key!r:.50}")
        return {key: _plain(item, f"{path}[{key!r}]", depth - 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item, f"{path}[{place}]", depth - 1) for place, item in enumerate(value)]
    if value is None or isinstance(value, str | int | float):
        return value
    raise TypeError(
        f"{path} is a {type(value).__name__}, but args can contain only str, int, float, bool, None, lists and dicts; "
        "convert it, or pass an id by which the function can look it up"
    )
