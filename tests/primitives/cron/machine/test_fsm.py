"""Tests the cron state machine on a manual clock: when a tick is due, who runs it, and how the run ends."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import pytest

from tauraft import errors
from tauraft.server.state_machine import levels
from tauraft.types import JobInfo, Owner
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import due as cron_due, firing as cron_firing, outcomes as cron_outcomes
from tauraft_plugins.cron.machine.tables import MAX_LOSSES
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tauraft_primitives.cron.messages import (
    MAX_JOBS,
    Assigned,
    AwaitStop,
    Declare,
    Delete,
    Due,
    Finish,
    GetJob,
    GiveBack,
    History,
    ListJobs,
    NextTicks,
    Pause,
    Policy,
    Register,
    Serve,
    Start,
    Trigger,
)
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.fencing.messages import CheckHold
from tests.primitives.cron.jobs import LEADER, START, Runner, declare, done, offsets, rows, states
from tests.primitives.harness import SECOND_NS, Harness

pytestmark = pytest.mark.untimed

# ---- one row per tick, one run per row ----


def test_a_due_tick_is_fired_once_run_once_and_has_one_row() -> None:
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    replica.advance(9.9)
    assert not runner.has_one
    replica.advance(0.1)
    assigned = runner.take()
    assert (assigned.job, assigned.scheduled_at, assigned.attempt) == ("job", START + timedelta(seconds=10), 1)
    assert states(replica) == ["RUNNING"]
    runner.finish(assigned)
    (row,) = rows(replica)
    assert (row.state, row.token, row.attempts, row.error) == ("OK", assigned.token, 1, None)
    assert row.runner is not None and row.runner.session == runner.session.id
    assert row.started == row.finished == START + timedelta(seconds=10)
    replica.advance(0)
    assert len(rows(replica)) == 1


def test_each_tick_goes_to_one_runner_in_round_robin_order() -> None:
    replica = Harness(Cron)
    declare(replica)
    runners = [Runner(replica, "job", "other") for _ in range(8)]
    ran = []
    for _ in range(16):
        replica.advance(10)
        with_one = [runner for runner in runners if runner.has_one]
        assert len(with_one) == 1
        with_one[0].run()
        ran.append(with_one[0])
    assert ran == runners * 2, "whoever waits longest is next"
    assert states(replica) == ["OK"] * 16


def test_a_tick_waits_for_a_runner_that_comes_later() -> None:
    replica = Harness(Cron)
    declare(replica)
    replica.advance(10)
    assert states(replica) == ["FIRED"]
    runner = Runner(replica, "job")
    assert runner.run().attempt == 1
    assert states(replica) == ["OK"]


def test_declaring_an_unchanged_job_is_idempotent() -> None:
    replica = Harness(Cron)
    first = declare(replica)
    replica.advance(4)
    assert declare(replica) == first
    runner = Runner(replica, "job")
    replica.advance(6)
    assert runner.has_one


def test_a_job_knows_which_process_declared_its_present_version() -> None:
    replica = Harness(Cron)

    def deploy(spec: str) -> Owner:
        session = replica.open()
        done(session.run(Declare("job", read_spec(spec, "UTC"))))
        done(session.run(Register(("job",), Owner(0, "peer", "host", session.id, None))))
        return Owner(session.id, "peer", "host", session.id, None)

    def who() -> Owner:
        (fsm,) = (fsm for fsm in replica.machine.active_fsms() if isinstance(fsm, Cron))
        return fsm.jobs["job"].who

    first = deploy("0 3 * * *")
    assert who() == first
    deploy("0 3 * * *")
    assert who() == first, "the second one changed nothing"
    third = deploy("0 5 * * *")
    assert who() == third


def test_a_tick_survives_a_snapshot_and_so_does_all_that_follows_from_it() -> None:
    replica = Harness(Cron)
    declare(replica, overlap="allow")
    runner = Runner(replica, "job")
    replica.advance(10)
    assigned = runner.take()
    replica.restore()
    replica.advance(10)
    runner.run()
    runner.finish(assigned)
    assert states(replica) == ["OK", "OK"]


def test_only_the_assigned_session_with_a_current_token_can_change_a_run() -> None:
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    stranger = replica.open()
    replica.advance(10)
    assigned = runner.take(start=False)
    for command in (Start(assigned.token), Finish(assigned.token), GiveBack(assigned.token), Start(1)):
        with pytest.raises(errors.NotHolder):
            done(stranger.run(command))
    runner.finish(assigned)
    with pytest.raises(errors.NotHolder):
        runner.finish(assigned)


def test_a_tick_has_a_token_that_fences_and_grows() -> None:
    replica = Harness(*HOLDERS, Fencing)
    writer = replica.open()
    declare(replica)
    runner = Runner(replica, "job")
    tokens = []
    for _ in range(3):
        replica.advance(10)
        assigned = runner.take()
        done(writer.run(CheckHold(assigned.token)))
        runner.finish(assigned)
        with pytest.raises(errors.NotHolder):
            done(writer.run(CheckHold(assigned.token)))
        tokens.append(assigned.token)
    assert tokens == sorted(set(tokens))


def test_sessions_cannot_send_timer_commands_or_serve_without_registering() -> None:
    replica = Harness(Cron)
    session = replica.open()
    for command in (Due("job"), Serve()):
        with pytest.raises(errors.InvalidCommand):
            done(session.run(command))


# ---- lost runners ----


def test_at_least_once_reruns_a_lost_run_in_the_same_row_with_a_new_token() -> None:
    replica = Harness(Cron)
    declare(replica)
    first, second = Runner(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    lost = first.take()
    first.session.end()
    again = second.take()
    assert (again.scheduled_at, again.attempt) == (lost.scheduled_at, 2)
    assert again.token > lost.token
    second.finish(again)
    (row,) = rows(replica)
    assert (row.state, row.attempts, row.token) == ("OK", 2, again.token)


def test_at_most_once_records_a_lost_run_and_does_not_rerun_it() -> None:
    replica = Harness(Cron)
    declare(replica, delivery="at_most_once")
    first, second = Runner(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    first.take()
    first.session.end()
    assert states(replica) == ["LOST the runner was lost"]
    assert not second.has_one


@pytest.mark.parametrize("delivery", ["at_least_once", "at_most_once"])
def test_losing_a_runner_before_start_does_not_count_as_an_attempt(delivery: str) -> None:
    replica = Harness(Cron)
    declare(replica, delivery=delivery)
    first, second = Runner(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    first.take(start=False)
    first.session.end()
    assert second.run().attempt == 1
    assert states(replica) == ["OK"]


def test_a_withdrawn_assignment_goes_to_another_runner() -> None:
    replica = Harness(Cron)
    declare(replica)
    first, second = Runner(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    assert first.has_one
    first.session.withdraw(first.served)
    assert second.run().attempt == 1
    assert states(replica) == ["OK"]


def test_give_back_reassigns_a_run_without_counting_an_attempt() -> None:
    replica = Harness(Cron)
    declare(replica)
    first = Runner(replica, "job")
    replica.advance(10)
    assigned = first.served.value
    second = Runner(replica, "job")
    done(first.session.run(Start(assigned.token)))
    done(first.session.run(GiveBack(assigned.token)))
    assert second.run().attempt == 1


def test_a_tick_is_marked_lost_after_losing_too_many_runners() -> None:
    replica = Harness(Cron)
    declare(replica)
    replica.advance(10)
    for _ in range(MAX_LOSSES):
        runner = Runner(replica, "job")
        runner.take()
        runner.session.end()
    assert not Runner(replica, "job").has_one
    assert states(replica) == ["LOST the runner was lost"]


def test_a_runner_that_left_or_withdrew_gets_no_tick() -> None:
    replica = Harness(Cron)
    declare(replica)
    gone, left, stays = (Runner(replica, "job") for _ in range(3))
    gone.session.end()
    left.session.withdraw(left.served)
    replica.advance(10)
    assert stays.has_one
    assert not left.served.is_done or left.served.is_withdrawn


# ---- failures ----


def test_a_failed_run_is_recorded_with_its_error_text() -> None:
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run("ValueError: text")
    (row,) = rows(replica)
    assert (row.state, row.error, row.attempts) == ("FAILED", "ValueError: text", 1)


def test_a_failure_is_tried_again_after_a_back_off_that_doubles() -> None:
    replica = Harness(Cron)
    declare(replica, "@every 1h", retries=2, backoff=2.0)
    runner = Runner(replica, "job")
    begin = 3_600 - START.timestamp() % 3_600
    replica.advance(begin)
    first = runner.run("no")
    assert states(replica) == ["FIRED"]
    replica.advance(1.9)
    assert not runner.has_one
    replica.advance(0.2)
    second = runner.run("no")
    replica.advance(3.8)
    assert not runner.has_one
    replica.advance(0.4)
    third = runner.run("still no")
    assert [first.attempt, second.attempt, third.attempt] == [1, 2, 3]
    assert first.token < second.token < third.token
    (row,) = rows(replica)
    assert (row.state, row.error, row.attempts) == ("FAILED", "still no", 3)
    replica.advance(100)
    assert not runner.has_one


def test_a_retry_that_goes_well_leaves_no_error() -> None:
    replica = Harness(Cron)
    declare(replica, retries=1, backoff=0)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run("no")
    replica.advance(0)
    runner.run()
    (row,) = rows(replica)
    assert (row.state, row.error, row.attempts) == ("OK", None, 2)


def test_a_run_past_its_time_out_has_failed_and_cannot_finish() -> None:
    replica = Harness(Cron)
    declare(replica, timeout=5)
    runner = Runner(replica, "job")
    replica.advance(10)
    assigned = runner.take()
    assert assigned.timeout == 5
    replica.advance(5)
    (row,) = rows(replica)
    assert (row.state, row.error) == ("FAILED", "TimeoutError: it ran longer than 5 s")
    runner.finish(assigned)
    assert rows(replica) == [row]


@pytest.mark.parametrize("change", ["deleted", "without a timeout"])
def test_a_run_ends_at_the_timeout_it_began_with_whatever_becomes_of_its_job(change: str) -> None:
    replica = Harness(Cron)
    declare(replica, timeout=5)
    runner = Runner(replica, "job")
    replica.advance(10)
    assigned = runner.take()
    if change == "deleted":
        assert replica.open().run(Delete("job")).value is True
    else:
        declare(replica, timeout=None)
    replica.advance(5)
    ended = rows(replica)[0]
    assert (ended.state, ended.error) == (
        "FAILED", "TimeoutError: it ran longer than its job allowed when it began",
    )  # fmt: skip
    with pytest.raises(errors.NotHolder) if change == "deleted" else nullcontext():
        runner.finish(assigned)
    assert rows(replica)[0] == ended


# ---- overlap ----


def overlapping(overlap: str, level: int = levels.NEWEST) -> tuple[Harness, Runner, Assigned]:
    """Set up a job whose first tick is still running while three more become due."""
    replica = Harness(Cron, level=level)
    declare(replica, overlap=overlap)
    runner = Runner(replica, "job")
    replica.advance(10)
    running = runner.take()
    for _ in range(3):
        replica.advance(10)
    return replica, runner, running


def test_forbidden_overlap_skips_what_comes_due_meanwhile() -> None:
    replica, runner, running = overlapping("forbid")
    replica.renew(runner.session)
    assert states(replica) == ["RUNNING", *["SKIPPED overlap"] * 3]
    runner.finish(running)
    assert not runner.has_one
    replica.advance(10)
    assert runner.has_one


@pytest.mark.parametrize(("level", "second"), [(1, "SKIPPED misfire"), (levels.NEWEST, "FIRED")])
def test_overlap_allow_runs_ticks_concurrently(level: int, second: str) -> None:
    replica, runner, running = overlapping("allow", level)
    # At level 1, two ticks find no free runner, and the older one counts as a misfire.
    assert states(replica) == ["RUNNING", "FIRED", second, "FIRED"]
    runner.run()
    assert runner.take().scheduled_at == running.scheduled_at + timedelta(seconds=30 if level == 1 else 20)
    assert states(replica)[:2] == ["RUNNING", "OK"]


@pytest.mark.parametrize("run_on", ["leader", "any", "group", "all"])
def test_ticks_fired_while_the_only_runner_is_busy_are_not_misfires(run_on: str) -> None:
    replica = Harness(Cron)
    declare(replica, "@every 1h", overlap="allow", run_on=run_on)
    runner = Runner(replica, "job", label="group")
    runner.session.withdraw(runner.served)
    answered = [done(replica.open().run(Trigger("job"))).state for _ in range(50)]
    assert answered == ["FIRED"] * 50
    for _ in range(50):
        runner.wait()
        done(runner.session.run(Start(runner.served.value.token)))
        runner.finish(runner.served.value)
    assert states(replica) == ["OK triggered"] * 50


@pytest.mark.parametrize(
    ("overlap", "expected"),
    [
        ("forbid", ["OK triggered", "SKIPPED overlap", "SKIPPED overlap"]),
        ("queue_one", ["OK triggered", "OK triggered", "SKIPPED overlap"]),
        ("replace", ["SKIPPED overlap", "SKIPPED overlap", "OK triggered"]),
    ],
)
def test_a_tick_that_waits_for_a_busy_runner_counts_as_running_for_overlap(overlap: str, expected: list[str]) -> None:
    replica = Harness(Cron)
    declare(replica, "@every 1h", overlap=overlap)
    runner = Runner(replica, "job")
    runner.session.withdraw(runner.served)
    for _ in range(3):
        done(replica.open().run(Trigger("job")))
    for _ in range(expected.count("OK triggered")):
        runner.wait()
        done(runner.session.run(Start(runner.served.value.token)))
        runner.finish(runner.served.value)
    assert states(replica) == expected


def test_the_cost_of_assigning_a_tick_does_not_grow_with_the_waiting_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Harness(Cron)
    jobs = [f"job/{number}" for number in range(100)]
    for job in jobs:
        declare(replica, "@every 1h", job)
    runner = Runner(replica, *jobs)
    runner.session.withdraw(runner.served)
    for job in jobs:
        done(replica.open().run(Trigger(job)))
    settled: list[str] = []
    settle = Cron._dispatch

    def count(fsm: Cron, job: str, *rest: Any) -> int:
        settled.append(job)
        return settle(fsm, job, *rest)

    monkeypatch.setattr(Cron, "_dispatch", count)
    for _ in jobs:
        runner.wait()
        done(runner.session.run(Start(runner.served.value.token)))
        runner.finish(runner.served.value)
    assert {state for job in jobs for state in states(replica, job)} == {"OK triggered"}
    assert len(settled) <= 3 * len(jobs)
    assert settled[0] != settled[2] and sorted(settled) != settled, "no job is always the last"


def test_overlap_queue_one_keeps_one_tick_waiting_and_skips_the_rest() -> None:
    replica, runner, running = overlapping("queue_one")
    assert states(replica) == ["RUNNING", "FIRED", "SKIPPED overlap", "SKIPPED overlap"]
    assert not runner.has_one
    runner.finish(running)
    assert runner.run().scheduled_at == running.scheduled_at + timedelta(seconds=10)


def test_replace_stops_what_runs_and_tells_its_runner() -> None:
    replica = Harness(Cron)
    declare(replica, overlap="replace")
    runner = Runner(replica, "job")
    replica.advance(10)
    first = runner.take()
    assert first.may_be_stopped
    stopped = runner.session.run(AwaitStop(first.token))
    assert not stopped.is_done
    replica.advance(10)
    assert stopped.value is None
    assert states(replica) == ["LOST replaced", "FIRED"]
    with pytest.raises(errors.NotHolder):
        runner.finish(first)
    runner.run()
    assert states(replica) == ["LOST replaced", "OK"]


def test_await_stop_is_answered_when_the_run_finishes() -> None:
    replica = Harness(Cron)
    declare(replica, overlap="replace")
    runner = Runner(replica, "job")
    replica.advance(10)
    assigned = runner.take()
    told = runner.session.run(AwaitStop(assigned.token))
    given_up = runner.session.run(AwaitStop(assigned.token))
    runner.session.withdraw(given_up)
    runner.finish(assigned)
    assert told.value is None
    assert runner.session.run(AwaitStop(assigned.token)).value is None
    assert not replica.fsm(Cron).stops


def test_a_pending_retry_counts_as_running_for_overlap() -> None:
    replica = Harness(Cron)
    declare(replica, retries=1, backoff=25)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run("no")
    replica.advance(20)
    assert states(replica) == ["FIRED", "SKIPPED overlap", "SKIPPED overlap"]


# ---- misfires ----


@pytest.mark.parametrize(
    ("level", "misfire", "expected"),
    [(7, "latest", ["LOST misfire", "OK"]), (7, "all", ["OK", "OK"]), (8, "latest", ["OK", "OK"])],
)
def test_a_retry_that_has_no_process_until_the_next_tick_is_kept_from_level_8_on(level, misfire, expected) -> None:
    replica = Harness(Cron, level=level)
    declare(replica, retries=1, backoff=5, misfire=misfire)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run("no")
    runner.session.end()
    replica.advance(11)
    runner = Runner(replica, "job")
    while runner.has_one:
        runner.run()
    assert states(replica) == expected


def missed(misfire: str, seconds: float = 45, **policy: Any) -> tuple[Harness, Runner]:
    """Set up a job and jump the clock (by default over four ticks), as after a long time without a leader."""
    replica = Harness(Cron)
    declare(replica, misfire=misfire, **policy)
    runner = Runner(replica, "job")
    jump(replica, seconds)
    return replica, runner


def jump(replica: Harness, seconds: float) -> None:
    replica.now_ns += int(seconds * SECOND_NS)
    replica.wall_ns += int(seconds * SECOND_NS)
    replica.advance(0)


def test_misfire_latest_runs_the_last_one_missed() -> None:
    replica, runner = missed("latest")
    assert states(replica) == [*["SKIPPED misfire"] * 3, "FIRED"]
    assert runner.run().scheduled_at == START + timedelta(seconds=40)


def test_misfire_earliest_runs_the_first_one_missed() -> None:
    replica, runner = missed("earliest")
    assert states(replica) == ["FIRED", *["SKIPPED misfire"] * 3]
    assert runner.run().scheduled_at == START + timedelta(seconds=10)


def test_misfire_all_runs_each_one_after_another() -> None:
    replica, runner = missed("all")
    for place in range(1, 5):
        assigned = runner.take()
        assert assigned.scheduled_at == START + timedelta(seconds=10 * place)
        assert not runner.has_one, "one after another, since they must not overlap"
        runner.finish(assigned)
    assert states(replica) == ["OK"] * 4


def test_misfire_skip_runs_only_what_is_on_time() -> None:
    replica, runner = missed("skip", 43)
    assert states(replica) == [*["SKIPPED misfire"] * 3, "FIRED"]
    replica, runner = missed("skip", 48)
    assert states(replica) == ["SKIPPED misfire"] * 4
    assert not runner.has_one


def test_missed_ticks_older_than_the_grace_period_are_skipped() -> None:
    replica, _ = missed("all", 45, grace=20)
    assert states(replica) == ["SKIPPED misfire", "SKIPPED misfire", "FIRED", "FIRED"]


def test_a_tick_that_finds_no_runner_within_its_grace_is_skipped() -> None:
    replica = Harness(Cron)
    declare(replica, "@every 60s", grace=3)
    replica.advance(60 - START.timestamp() % 60 + 2.9)
    assert states(replica) == ["FIRED"]
    replica.advance(0.2)
    assert states(replica) == ["SKIPPED misfire"]
    assert not Runner(replica, "job").has_one


@pytest.mark.parametrize(
    ("misfire", "expected"),
    [
        ("latest", ["SKIPPED misfire", "SKIPPED misfire", "FIRED"]),
        ("earliest", ["FIRED", "SKIPPED misfire", "SKIPPED misfire"]),
        ("all", ["FIRED", "FIRED", "FIRED"]),
    ],
)
def test_ticks_without_a_runner_follow_the_misfire_policy(misfire: str, expected: list[str]) -> None:
    replica = Harness(Cron)
    declare(replica, misfire=misfire)
    replica.advance(30)
    assert states(replica) == expected


def test_catch_up_is_bounded_and_the_remaining_missed_ticks_share_one_row() -> None:
    replica, runner = missed("all", 10 * 86_400)
    fsm = replica.fsm(Cron)
    assert len(fsm.ticks) == cron_due.MAX_CAUGHT_UP + 1
    folded = fsm.ticks["job", START + timedelta(seconds=10 * (cron_due.MAX_CAUGHT_UP + 1))]
    assert folded.state == "SKIPPED"
    assert folded.until == START + timedelta(days=10)
    assert runner.has_one


def test_ten_years_of_missed_ticks_produce_a_bounded_number_of_rows() -> None:
    replica = Harness(Cron)
    declare(replica, "* * * * * *")
    jump(replica, 10 * 365 * 86_400)
    runner = Runner(replica, "job")
    assert len(rows(replica)) == cron_due.MAX_SKIPPED_ROWS + 2
    *skipped, folded, last = rows(replica)
    assert {row.state for row in skipped} == {"SKIPPED"}
    assert folded.until == last.scheduled_at - timedelta(seconds=1)
    assert runner.run().scheduled_at == START + timedelta(days=3_650)


# ---- jitter ----


def test_jitter_is_deterministic_bounded_and_keeps_ticks_in_order() -> None:
    began = []
    for _ in range(2):
        replica = Harness(Cron)
        declare(replica, jitter=60)
        runner = Runner(replica, "job")
        seen = []
        for _ in range(200):
            replica.advance(0.5)
            if runner.has_one:
                assigned = runner.run()
                seen.append((assigned.scheduled_at, replica.wall_ns))
        began.append(seen)
    assert began[0] == began[1]
    scheduled = [at for at, _ in began[0]]
    assert scheduled == [START + timedelta(seconds=10 * place) for place in range(1, len(scheduled) + 1)]
    late = {wall_ns // SECOND_NS - int(at.timestamp()) for at, wall_ns in began[0]}
    assert len(late) > 3, "all at the same moment"
    assert min(late) >= 0 and max(late) <= 10, "never as late as the next tick"


# ---- choice of the runner ----


def test_run_on_leader_prefers_the_leaders_process_then_standbys_then_any_runner() -> None:
    replica = Harness(Cron)
    declare(replica, run_on="leader")
    anybody = Runner(replica, "job", peer="follower", is_own=True)
    replica.advance(10)
    assert anybody.run()
    stand_by = Runner(replica, "job", peer=LEADER)
    replica.advance(10)
    assert not anybody.has_one
    assert stand_by.run()
    own = Runner(replica, "job", peer=LEADER, is_own=True)
    replica.advance(10)
    assert (anybody.has_one, stand_by.has_one) == (False, False)
    assert own.run()
    own.session.end()
    stand_by.session.end()
    replica.advance(10)
    assert anybody.run()


def test_run_on_leader_waits_for_a_busy_leader_process() -> None:
    replica = Harness(Cron)
    declare(replica, run_on="leader")
    own = Runner(replica, "job", is_own=True)
    own.session.withdraw(own.served)  # the runner is busy: it is registered, but not waiting for a tick
    other = Runner(replica, "job", peer="follower")
    replica.advance(10)
    assert not other.has_one
    own.wait()
    assert own.run()


@pytest.mark.parametrize("leaves", [True, False])
def test_run_on_leader_falls_back_when_the_leader_process_leaves(leaves: bool) -> None:
    replica = Harness(Cron)
    declare(replica, run_on="leader")
    own = Runner(replica, "job", is_own=True)
    own.session.withdraw(own.served)  # the runner hangs: it is registered, but not waiting for a tick
    other = Runner(replica, "job", peer="follower")
    replica.advance(10)
    assert not other.has_one
    if leaves:
        own.register("another")
    else:
        own.session.end()
    assert other.run()


def test_run_on_a_label_assigns_ticks_only_to_runners_with_that_label() -> None:
    replica = Harness(Cron)
    declare(replica, run_on="workers")
    outsider = Runner(replica, "job")
    replica.advance(10)
    assert not outsider.has_one
    worker = Runner(replica, "job", peer="elsewhere", label="workers")
    assert worker.run()
    assert not outsider.has_one


def test_run_on_all_runs_on_every_registered_process_and_records_one_row() -> None:
    replica = Harness(Cron)
    declare(replica, run_on="all")
    runners = [Runner(replica, "job") for _ in range(3)]
    runners[2].session.withdraw(runners[2].served)
    replica.advance(10)
    taken = [runner.take() for runner in runners[:2]]
    runners[2].wait()
    taken.append(runners[2].take())
    assert len({assigned.token for assigned in taken}) == 3
    for runner, assigned in zip(runners, taken, strict=True):
        assert states(replica) == ["RUNNING"]
        runner.finish(assigned)
    (row,) = rows(replica)
    assert (row.state, row.attempts) == ("OK", 3)


def test_run_on_all_retries_only_the_failing_process_and_fails_the_tick() -> None:
    replica = Harness(Cron)
    declare(replica, run_on="all", retries=1, backoff=1)
    good, bad = Runner(replica, "job"), Runner(replica, "job")
    replica.advance(10)
    good.run()
    bad.run("no")
    assert not good.has_one
    replica.advance(1.1)
    assert not good.has_one
    bad.run("again no")
    (row,) = rows(replica)
    assert (row.state, row.error, row.attempts) == ("FAILED", "again no", 3)


@pytest.mark.parametrize("begun", [True, False])
def test_run_on_all_does_not_wait_for_lost_runners(begun: bool) -> None:
    replica = Harness(Cron)
    declare(replica, run_on="all", retries=1, backoff=5)
    stays, goes, tries = (Runner(replica, "job") for _ in range(3))
    late = Runner(replica, "job")
    late.session.withdraw(late.served)
    replica.advance(10)
    if begun:
        goes.take()
    stays.run()
    tries.run("no")
    for gone in (goes, late, tries):
        gone.session.end()
    replica.advance(6)
    (row,) = rows(replica)
    assert row.state == "FAILED"
    replica.advance(4)
    assert stays.run()


def test_run_on_all_keeps_a_tick_until_a_runner_registers() -> None:
    replica = Harness(Cron)
    declare(replica, run_on="all")
    replica.advance(10)
    gone = Runner(replica, "job")
    gone.session.end()
    runner = Runner(replica, "job")
    assert runner.run()
    assert states(replica) == ["OK"]


def test_registering_again_changes_the_jobs_of_a_waiting_runner() -> None:
    replica = Harness(Cron)
    declare(replica)
    declare(replica, job="later")
    runner = Runner(replica, "job")
    runner.register("later")
    replica.advance(10)
    assert runner.run().job == "later"
    runner.register()
    with pytest.raises(errors.InvalidCommand):
        done(runner.served)
    fsm = replica.fsm(Cron)
    assert not (fsm.runners or fsm.crews or fsm.crew_of or fsm.crews_of or fsm.members or fsm.idle or fsm.waiting)


def test_incremental_registration_shares_few_crews_and_unregistering_frees_them() -> None:
    replica = Harness(Cron)
    fsm, jobs = replica.fsm(Cron), [f"job{number}" for number in range(23)]
    runners = [Runner(replica, jobs[0]) for _ in range(2)]
    for job in jobs:
        declare(replica, job=job, run_on="all")
        for runner in runners:
            done(runner.session.run(Register((job, jobs[0]), adds=True)))
    assert sorted(len(crew) for _, crew in fsm.crews.items()) == [1, 2, 4, 16]
    replica.advance(10)
    for runner in runners:
        assert sorted(runner.run().job for _ in jobs) == sorted(jobs)
        assert not runner.has_one
        runner.register()
    assert not (fsm.runners or fsm.crews or fsm.crew_of or fsm.crews_of or fsm.members or fsm.idle or fsm.waiting)


def test_jobs_are_added_only_to_a_list_that_exists_and_has_capacity() -> None:
    replica = Harness(Cron)
    full = Runner(replica, *(f"job{number}" for number in range(MAX_JOBS)))
    for session in (replica.open(), full.session):
        with pytest.raises(errors.InvalidCommand):
            done(session.run(Register(("another",), adds=True)))


# ---- operators ----


def test_a_paused_job_does_not_fire_or_catch_up_on_resume() -> None:
    replica = Harness(Cron)
    declare(replica, misfire="all")
    operator = replica.open()
    runner = Runner(replica, "job")
    done(operator.run(Pause("job", True)))
    paused = replica.query(GetJob("job"))
    assert paused is not None and (paused.paused, paused.next_at) == (True, None)
    replica.advance(35)
    assert not runner.has_one
    done(operator.run(Pause("job", False)))
    replica.advance(5)
    assert runner.run().scheduled_at == START + timedelta(seconds=40)
    assert len(rows(replica)) == 1


def test_pause_skips_ticks_that_wait_for_a_runner() -> None:
    replica = Harness(Cron)
    declare(replica)
    replica.advance(10)
    done(replica.open().run(Pause("job", True)))
    assert states(replica) == ["SKIPPED paused"]
    assert not Runner(replica, "job").has_one


def test_trigger_adds_an_extra_tick_that_obeys_the_overlap_policy() -> None:
    replica = Harness(Cron)
    declare(replica)
    operator = replica.open()
    runner = Runner(replica, "job")
    replica.advance(5)
    row = operator.run(Trigger("job")).value
    assert (row.state, row.reason) == ("FIRED", "triggered")
    assigned = runner.take()
    assert assigned.scheduled_at == row.scheduled_at
    refused = operator.run(Trigger("job")).value
    assert (refused.state, refused.reason) == ("SKIPPED", "overlap")
    runner.finish(assigned)
    replica.advance(5)
    assert runner.run().scheduled_at == START + timedelta(seconds=10)


def test_delete_stops_a_job_but_keeps_its_history() -> None:
    replica = Harness(Cron)
    declare(replica)
    runner, operator = Runner(replica, "job"), replica.open()
    replica.advance(10)
    running = runner.take()
    assert operator.run(Delete("job")).value is True
    assert operator.run(Delete("job")).value is False
    replica.advance(20)
    runner.finish(running)
    assert not runner.has_one
    assert states(replica) == ["OK"]
    assert replica.query(GetJob("job")) is None
    assert replica.machine.state.timers.next_wall_deadline_ns() is None


def test_delete_ends_pending_ticks_and_retries() -> None:
    replica = Harness(Cron)
    declare(replica, retries=1, backoff=100, overlap="allow", misfire="all")
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run("no")
    lost = runner.served
    runner.session.withdraw(lost)
    replica.advance(20)
    done(replica.open().run(Delete("job")))
    assert states(replica) == ["FAILED deleted", "SKIPPED deleted", "SKIPPED deleted"]
    replica.advance(200)
    fsm = replica.fsm(Cron)
    assert not (fsm.live or fsm.pending or fsm.stuck)


def test_a_runner_lost_after_its_job_was_deleted_leaves_a_lost_tick() -> None:
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.take()
    done(replica.open().run(Delete("job")))
    runner.session.end()
    assert [row.state for row in rows(replica)] == ["LOST"]


def test_pause_trigger_and_next_refuse_an_unknown_job() -> None:
    replica = Harness(Cron)
    session = replica.open()
    for command in (Pause("no", True), Trigger("no")):
        with pytest.raises(errors.Refused, match="no cron job named 'no'"):
            done(session.run(command))
    with pytest.raises(errors.Refused, match="no cron job named 'no'"):
        replica.query(NextTicks("no"))


def test_next_lists_future_ticks_and_history_pages_past_ones() -> None:
    replica = Harness(Cron)
    declare(replica, "30 2 * * *", timezone="Europe/Berlin")
    declare(replica)
    ahead = replica.query(NextTicks("job", 3))
    assert ahead == tuple(START + timedelta(seconds=seconds) for seconds in (10, 20, 30))
    runner = Runner(replica, "job")
    for _ in range(3):
        replica.advance(10)
        runner.run()
    newest_first = [row.scheduled_at for row in replica.query(History("job", 2))]
    assert newest_first == [ahead[2], ahead[1]]
    before = int(ahead[1].timestamp() * 1e6)
    assert [row.scheduled_at for row in replica.query(History("job", 2, before))] == [ahead[0]]


def test_jobs_are_listed_by_name_a_page_at_a_time() -> None:
    replica = Harness(Cron)
    for name in "cab":
        declare(replica, job=name)
    assert [info.name for info in replica.query(ListJobs("", 2))] == ["a", "b"]
    assert [info.name for info in replica.query(ListJobs("b", 2))] == ["c"]


def test_a_one_off_job_runs_once_even_if_its_time_has_passed() -> None:
    replica = Harness(Cron)
    declare(replica, START + timedelta(seconds=7), job="once")
    declare(replica, START - timedelta(days=1), job="late")
    runner = Runner(replica, "once", "late")
    replica.advance(0)
    assert runner.run().job == "late"
    replica.advance(6.9)
    assert not runner.has_one
    replica.advance(0.1)
    assert runner.run().job == "once"
    declare(replica, START + timedelta(seconds=7), job="once")
    declare(replica, START - timedelta(days=1), job="late")
    replica.advance(1_000_000)
    assert not runner.has_one
    info = replica.query(GetJob("once"))
    assert info is not None and info.next_at is None


# ---- versions ----


def test_a_changed_schedule_is_a_new_version_and_fires_no_tick_twice() -> None:
    replica = Harness(Cron)
    assert declare(replica).version == 1
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run()
    changed = declare(replica, "@every 5s")
    assert (changed.version, changed.next_at) == (2, START + timedelta(seconds=15))
    assert declare(replica, "@every 5s").version == 2
    replica.advance(5)
    runner.run()
    assert declare(replica, "@every 10s").version == 3
    replica.advance(5)
    runner.run()
    assert offsets(replica) == [10, 15, 20]
    assert states(replica) == ["OK"] * 3


def test_a_tick_due_in_the_entry_that_changes_the_schedule_is_fired_once() -> None:
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    session = replica.open()
    replica.now_ns += 10 * SECOND_NS
    replica.wall_ns += 10 * SECOND_NS
    done(session.run(Declare("job", read_spec("@every 2s"), Policy(run_on="any"))))
    runner.run()
    replica.advance(0)
    assert not runner.has_one
    assert offsets(replica) == [10]


def test_a_changed_policy_keeps_a_tick_that_jitter_holds_back() -> None:
    replica = Harness(Cron)
    declare(replica, "@every 1h", jitter=3_000)
    runner = Runner(replica, "job")
    replica.advance(3_600 - START.timestamp() % 3_600)
    assert not runner.has_one
    declare(replica, "@every 1h")
    replica.advance(0)
    assert runner.has_one


def test_newer_time_zone_rules_replace_older_ones_but_not_the_reverse() -> None:
    replica = Harness(Cron)
    session = replica.open()
    berlin = read_spec("0 12 * * *", "Europe/Berlin")
    lisbon = read_spec("0 12 * * *", "Europe/Lisbon")
    policy = Policy()

    def with_rules(zone: bytes, release: str) -> JobInfo:
        from dataclasses import replace

        return session.run(Declare("job", replace(berlin, zone=zone, zone_version=release), policy)).value

    first = with_rules(berlin.zone, "2026a")
    later = with_rules(lisbon.zone, "2026b")
    assert first.next_at is not None
    assert later.next_at == first.next_at + timedelta(hours=1)
    assert (first.version, later.version) == (1, 1)
    assert with_rules(berlin.zone, "2026a") == later


# ---- the wall clock ----

YEARS = 10 * 365 * 86_400.0


def jump_wall(replica: Harness, seconds: float) -> None:
    """Move only the wall clock forward, as if the hosts' clocks had been set ahead."""
    replica.wall_ns += int(seconds * SECOND_NS)
    replica.advance(0)


