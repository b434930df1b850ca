"""Tests which stored job a line of a crontab continues after the file was edited."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from pathlib import Path

import pytest

from tauraft.testing import MemoryCluster
from tauraft_plugins.cron.crontab.commands import RunningCommands
from tauraft_plugins.cron.crontab.jobs import CrontabJobs
from tauraft_plugins.cron.crontab.matching import Match, match_jobs
from tauraft_plugins.cron.crontab.names import job_names
from tauraft_plugins.cron.crontab.parser import Entry, parse
from tauraft_primitives.cron.messages import JobInfo, Policy

A, B, HOURLY, WEEKLY = "DB=a\n@daily x", "DB=b\n@daily x", "DB=a\n@hourly x", "DB=a\n@weekly x"
NAMED_B = "DB=b\n# tauraft-name: n\n@daily x"


def entries_of(*lines: str) -> list[Entry]:
    return parse("\n".join(lines).encode(), has_users=False).entries


class Jobs:
    """The jobs of a cluster in which tauraft 0.5.0 has run ``lines``. None is deleted, as if old hosts still ran."""

    def __init__(self, *lines: str) -> None:
        entries = entries_of(*lines)
        self.first = job_names("app", entries)
        self.stored = {
            name: JobInfo(name, entry.spec, entry.timezone, False, None, 1)
            for name, entry in zip(self.first, entries, strict=True)
        }
        self.matches: list[Match] = []

    def load(self, *lines: str, reloads: bool = False) -> list[str]:
        self.matches = match_jobs("app", entries_of(*lines), list(self.stored.values()), self.matches * reloads)
        for one in self.matches:
            self.stored[one.name] = JobInfo(one.name, one.entry.spec, one.entry.timezone, False, None, 1, args=one.args)
        return [one.name for one in self.matches]


def test_an_unchanged_file_has_the_names_of_0_5_0_whichever_version_starts_first() -> None:
    lines = A, A, B, HOURLY, "@daily y"
    jobs = Jobs(*lines)
    assert jobs.load(*lines) == jobs.load(*lines) == Jobs().load(*lines) == jobs.first


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize(("pool", "reloads"), [((A, HOURLY, WEEKLY), False), ((A, B, HOURLY), True)])
def test_a_line_keeps_its_job_when_others_are_added_removed_or_moved(pool: tuple[str, ...], reloads: bool) -> None:
    files = [lines for length in (1, 2) for lines in permutations(pool, length)] + [pool]
    for old, new in permutations(files, 2):
        jobs = Jobs(*old)
        jobs.load(*old)
        names = jobs.load(*new, reloads=reloads)
        assert len(set(names)) == len(new)
        assert jobs.load(*new) == names, (old, new)
        for line in set(old) & set(new):
            assert names[new.index(line)] == jobs.first[old.index(line)], (old, new)


def test_one_of_two_equal_commands_keeps_its_job_through_new_schedules() -> None:
    jobs = Jobs(A, HOURLY)
    assert jobs.load(A, WEEKLY) == jobs.load(A, "@yearly x") == jobs.load(A, HOURLY) == jobs.first


@pytest.mark.parametrize("lines", [(A, B), (B, A)])
def test_lines_that_differ_only_in_a_variable_keep_their_jobs_when_another_variable_changes(
    lines: tuple[str, str],
) -> None:
    jobs = Jobs(*lines)
    jobs.load(*lines)
    assert jobs.load("PATH=/bin", *lines) == jobs.first
    assert jobs.load("PATH=/bin", *lines[::-1]) == jobs.first[::-1]


def test_a_line_yields_to_the_job_that_0_5_0_would_create_from_the_edited_file() -> None:
    jobs = Jobs(A)
    jobs.load(A, HOURLY)
    assert [one.aliases for one in jobs.matches] == [(Jobs(A, HOURLY).first[0],), ()]


def test_a_newly_named_line_inherits_the_pause_only_once() -> None:
    jobs = Jobs("@daily x")
    (old,) = jobs.first
    jobs.stored[old] = replace(jobs.stored[old], paused=True)
    for is_first in (True, False):
        assert jobs.load("# tauraft-name: n\n@hourly x") == ["crontab/app/n"]
        assert (jobs.matches[0].aliases, jobs.matches[0].starts_paused) == ((old,), is_first)


@pytest.mark.parametrize("meanwhile", [(), (WEEKLY,), ("# tauraft-name: n\n@daily x", WEEKLY)])
def test_a_paused_line_returns_paused_even_if_a_new_job_would_get_another_name(meanwhile: tuple[str, ...]) -> None:
    with MemoryCluster() as cluster:
        jobs = CrontabJobs(cluster, "app", Path("file"), Policy(), {}, RunningCommands())
        jobs.apply(entries_of(A))
        cluster.schedules.pause(name := cluster.schedules.list()[0].name)
        jobs.apply(entries_of(A, WEEKLY))
        jobs.apply(entries_of(*meanwhile))
        assert cluster.schedules.get(name) is None
        jobs.apply(entries_of(A, WEEKLY))
        assert {job.spec: job.paused for job in cluster.schedules.list()} == {"@daily": True, "@weekly": False}


def test_a_comment_with_the_present_name_keeps_the_job_for_another_command() -> None:
    jobs = Jobs("@daily x")
    other, kept = jobs.load("@daily x", f"# tauraft-name: {jobs.first[0].rpartition('/')[2]}\n@daily y")
    assert other != kept == jobs.first[0]


@pytest.mark.parametrize(
    ("old", "reloads"),
    [((A, NAMED_B), False), ((A,), True), (("DB=b\n@hourly x", NAMED_B), True)],
    ids=["recorded variables", "remembered variables", "remembered line"],
)
def test_a_named_line_does_not_yield_to_the_job_of_a_removed_line(old: tuple[str, ...], reloads: bool) -> None:
    jobs = Jobs()
    removed = jobs.load(*old)[0]
    for _ in range(2):
        jobs.load(NAMED_B, reloads=reloads)
        assert removed not in jobs.matches[0].aliases


@pytest.mark.parametrize("reloads", [False, True])
def test_a_named_line_yields_to_its_former_job_whatever_its_schedule(reloads: bool) -> None:
    jobs = Jobs()
    _, former = jobs.load(A, B)
    for spec in ("@hourly", "@weekly"):
        jobs.load(NAMED_B.replace("@daily", spec), reloads=reloads)
        assert former in jobs.matches[0].aliases


@pytest.mark.parametrize("reloads", [False, True])
@pytest.mark.parametrize("hours", [(2, 3), (2, 2), (2, 1)])
def test_a_line_keeps_its_job_at_the_former_time_of_a_line_with_other_variables(
    hours: tuple[int, int], reloads: bool
) -> None:
    file = "DB=staging\n0 {} * * * x\nDB=prod\n0 {} * * * x"
    jobs = Jobs(file.format(1, 2))
    assert jobs.load(file.format(1, 2)) == jobs.first
    assert jobs.load(file.format(*hours), reloads=reloads) == jobs.first


def test_a_job_of_0_5_0_is_not_given_up_for_one_with_recorded_variables_and_another_schedule() -> None:
    jobs = Jobs()
    kept, _ = jobs.load(A, HOURLY)
    jobs.stored[kept] = replace(jobs.stored[kept], args=None)
    assert jobs.load(A) == [kept]


@pytest.mark.parametrize("old", [A, HOURLY])
def test_a_reloading_host_follows_a_restarted_one_that_has_rescheduled_the_job(old: str) -> None:
    jobs, edited = Jobs(A, HOURLY), "DB=b\n@weekly x"
    jobs.load(old)
    before = jobs.matches
    names = jobs.load(edited)
    jobs.matches = before
    assert jobs.load(edited, reloads=True) == names
