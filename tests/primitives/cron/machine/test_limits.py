"""Tests the limits that processes declare for a function, and taking runs in batches."""

from __future__ import annotations

import pytest

from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron.messages import (
    Finish,
    Limits,
    Register,
    Take,
    Trigger,
)
from tests.primitives.cron.jobs import Runner, declare, done, rows, states
from tests.primitives.cron.stories import begin, put
from tests.primitives.harness import Harness


def due(count, **policy):
    replica = Harness(Cron)
    for number in range(count):
        put(replica, f"job/{number}", "@yearly", run_now=True, **policy)
    return replica


def register(session, concurrency=None, timeout=None):
    done(session.run(Register(("f",), limits=(Limits("f", concurrency, timeout),))))
    return session


def take(session, most=10):
    return [one.assigned for one in done(session.run(Take(most)))]


def test_the_limit_holds_across_processes_and_batches():
    """Covers: SAFETY 90."""
    replica = due(6)
    first, second = register(replica.open(), 3), register(replica.open(), 5)
    runs = take(first, 2) + take(second)
    assert [run.job for run in runs] == ["job/0", "job/1", "job/2"]
    unlimited = Runner(replica, "f")
    assert not unlimited.has_one
    done(first.run(Finish(runs[0].token)))
    assert begin(unlimited)[0].job == "job/3"


def test_runs_that_wait_under_the_limit_do_not_count_as_waiting_for_a_process():
    replica = due(3)
    declare(replica, job="f")
    put(replica, "labelled", "@yearly", run_now=True, run_on="gpu")
    session = register(replica.open(), 1)
    done(session.run(Trigger("f")))
    assert sum(replica.measured("tauraft_cron_waiting_jobs").values()) == 5
    take(session)
    assert sum(replica.measured("tauraft_cron_waiting_jobs").values()) == 1


def test_a_closing_process_takes_its_limit_along_but_its_runs_still_count():
    replica = due(6)
    old, new = register(replica.open(), 1), register(replica.open(), 3)
    assert len(take(old)) == 1
    done(old.run(Register(())))
    assert len(take(new)) == 2


def test_a_job_that_is_always_due_does_not_keep_its_place():
    replica = due(2, overlap="queue_one")
    session = register(replica.open(), 1)
    (run,) = take(session)
    done(session.run(Trigger(run.job)))
    idle = Runner(replica, "f")
    done(session.run(Finish(run.token)))
    assert begin(idle)[0].job == "job/1"


def test_a_tick_waits_for_its_turn_beyond_its_grace_while_it_has_a_process():
    replica = due(2, grace=5)
    session = register(replica.open(), 1)
    take(session)
    replica.advance(6)
    assert states(replica, "job/1") == ["FIRED triggered"]
    session.end()
    replica.advance(60)
    assert states(replica, "job/1") == ["SKIPPED misfire"]


@pytest.mark.parametrize(("own", "timeout"), [(None, 3), (7, 7)])
def test_the_timeout_of_a_function_is_the_default_of_its_schedules(own, timeout):
    replica = due(1, timeout=own)
    assert take(register(replica.open(), timeout=3))[0].timeout == timeout
    replica.advance(timeout)
    assert rows(replica, "job/0")[0].error == f"TimeoutError: it ran longer than {timeout} s"


def test_a_batch_leaves_the_runs_that_need_a_label():
    assert take(register(due(1, run_on="gpu").open())) == []


def test_a_withdrawn_batch_counts_as_no_attempt():
    session = register(due(2, delivery="at_most_once").open())
    session.withdraw(session.run(Take(2)))
    assert [run.attempt for run in take(session)] == [1, 1]


def test_an_unacknowledged_batch_of_a_lost_session_may_have_run():
    replica = due(1, delivery="at_most_once")
    session = register(replica.open())
    session.run(Take(1))
    session.end()
    assert states(replica, "job/0") == ["LOST the runner was lost"]