@pytest.mark.slow
@pytest.mark.parametrize("misfire", ["latest", "earliest", "skip", "all"])
def test_a_clock_jump_of_ten_years_and_back_neither_floods_nor_stalls_the_schedule(misfire: str) -> None:
    replica = Harness(Cron)
    declare(replica, "@every 1d", misfire=misfire)
    jump(replica, 86_400 - START.timestamp() % 86_400)
    runner = Runner(replica, "job")
    runner.run()
    jump_wall(replica, YEARS)
    ran = []
    while runner.has_one:
        ran.append(runner.run().scheduled_at)
    assert len(ran) == (1_000 if misfire == "all" else 1)
    replica.set_wall_back(YEARS)
    assert not runner.has_one
    today = START + timedelta(seconds=86_400 - START.timestamp() % 86_400)
    for days in range(1, 11):
        replica.advance(86_400)
        at = today + timedelta(days=days)
        if at in ran:
            assert not runner.has_one, "it ran already"
        else:
            assert runner.run().scheduled_at == at
    assert len(replica.fsm(Cron).ticks) < 2_000


@pytest.mark.slow
@pytest.mark.parametrize("misfire", ["latest", "earliest", "skip", "all"])
def test_ticks_run_while_the_clock_was_ahead_are_not_run_again(misfire: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cron_outcomes, "MAX_JOB_LEDGER", 3)  # the history is then too short to reveal duplicates
    for module in (cron_due, cron_firing):
        monkeypatch.setattr(module, "MAX_CAUGHT_UP", 30)
    replica = Harness(Cron)
    declare(replica, misfire=misfire)
    runner = Runner(replica, "job")
    replica.advance(10)
    ran = [runner.run().scheduled_at]

    def pass_by(ticks: int) -> None:
        for _ in range(ticks):
            replica.advance(10)
            while runner.has_one:
                ran.append(runner.run().scheduled_at)

    jump_wall(replica, 1_000)  # far enough that a single row summarizes most of the missed ticks
    while runner.has_one:
        ran.append(runner.run().scheduled_at)
    pass_by(5)
    replica.set_wall_back(1_000)
    pass_by(130)
    assert len(ran) == len(set(ran))
    assert set(ran) >= {START + timedelta(seconds=10 * place) for place in range(7, 130)}


