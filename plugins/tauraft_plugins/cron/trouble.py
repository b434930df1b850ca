"""Builds the answer to the query ``FindTrouble``, which ``doctor`` and the console show.

The state machine decides which jobs have a process, and passes its findings to ``summarise``. It cannot be asked about a
moment in the past, and an authorization hook may forbid the query. For these two cases only, ``trouble_in_rows``
derives the answer from the first rows of cron's tables. Both select the jobs with ``is_troubled``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tauraft_plugins.cron.places import Row, declarer_of, is_served
from tauraft_primitives.cron.messages import SomeJobs, Trouble, TroubledJob

TABLES: Final = ("jobs", "schedules", "functions", "health", "failing", "stuck", "backlog")
UNREAD_PROBLEM: Final = "a run did not succeed"  # stands in for a row of ``health`` that was not read


def is_troubled(problem: str, *, has_process: bool) -> bool:
    """Return whether a job needs attention. ``problem`` is the one in its row of the table ``health``."""
    return bool(problem) or not has_process


def summarise(
    jobs: Iterable[TroubledJob], idle_functions: Mapping[str, int], failing_count: int, limit: int, *, is_complete: bool
) -> Trouble:
    """Group and count ``jobs``, which must be distinct. ``failing_count`` includes the jobs that were not examined."""
    ranked = sorted(jobs, key=lambda job: (bool(job.function), -job.failures, job.name))
    failing = [job for job in ranked if job.problem]
    failing_count = max(failing_count, len(failing))
    uncounted = [job for job in ranked if job.function not in idle_functions]
    idle = [job for job in uncounted if not job.has_process]
    own = [job for job in idle if not job.function]
    labels = {(job.function, job.run_on): job for job in reversed(idle) if job.function}
    return Trouble(
        count=max(len(uncounted) + sum(idle_functions.values()), failing_count),
        is_complete=is_complete,
        failing=SomeJobs(failing_count, tuple(failing[:limit])),
        idle_jobs=SomeJobs(len(own), tuple(own[:limit])),
        idle_labels=SomeJobs(len(labels), tuple(labels[key] for key in sorted(labels)[:limit])),
        idle_functions=idle_functions,
    )


def trouble_in_rows(
    tables: Mapping[str, Sequence[Row]], available: set[tuple[str, str]], limit: int, examined: int
) -> Trouble:
    """Derive the answer from the first ``examined`` rows of each of ``TABLES``, and the result of ``places.served``."""
    rows = {row["key"]: row for row in (*tables["jobs"], *tables["schedules"])}
    # Each job's function and ``run_on``. A later source knows more than an earlier one.
    needs = {row["key"]: ("", "any") for row in tables["stuck"]}
    needs |= {row["key_2"]: (row["key_0"], "any") for row in tables["failing"]}
    needs |= {row["value"]: (row["key_0"], row["key_1"]) for row in tables["backlog"]}
    needs |= {
        name: ((row.get("plan") or {}).get("function", ""), row["policy"]["run_on"]) for name, row in rows.items()
    }
    health: dict[str, Row] = {
        row["key_2"]: {"problem": UNREAD_PROBLEM, "failures": row["key_1"]} for row in tables["failing"]
    }
    health |= {row["key"]: row for row in tables["health"]}
    jobs = []
    for name, (function, run_on) in needs.items():
        has_process, known = is_served(available, function or name, run_on), health.get(name, {})
        if is_troubled(known.get("problem", ""), has_process=has_process):
            outcomes = known.get("problem", ""), known.get("failures", 0), known.get("succeeded")
            jobs.append(TroubledJob(name, function, run_on, has_process, *outcomes, declarer_of(rows.get(name, {}))))
    idle = {row["key"]: row["schedules"] for row in tables["functions"] if not is_served(available, row["key"], "any")}
    is_complete = all(len(tables[table]) < examined for table in ("jobs", "functions", "failing", "backlog"))
    return summarise(jobs, idle, 0, limit, is_complete=is_complete)
