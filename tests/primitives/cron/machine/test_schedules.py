"""Tests many schedules for one function, start and end times, and the removal of unused jobs, on a manual clock."""

from __future__ import annotations

import sys
from dataclasses import replace
from datetime import timedelta

import pytest

from tauraft import errors
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import crews
from tauraft_primitives.cron.messages import (
    Begin,
    Declare,
    Delete,
    FindJobs,
    GetJob,
    ListJobs,
    NextTicks,
    Pause,
    Plan,
    Put,
    Trigger,
)
from tauraft_primitives.cron.specs import read_spec
from tests.counting import Counter, budget
from tests.primitives.cron.jobs import START, Runner, declare, done, offsets, states
from tests.primitives.cron.stories import begin, found, put
from tests.primitives.harness import Harness


def after(seconds):
    return START + timedelta(seconds=seconds)


def test_each_schedule_of_a_function_runs_with_its_own_arguments():
    replica = Harness(Cron)
    put(replica, "b", "@every 5s", args='{"user":2}')
    put(replica, "a", args='{"user":1}')
    replica.advance(9)
    runner, ran = Runner(replica, "f"), []
    replica.advance(1)
    while runner.has_one:
        assigned, begun = begin(runner)
        runner.finish(assigned)
        ran.append((assigned.job, begun.function, begun.args))
    assert ran == [("b", "f", '{"user":2}'), ("a", "f", '{"user":1}')]


def test_a_process_that_registered_the_name_of_the_schedule_does_not_get_its_runs():
    replica = Harness(Cron)
    put(replica, "job")
    runner = Runner(replica, "job")
    replica.advance(10)
    assert not runner.has_one
    assert found(replica).problem == "no process runs it"


def test_a_waiting_run_follows_a_change_of_function_or_label():
    replica = Harness(Cron)
    put(replica, "job", run_on="gpu")
    runner = Runner(replica, "g")
    replica.advance(10)
    put(replica, "job", function="g", run_on="gpu")
    assert not runner.has_one
    put(replica, "job", function="g")
    assert begin(runner)[1].function == "g"
    assert list(replica.fsm(Cron).functions) == ["g"]


@pytest.mark.parametrize("change", ["delete", "function"])
def test_a_run_is_taken_back_if_its_schedule_changes_before_it_begins(change):
    replica = Harness(Cron)
    put(replica, "job")
    runner = Runner(replica, "f")
    replica.advance(10)
    assigned = runner.take(start=False)
    if change == "delete":
        done(runner.session.run(Delete("job")))
    else:
        put(replica, "job", function="g")
    assert done(runner.session.run(Begin(assigned.token))) is None
    assert states(replica) == ["SKIPPED deleted" if change == "delete" else "FIRED"]


def test_a_function_at_its_limit_delays_no_other_function(monkeypatch):
    """Covers: SAFETY 61."""
    monkeypatch.setattr(crews, "MAX_RUNS_OF_FUNCTION", 2)
    replica = Harness(Cron)
    for job in "abc":
        put(replica, job)
    declare(replica, "@every 25s", "other")
    runner = Runner(replica, "f", "other")
    replica.advance(10)
    first, _ = begin(runner)
    begin(runner)
    assert not runner.has_one
    replica.advance(15)
    assert begin(runner)[0].job == "other"
    runner.finish(first)
    assert begin(runner)[0].job == "c"


@pytest.mark.parametrize("run_on", ["any", "leader", "all"])
def test_a_job_whose_runs_overlap_gets_only_its_share_of_a_process(run_on, monkeypatch):
    monkeypatch.setattr(crews, "MAX_RUNS_OF_FUNCTION", 2)
    replica = Harness(Cron)
    declare(replica, overlap="allow", run_on=run_on)
    runner, begun = Runner(replica, "job"), []
    for _ in range(4):
        replica.advance(10)
        if runner.has_one:
            begun.append(begin(runner)[0])
    assert len(begun) == 2
    runner.finish(begun[0])
    assert runner.has_one


def test_the_cost_of_a_run_does_not_grow_with_the_runs_that_wait_for_another_process():
    def cost(count):
        replica = Harness(Cron)
        for number in range(count):
            put(replica, f"gpu/{number}", after(1), run_on="gpu")
        put(replica, "job")
        runner = Runner(replica, "f")
        replica.advance(9)
        sys.setprofile(counter := Counter())
        try:
            replica.advance(1)
            runner.finish(begin(runner)[0])
            replica.measured("tauraft_cron_waiting_jobs")
        finally:
            sys.setprofile(None)
        return counter.calls

    cost(10)  # the first use of each type builds its codec
    assert cost(400) < budget(cost(10))


def test_jobs_of_both_kinds_are_listed_by_prefix_in_pages():
    replica = Harness(Cron)
    for job in ("a", "r/1", "r/3", "s"):
        put(replica, job)
    declare(replica, job="r/2")

    def names(**query):
        return [one.job.name for one in replica.query(FindJobs(**query))]

    assert names(prefix="r/", limit=2) == ["r/1", "r/2"]
    assert names(prefix="r/", after="r/2") == ["r/3"]
    assert names(prefix="r/", after="a") == ["r/1", "r/2", "r/3"]
    assert names(after="r/3") == ["s"]
    assert [job.name for job in replica.query(ListJobs())] == ["r/2"]


def test_the_answer_to_an_older_query_has_none_of_the_newer_fields():
    replica = Harness(Cron)
    put(replica, "job", args='{"user":1}')
    job = replica.query(GetJob("job"))
    assert (job.function, job.args, job.options, job.problem) == (None, None, None, None)


