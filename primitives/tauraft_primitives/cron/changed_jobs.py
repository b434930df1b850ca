"""Words the warning for a process whose declaration has changed a job that the cluster already had."""

from __future__ import annotations

from typing import Final

from tauraft_primitives.cron.messages import Declare, JobInfo, micros, moment

_OVERWRITING: Final = (
    "Processes that run different versions of the code overwrite each other's declaration when they start"
)


def describe_change(declare: Declare, old: JobInfo, new: JobInfo) -> str:
    """Return the warning for ``declare``, which has turned the job ``old`` into ``new``."""
    if (old.spec, old.timezone) != (new.spec, new.timezone):
        change = f"from {old.spec} ({old.timezone}) to {new.spec} ({new.timezone}), version {new.version}"
    elif (start_us := declare.plan.start_us) is not None and _start_has_moved(start_us, declare, old, new):
        change = (
            f"to start={moment(start_us)}, version {new.version}, which moved its next run from {old.next_at} to "
            f"{new.next_at}. If start is computed from the present, each process that starts postpones the job, and it "
            "may never run; pass a fixed time"
        )
    else:
        change = f"to other options, version {new.version}"
    return f"this process changed the declaration of job {new.name!r} {change}. {_OVERWRITING}"


def _start_has_moved(start_us: int, declare: Declare, old: JobInfo, new: JobInfo) -> bool:
    """Return whether the start explains the new next run. A tick that came due meanwhile has moved that too."""
    if old.next_at is None or new.next_at is None:
        return False
    old_us, new_us, every_us = micros(old.next_at), micros(new.next_at), declare.schedule.every_us
    return new_us < old_us or old_us < start_us or bool(every_us and (new_us - old_us) % every_us)
