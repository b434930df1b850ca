"""Tests which trials of an upgrade run, and which versions they let a plugin skip (SAFETY 66)."""

import pytest
import trio
import trio.testing

from tauraft.core import Member
from tauraft.fsm import FSM, Table, Ticket
from tauraft.protocol.system import AbandonUpgrade, TryVersion
from tauraft.server.state_machine import ABANDONED, Trials
from tauraft.server.state_machine.upgrades.pending_work import lacking_handlers
from tauraft.server.state_machine.upgrades.rows import UpgradeWork
from tauraft.server.state_machine.upgrades.trials import Skipped, why_not_skip
from tests.server.state_machine.upgrades.desks import NAME, First, Forget, Second, started, trial_error


class WithoutCommands(FSM, name=NAME, version=2):
    notes: Table[int, str]
    line: Table[int, Ticket[int]]


class Third(First, version=3):
    pass


def begin_trial(replica):
    replica.system(TryVersion(NAME, 2, replica.registry.digest_of(NAME, 2)))
    return replica.machine.system.trials[NAME].number


async def run_nothing(work):
    raise AssertionError("this trial must not run")


def test_a_new_trial_replaces_the_earlier_one():
    replica = started(Second, rows=1)
    trials = Trials(replica.machine, Member("peer", b""), run_nothing)
    numbers = begin_trial(replica), begin_trial(replica)
    assert [trials.is_under_way(NAME, number) for number in numbers] == [False, True]


def test_a_replay_does_not_run_a_trial_that_was_abandoned():
    replica = started(Second, rows=1)
    trials = Trials(replica.machine, Member("peer", b""), run_nothing)
    number = begin_trial(replica)
    replica.system(AbandonUpgrade(NAME, number, 2, b"", ABANDONED))

    async def run():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trials.run)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(run)
    assert not trials.is_under_way(NAME, number)


def test_a_version_with_the_same_commands_lacks_no_handler():
    assert lacking_handlers(Second, First) == set()


def test_a_version_that_would_lose_a_timer_can_be_skipped():
    replica = started(WithoutCommands, Third, rows=1)
    replica.open().run(Forget(0, after_s=60))
    assert "Forget" in trial_error(replica, WithoutCommands)
    assert trial_error(replica, Third) == ""


@pytest.mark.parametrize(
    ("skipped", "done", "may_skip"),
    [
        (UpgradeWork(written={"line"}), UpgradeWork(), False),
        (UpgradeWork(has_set_timers=True), UpgradeWork(), False),
        (UpgradeWork({"notes": 1}, {"line"}), UpgradeWork(written={"line"}), False),
        (UpgradeWork({"notes": 1}, {"line"}), UpgradeWork({"notes": 1}, {"line"}), True),
        (UpgradeWork({"notes": 1}), UpgradeWork(), True),
    ],
    ids=["missing write", "missing timer", "missing source", "same work", "only read"],
)
def test_a_version_is_skipped_only_if_the_next_one_does_its_work(skipped, done, may_skip):
    why_not = why_not_skip(Third, First, {"notes"}, done, [Skipped(WithoutCommands, skipped)])
    assert (not why_not) == may_skip, why_not