def test_a_clock_set_back_a_little_fires_nothing_twice() -> None:
    replica = Harness(Cron)
    declare(replica)
    runner = Runner(replica, "job")
    for _ in range(6):
        replica.advance(10)
        runner.run()
    replica.set_wall_back(35)
    for _ in range(10):
        replica.advance(10)
        if runner.has_one:
            runner.run()
    assert offsets(replica) == [10.0 * place for place in range(1, 13)]


def test_resume_and_reschedule_use_the_corrected_clock_after_a_jump() -> None:
    replica = Harness(Cron)
    declare(replica, job="paused")
    declare(replica, job="changed")
    operator = replica.open()
    jump_wall(replica, YEARS)
    done(operator.run(Pause("paused", True)))
    replica.set_wall_back(YEARS)
    done(operator.run(Pause("paused", False)))
    declare(replica, "@every 20s", job="changed")
    for name in ("paused", "changed"):
        info = replica.query(GetJob(name))
        assert info is not None and info.next_at is not None
        assert info.next_at < START + timedelta(days=1)


def test_repeated_clock_jumps_keep_a_bounded_number_of_decided_ranges() -> None:
    replica = Harness(Cron)
    declare(replica, "@every 1h")
    for years in range(1, 14):
        jump_wall(replica, years * YEARS / 10)
        replica.set_wall_back(years * YEARS / 10)
    assert len(replica.fsm(Cron).stands["job"].islands) <= cron_due.MAX_ISLANDS


