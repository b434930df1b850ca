"""Formats jobs, their options and their runs as text for the command line and the console."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tauraft_plugins.cron.places import Row
    from tauraft_primitives.cron.messages import JobInfo, TickRow

_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f]")


def job_in_words(job: JobInfo) -> str:
    from tauraft_primitives.cron.specs import ignores_zone

    when = "paused" if job.paused else "never again" if job.next_at is None else f"next at {in_utc(job.next_at)}"
    zone = "" if job.timezone == "UTC" or ignores_zone(job.spec or "") else f" {job.timezone}"
    return f"{job.name}: {job.spec}{zone}, {when}"


def problem_in_words(job: JobInfo) -> str:
    """Return the job's problem, and how many of its runs have ended badly if there are several."""
    return f"{job.problem}" + (f" ({job.failures:,} bad outcomes in a row)" if job.failures > 1 else "")


def running_in_words(started: Sequence[datetime]) -> str:
    """Say for how long the oldest of a job's current runs has been running."""
    from tauraft.handle import how_long_since

    return f"RUNNING for {how_long_since(min(started))}" + (f" ({len(started):,} runs)" if len(started) > 1 else "")


def default_timeout(limits: Sequence[Row], function: str) -> str | None:
    """Describe the timeouts that processes declare for ``function``, given the rows of the table ``limits``."""
    found = sorted({row["timeout"] for row in limits if row["key_1"] == function} - {None})
    return f"{' or '.join(map(value_in_words, found))} (set by the function)" if found else None


def flag_of(option: str) -> str:
    """Return the name of a job's option on the command line, where ``--timeout`` is a global option."""
    return "run-timeout" if option == "timeout" else option.replace("_", "-")


def value_in_words(value: object) -> str:
    match value:
        case None:
            return "none"
        case datetime():
            return in_utc(value)
        case float():
            return f"{value:.10g} s"
        case dict():
            return json.dumps(value, ensure_ascii=False)
    return str(value)


def tick_in_words(row: TickRow) -> str:
    parts = [f"{in_utc(row.scheduled_at)} {row.state}"]
    if row.until is not None:
        parts.append(f"(every run until {in_utc(row.until)})")
    if row.reason is not None:
        parts.append(f"({row.reason})")
    if row.started is not None and row.finished is not None:
        parts.append(f"in {(row.finished - row.started).total_seconds():.3f} s")
    if row.runner is not None:
        label = f"{row.runner.label}@" if row.runner.label else ""
        parts.append(f"on {label}{row.runner.host} pid {row.runner.pid}")
    if row.attempts > 1:
        parts.append(f"attempt {row.attempts}")
    if row.exit_code is not None:
        parts.append(f"exit code {row.exit_code}")
    if row.error is not None:
        parts.append(f"- {row.error}")
    return "\n    | ".join([" ".join(parts), *map(_escaped, (row.output or "").splitlines())])


def _escaped(line: str) -> str:
    """Escape the control characters in a command's output, which would otherwise act on the reader's terminal."""
    return _CONTROL.sub(lambda found: f"\\x{ord(found[0]):02x}", line)


def in_utc(at: datetime) -> str:
    return at.strftime("%Y-%m-%d %H:%M:%S UTC")
