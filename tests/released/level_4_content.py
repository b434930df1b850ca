"""Writes and verifies what the data directories have from 0.5.0 on: stored schedules, a crontab's jobs and a stock.

This is separate from ``content.py``, which the code of every release must be able to import.
"""

from __future__ import annotations

import queue
from datetime import UTC, datetime
from typing import Any

from tauraft.errors import InvalidCommand
from tests.polling import wait_until
from tests.released.acme_stock import SHELVES, Article, Fill, ListShelf

ARTICLES = 5_000
CRONTAB = """\
HOME=/
CRON_TZ=Europe/Berlin
30 2 29 2 *  echo billed
0 4 29 2 *   sh -c 'echo unpaid; exit 3'
"""
BILLED, UNPAID = "crontab/billing/echo-577f8693", "crontab/billing/sh-e275239e"
START, END = datetime(2100, 1, 1, tzinfo=UTC), datetime(2200, 1, 1, tzinfo=UTC)
# The spec, time zone, function, arguments, start, end and retries of each job, and whether it is paused.
JOBS = {
    BILLED: ("30 2 29 2 *", "Europe/Berlin", None, None, None, None, 0, False),
    UNPAID: ("0 4 29 2 *", "Europe/Berlin", None, None, None, None, 0, False),
    "remind/7": ("30 7 * * *", "Asia/Tokyo", "remind", {"user": 7}, START, END, 3, False),
    "remind/8": ("@daily", "UTC", "remind", {"user": 8}, None, None, 0, True),
    "remind/9": ("@every 1s", "UTC", "remind", {"user": 9}, None, None, 0, False),
}
RUNS = {BILLED: ["OK", 0, "billed\n"], UNPAID: ["FAILED", 3, "unpaid\n"]}


def write(cluster: Any) -> None:
    """Store the schedules and the stock, and run each line of the crontab, which another process serves."""
    for first in range(0, ARTICLES, 500):
        cluster.submit(Fill(first, first + 500))
    schedules = cluster.schedules
    schedules.put(
        "remind/7", "@daily", timezone="Asia/Tokyo", function="remind", args={"user": 7}, start=START, end=END
    )
    schedules.update("remind/7", spec="30 7 * * *", retries=3)
    schedules.put("remind/8", "@daily", function="remind", args={"user": 8})
    schedules.pause("remind/8")
    schedules.put("remind/9", "@every 1s", function="remind", args={"user": 9})
    wait_until(lambda: len(schedules.list("crontab/")) == len(RUNS), "the crontab's jobs exist")
    assert run_the_crontab(cluster) == RUNS
    assert wrong_jobs(cluster) == [], wrong_jobs(cluster)


def run_the_crontab(cluster: Any) -> dict[str, list[Any]]:
    """Trigger each line, and return the state, the exit code and the output of its run."""
    schedules = cluster.schedules

    def run(job: str) -> list[Any]:
        # A tick that has fallen due since the recording would overlap with the triggered one.
        wait_until(lambda: all(row.state not in ("FIRED", "RUNNING") for row in schedules.history(job)), "it is idle")
        at = schedules.trigger(job).scheduled_at
        (row,) = wait_until(
            lambda: [row for row in schedules.history(job) if row.scheduled_at == at and row.finished], f"{job} has run"
        )
        return [row.state, row.exit_code, row.output]

    return {job: run(job) for job in RUNS}


def next_reminder(cluster: Any, after_s: float) -> dict[str, Any]:
    """Declare the schedules' function, and return the arguments of its first run that is due after a Unix time."""
    ticks: queue.Queue[Any] = queue.Queue()
    cluster.cron(None, name="remind")(lambda tick: ticks.put(tick))
    while (tick := ticks.get(timeout=20)).scheduled_at.timestamp() <= after_s:
        pass
    return dict(tick.args)


def wrong_jobs(cluster: Any) -> list[str]:
    """Describe each job, and each first run of the crontab, that differs from what ``write`` stored."""
    found = {
        job.name: (job.spec, job.timezone, job.function, job.args, job.start, job.end, job.options.retries, job.paused)
        for job in cluster.schedules.list()
        if "/" in job.name
    }
    wrong = [f"{name}: {found.get(name)}" for name in found | JOBS if found.get(name) != JOBS.get(name)]
    for job, expected in RUNS.items():
        first = cluster.schedules.history(job)[-1]
        if [first.state, first.exit_code, first.output] != expected:
            wrong.append(repr(first))
    return wrong


def wrong_shelves(cluster: Any) -> list[int]:
    """Return the shelves for which the index of version 2 does not find exactly the migrated articles."""

    def has_version_2() -> bool:
        try:
            cluster.query(ListShelf(SHELVES))
        except InvalidCommand:  # version 1 lacks the query
            return False
        return True

    wait_until(has_version_2, "the migration has finished", timeout_s=25)
    return [
        shelf
        for shelf in range(SHELVES)
        if cluster.query(ListShelf(shelf))
        != {number: Article(number, f"#{number}") for number in range(shelf, ARTICLES, SHELVES)}
    ]