def test_a_conditional_change_is_refused_after_the_job_was_deleted_and_created_again():
    replica = Harness(Cron)
    put(replica, "job")
    revision, session = replica.query(FindJobs())[0].revision, replica.open()
    done(session.run(Delete("job")))
    put(replica, "job")
    with pytest.raises(errors.Refused, match="changed or deleted"):
        done(session.run(Put("job", read_spec("@daily"), if_revision=revision)))


def test_the_schedules_of_functions_share_the_newest_rules_of_a_time_zone():
    replica = Harness(Cron)
    put(replica, "job", "0 9 * * *", timezone="Asia/Tokyo")
    assert replica.fsm(Cron).schedules["job"].schedule.zone == b""
    assert replica.query(NextTicks("job"))[0].hour == 0
    tokyo, dubai = (read_spec("0 9 * * *", zone) for zone in ("Asia/Tokyo", "Asia/Dubai"))
    for version, hour in (("1999a", 0), ("2999a", 5)):
        done(replica.open().run(Put("other", replace(tokyo, zone=dubai.zone, zone_version=version), plan=Plan("f"))))
        replica.advance(0)
        assert replica.query(NextTicks("job"))[0].hour == hour


# ---- start, end and a first run ----


def test_an_interval_is_counted_from_its_start_and_stops_at_its_end():
    replica = Harness(Cron)
    put(replica, "job", start=after(23), end=after(43))
    runner = Runner(replica, "f")
    for _ in range(70):
        replica.advance(1)
        if runner.has_one:
            runner.finish(begin(runner)[0])
    assert offsets(replica) == [23, 33, 43]
    assert found(replica).next_at is None


def test_a_start_in_the_past_anchors_the_interval_without_catching_up():
    replica = Harness(Cron)
    assert put(replica, "job", start=after(-997), misfire="all").next_at == after(3)


def test_a_cron_expression_begins_at_its_start():
    replica = Harness(Cron)
    assert put(replica, "job", "*/10 * * * * *", start=after(25)).next_at == after(30)


def test_the_latest_missed_run_is_the_last_one_before_the_end():
    replica = Harness(Cron)
    put(replica, "job", start=after(3), end=after(1_000))
    runner = Runner(replica, "f")
    replica.advance(0, wall_seconds=5_000)
    assert begin(runner)[0].scheduled_at == after(993)


def test_an_end_before_the_start_is_refused():
    with pytest.raises(errors.InvalidArgument, match="end is before start"):
        Plan(start_us=2, end_us=1)


def test_the_first_run_at_once_happens_only_when_the_job_is_created():
    replica = Harness(Cron)
    runner = Runner(replica, "f")
    put(replica, "job", run_now=True)
    runner.finish(begin(runner)[0])
    put(replica, "job", run_now=True)
    put(replica, "job", "@daily", run_now=True)
    assert states(replica) == ["OK triggered"]


# ---- deleting a job when it is unused ----


def test_a_job_that_is_deleted_when_unused_runs_until_its_last_process_unregisters():
    replica = Harness(Cron)
    declare(replica)
    first, second = Runner(replica, "job"), Runner(replica, "job", "more")
    assert done(first.session.run(Delete("job", when_unused=True)))
    first.register()
    done(first.session.run(Trigger("job")))
    second.run()
    second.register()
    assert replica.query(GetJob("job")) is None


@pytest.mark.parametrize("is_in_use", [False, True])
@pytest.mark.parametrize(("level", "is_deleted", "is_kept"), [(6, False, True), (6, True, False), (5, False, False)])
def test_a_pause_outlasts_pruning_but_not_an_explicit_deletion(is_in_use, level, is_deleted, is_kept):
    """Covers: SAFETY 59."""
    replica = Harness(Cron, level=level)
    declare(replica)
    runner = Runner(replica, "job" if is_in_use else "another")
    done(runner.session.run(Pause("job", True)))
    done(runner.session.run(Delete("job", when_unused=True)))
    runner.register()
    assert not done(runner.session.run(Delete("job", when_unused=not is_deleted)))
    assert not replica.query(FindJobs()) and len(replica.query(FindJobs(pruned=True))) == is_kept
    assert done(runner.session.run(Declare("job", read_spec("@daily"), run_now=True))).paused == is_kept
    assert bool(states(replica)) != is_kept and not replica.query(FindJobs(pruned=True))


@pytest.mark.parametrize("how", ["declares", "registers", "is lost"])
def test_a_job_that_is_deleted_when_unused_stays_if_a_process_may_still_want_it(how):
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    done(runner.session.run(Delete("job", when_unused=True)))
    if how == "is lost":
        runner.session.end()
    else:
        if how == "declares":
            done(replica.open().run(Declare("job", read_spec("@every 10s"))))
        else:
            Runner(replica, "job").register()
        runner.register()
    assert replica.query(GetJob("job")) is not None


@pytest.mark.parametrize("run_on", ["any", "leader"])
def test_a_process_of_an_earlier_release_leaves_stored_schedules_to_the_others(run_on):
    replica = Harness(Cron)
    old = Runner(replica, "f")
    put(replica, "job", run_on=run_on, delivery="at_most_once", run_now=True)
    old.take()  # it sends Start, and then looks for a function with the job's name
    assert not old.has_one
    assert found(replica).problem == "no process runs it"
    new = Runner(replica, "f", peer="another")
    assigned, begun = begin(new)
    assert (assigned.job, assigned.attempt, begun.function) == ("job", 1, "f")
    new.session.end()
    declare(replica, "@every 5s", "f")
    replica.advance(5)
    assert old.take().job == "f"
