"""Lists the options of a job under the names that ``schedules.put`` has for them, for the command line and HTTP."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from tauraft_primitives.cron.messages import JobInfo, Policy

PLAN: Final = ("function", "args", "start", "end")
DEFAULTS: Final[Mapping[str, Any]] = {"timezone": "UTC", **dict.fromkeys(PLAN), **asdict(Policy())}


def options_of(job: JobInfo) -> dict[str, Any]:
    """Return the job's spec and all its options, as arguments for ``schedules.put``."""
    assert job.options is not None
    return {**{name: getattr(job, name) for name in ("spec", "timezone", *PLAN)}, **asdict(job.options)}
