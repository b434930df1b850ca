"""Records whether this process was started for one run of a job, and so must not take work of its own (SAFETY 87)."""

from __future__ import annotations

is_forked_job = False


def is_job() -> bool:
    """Return whether this process belongs to a run, and so ends with that run."""
    return is_forked_job
