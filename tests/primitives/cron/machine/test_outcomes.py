"""Tests that each bad outcome of a cron run reaches the log, the job's health, the metrics and a callback."""

from __future__ import annotations

import pytest

from tauraft.protocol.system import EvictHistory
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import notices
from tauraft_plugins.cron.machine.tables import MAX_LOSSES
from tauraft_primitives.cron.messages import Cancel, Delete, Finish, History, Output, Pause, Reported, Stopped
from tests.primitives.cron.jobs import Runner, declare, done, rows
from tests.primitives.cron.stories import Listener, begin, found, put
from tests.primitives.harness import Harness


class Logging(Harness):
    """Keeps the lines that the leader would log."""

    def __init__(self, **options):
        self.lines = []
        super().__init__(Cron, **options)

    def commit(self, items):
        super().commit(items)
        self.lines += [message for _, _, message in self.machine.runner.log_lines]

    def metric(self, name, job="job"):
        return self.measured(f"tauraft_cron_{name}").get((("cron", job),))


def fail(replica, runner, assigned):
    runner.finish(assigned, "ValueError: secret")


def cancel(replica, runner, assigned):
    done(runner.session.run(Cancel("job")))
    done(runner.session.run(Stopped(assigned.token)))


def kill(replica, runner, assigned):
    runner.session.end()
    Runner(replica, "job")


def wait(replica, runner, assigned):
    replica.advance(10)
    replica.renew(runner.session)