def test_the_ledger_is_bounded_per_job_and_in_total(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cron_outcomes, "MAX_JOB_LEDGER", 3)
    monkeypatch.setattr(cron_outcomes, "MAX_LEDGER", 4)
    replica = Harness(Cron)
    declare(replica, job="a", overlap="allow")
    declare(replica, "@every 20s", job="b")
    runner = Runner(replica, "a", "b")
    for _ in range(8):
        replica.advance(10)
        while runner.has_one:
            runner.run()
    fsm = replica.fsm(Cron)
    assert len(fsm.ticks) == len(fsm.ledger) == len(fsm.ended) == 4
    assert len(rows(replica, "a")) <= 3
    assert offsets(replica, "a")[-1] == 80


def test_metrics_report_the_last_success_and_the_failures_since() -> None:
    replica = Harness(Cron)
    declare(replica, retries=0)
    runner = Runner(replica, "job")
    job = (("cron", "job"),)
    assert replica.measured("tauraft_cron_last_success_timestamp_seconds") == {job: 0.0}
    for error in (None, "the disk", "the disk"):
        replica.advance(10)
        runner.run(error)
    succeeded = (START + timedelta(seconds=10)).timestamp()
    assert replica.measured("tauraft_cron_last_success_timestamp_seconds") == {job: succeeded}
    assert replica.measured("tauraft_cron_failures_since_success") == {job: 2.0}