@pytest.mark.parametrize("function", ["", "job"], ids=["own function", "named function"])
@pytest.mark.parametrize(
    ("policy", "event", "words", "state"),
    [
        ({}, fail, "failed", "FAILED"),
        ({"timeout": 10, "overlap": "allow"}, wait, "timed out", "FAILED"),
        ({}, kill, "was cut off", "LOST"),
        ({"delivery": "at_most_once"}, kill, "was cut off", "LOST"),
        ({}, wait, "was skipped", "SKIPPED"),
        ({"overlap": "replace"}, wait, "was replaced", "LOST"),
        ({}, cancel, "was cancelled", "LOST"),
    ],
)
def test_a_bad_outcome_is_logged_counted_and_passed_to_the_callback(policy, event, words, state, function):
    replica = Logging()
    put(replica, "job", function=function, **policy)
    listener, runner = Listener(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    event(replica, runner, begin(runner)[0])
    assert [line for line in replica.lines if "'job'" in line and words in line]
    job = found(replica)
    assert words in job.problem
    assert "secret" not in job.problem
    assert job.failures == replica.metric("failures_since_success") == replica.metric("failures_total") == 1
    assert replica.metric("failing_jobs") == (None if state == "SKIPPED" else 1), "a slow run is not failing yet"
    assert [(row.job, row.state) for row in listener.report_all()] == [("job", state)]


@pytest.mark.parametrize(
    ("misfire", "pause_s", "skipped", "words"),
    [
        ("latest", 20, 1, "the run of job 'job' for {first} UTC was skipped, because it"),
        ("latest", 100, 9, "9 runs of job 'job' from {first} to {last} UTC were skipped, because they"),
        ("earliest", 100, 9, "9 runs of job 'job' from {first} to {last} UTC were skipped, because they"),
        ("latest", 3_600, 21, "at least 22 runs of job 'job' from {first} to {last} UTC were skipped, because they"),
    ],
    ids=["one run", "latest", "earliest", "more runs than rows"],
)
def test_the_runs_that_were_skipped_during_an_outage_share_one_log_line(misfire, pause_s, skipped, words):
    replica = Logging()
    declare(replica, misfire=misfire)
    listener, _ = Listener(replica, "job"), Runner(replica, "job")
    replica.wall_ns += pause_s * 10**9
    replica.advance(0.1)
    missed = [row for row in rows(replica) if row.state == "SKIPPED"]
    first, last = missed[0].scheduled_at, missed[-1].until or missed[-1].scheduled_at
    said = words.format(first=f"{first:%Y-%m-%d %H:%M:%S}", last=f"{last:%Y-%m-%d %H:%M:%S}")
    assert replica.lines == [f"{said} could not start in time"]
    assert len(missed) == len(listener.report_all()) == replica.metric("failures_total") == skipped


def test_a_success_clears_the_problem_but_not_the_total():
    replica = Logging()
    declare(replica, retries=1)
    listener, runner = Listener(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    runner.run("ValueError")
    assert (found(replica).problem, found(replica).failures) == ("a run failed, and is retried", 0)
    replica.advance(1)
    runner.run()
    assert (found(replica).problem, replica.metric("failing_jobs"), replica.metric("failures_total")) == (None, None, 1)
    assert listener.report_all() == []


@pytest.mark.parametrize("command", [Pause("job", True), Cancel("job"), Delete("job")], ids=lambda one: one.tag)
def test_a_run_that_an_operator_keeps_from_starting_is_not_a_bad_outcome(command):
    replica = Logging()
    declare(replica, overlap="queue_one")
    listener, runner = Listener(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    begin(runner)
    replica.advance(10)
    done(runner.session.run(command))
    assert rows(replica)[-1].state == "SKIPPED"
    assert listener.report_all() == replica.lines == []


@pytest.mark.parametrize("level", [3, 4])
def test_a_job_that_hangs_after_a_success_counts_its_skipped_runs(level):
    replica = Logging(level=level)
    declare(replica)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run()
    replica.advance(10)
    assigned = runner.take()
    replica.advance(250)
    assert replica.metric("failures_since_success") == (25 if level == 4 else 20)
    assert replica.metric("running_since_timestamp_seconds") == assigned.scheduled_at.timestamp()
    assert len(replica.lines) == 25


def test_the_health_of_a_job_survives_the_level_raise_and_the_eviction_of_its_history():
    replica = Logging(level=3)
    declare(replica)
    runner = Runner(replica, "job")
    replica.advance(10)
    succeeded = runner.run().scheduled_at
    replica.raise_level(4)
    replica.advance(10)
    done(runner.session.run(Finish(runner.take().token, "failed", Output(3, "words"))))
    assert [(row.exit_code, row.output) for row in replica.query(History("job", 1, with_output=True))] == [(3, "words")]
    assert rows(replica)[-1].output is None, "an older client could not decode it"
    replica.system(EvictHistory("tauraft.cron", 0, 0))
    assert (rows(replica), len(replica.fsm(Cron).outputs)) == ([], 0)
    assert (found(replica).last_success, found(replica).failures) == (succeeded, 1)


def test_the_metrics_of_a_function_show_its_worst_schedule():
    replica = Logging()
    put(replica, "good"), put(replica, "bad")
    runner = Runner(replica, "f")
    for _ in range(3):
        replica.advance(10)
        for _ in range(2):
            assigned, _ = begin(runner)
            runner.finish(assigned, "ValueError" if assigned.job == "bad" else None)
    assert (replica.metric("failures_since_success", "f"), replica.metric("failing_jobs", "f")) == (3, 1)
    assert replica.metric("last_success_timestamp_seconds", "f") > 0
    done(runner.session.run(Delete("bad")))
    assert (replica.metric("failures_since_success", "f"), replica.metric("failing_jobs", "f")) == (0, None)


def test_a_run_without_a_process_is_reported():
    replica = Logging()
    declare(replica, run_on="gpu")
    listener, _ = Listener(replica, "job"), Runner(replica, "job")
    replica.advance(14)
    assert replica.lines == listener.report_all() == [], "a process may only be restarting"
    replica.advance(1)
    assert "no process with the label 'gpu'" in replica.lines[0]
    assert (found(replica).problem, replica.metric("waiting_jobs")) == ("no process runs it", 1)
    assert [(row.state, row.reason) for row in listener.report_all()] == [("FIRED", "no process")]


def test_runs_without_a_process_are_reported_together_after_five_to_six_seconds():
    """Covers: SAFETY 79."""
    replica = Logging()
    for job in "abc":
        replica.advance(0.25)
        put(replica, job, "@yearly", run_now=True)
    replica.advance(5)
    assert replica.lines == []
    replica.advance(0.25)
    assert len(replica.machine.runner.log_lines) == 3


def test_a_process_that_starts_in_time_is_not_told_that_there_was_no_process():
    replica = Logging()
    declare(replica)
    Listener(replica, "job").session.end()
    replica.advance(15)
    Runner(replica, "job").run()
    assert Listener(replica, "job").report_all() == []


# ---- callbacks ----


def failing(*functions):
    """Return a replica with one job for each function, and a function that makes each of those jobs fail once."""
    replica = Logging()
    for function in functions:
        declare(replica, job=function)
    runner = Runner(replica, *functions)

    def fail_once():
        replica.advance(10)
        for _ in functions:
            runner.run("ValueError")

    return replica, fail_once


def test_an_outcome_waits_until_a_process_has_reported_it():
    """Covers: SAFETY 60."""
    replica, fail_once = failing("job")
    Listener(replica, "job").session.end()
    fail_once()
    replica.restore()
    first, second = Listener(replica, "job"), Listener(replica, "job")
    taken = first.take()
    done(second.session.run(Reported(taken.id)))
    assert not second.heard.is_done
    first.session.end()
    replica.renew(second.session)
    assert second.report_all() == [taken.row]
    second.session.end()
    assert Listener(replica, "job").report_all() == []


def test_an_outcome_that_its_caller_never_saw_goes_to_another_process():
    replica, fail_once = failing("job")
    first, second = Listener(replica, "job"), Listener(replica, "job")
    fail_once()
    first.session.withdraw(first.heard)
    assert len(second.report_all()) == 1


def test_a_callback_that_hangs_delays_only_its_own_function():
    replica, fail_once = failing("a", "b")
    listener = Listener(replica, "a", "b")
    fail_once(), fail_once()
    assert listener.take().function == "a"
    assert [row.job for row in listener.report_all()] == ["b", "b"]


def test_a_callback_that_kills_its_process_is_given_up():
    replica, fail_once = failing("job")
    Listener(replica, "job").session.end()
    fail_once()
    for _ in range(MAX_LOSSES):
        listener = Listener(replica, "job")
        listener.take()
        listener.session.end()
    assert Listener(replica, "job").report_all() == []
    assert "is not called again" in replica.lines[-1]


def test_dead_listeners_do_not_use_up_an_outcome():
    """Covers: SAFETY 108."""
    replica, fail_once = failing("job")
    *dead, living = (Listener(replica, "job") for _ in range(2 * MAX_LOSSES))
    fail_once()
    for listener in dead:
        listener.session.end()
    assert not living.heard.is_done
    replica.restore()
    replica.renew(living.session)
    assert living.report_all() == rows(replica)
    assert not replica.fsm(Cron).doubted_listeners


def test_dead_runners_do_not_use_up_a_run():
    replica = Logging()
    declare(replica, delivery="at_most_once")
    *dead, living = (Runner(replica, "job") for _ in range(2 * MAX_LOSSES))
    replica.advance(10)
    for runner in dead:
        runner.session.end()
    living.run()
    assert [(row.state, row.attempts) for row in rows(replica)] == [("OK", 1)]


def test_a_callback_that_kills_its_process_spares_most_listeners():
    replica, fail_once = failing("job")
    listeners = [Listener(replica, "job") for _ in range(2 * MAX_LOSSES)]
    fail_once()
    while called := [one for one in listeners if one.heard.is_done]:
        called[0].session.end()
        listeners.remove(called[0])
        replica.renew(*(one.session for one in listeners))
    assert len(listeners) == MAX_LOSSES and not replica.fsm(Cron).notices


def test_only_the_newest_outcomes_wait_for_a_callback(monkeypatch):
    monkeypatch.setattr(notices, "MAX_NOTICES", 2)
    replica, fail_once = failing("job")
    Listener(replica, "job").session.end()
    for _ in range(3):
        fail_once()
    assert Listener(replica, "job").report_all() == rows(replica)[1:]
    assert sum("dropped without a call of the on_failure callback of 'job'" in line for line in replica.lines) == 1


def test_no_outcome_is_kept_after_the_callback_has_left_the_code():
    replica = Logging()
    declare(replica)
    Listener(replica, "job").session.end()
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.finish(begin(runner)[0], "ValueError")
    assert not replica.fsm(Cron).notices


def test_runs_that_wait_for_their_turn_after_a_restart_are_not_reported_as_having_no_process():
    replica = Logging()
    for job in "abc":
        put(replica, job)
    Listener(replica, "f").session.end()
    replica.advance(15)
    Runner(replica, "f")
    assert Listener(replica, "f").report_all() == []


@pytest.mark.parametrize("label", ["gpu", "cpu"])
@pytest.mark.parametrize(
    ("spec", "policy"), [("@every 1s", {}), ("@every 1s", {"misfire": "earliest"}), ("@every 10s", {"grace": 1})]
)
def test_the_log_line_of_a_skipped_run_names_a_label_that_no_process_has(spec, policy, label):
    replica = Logging()
    declare(replica, spec, run_on="gpu", **policy)
    Runner(replica, "job", label=label)
    for _ in range(12):
        replica.advance(1)
    named = [line for line in replica.lines if line.endswith("in time: no process with the label 'gpu' declares 'job'")]
    assert bool(named) == (label == "cpu")
