"""Crosses edits of a plugin with the ways in which members stop, and with the number of edited members (SAFETY 99)."""

from itertools import product

import pytest
import trio

from tauraft.node.replay.replay_check import SAVE_EVERY_S
from tauraft.simulator.world import run_world
from tauraft_primitives.counters.messages import Add, Count
from tests.node.crashes import without_quiet_snapshots
from tests.simulator.chaos.batches import quickly
from tests.simulator.edits.bookings import EDITS, SOLE_EDITS
from tests.simulator.edits.cases import ENDINGS, SCOPES, play, start_members
from tests.simulator.edits.customers import Customers
from tests.simulator.edits.members import assembling_members

pytestmark = pytest.mark.untimed
SNAPSHOT_STEPS = 36  # more than the number of times that an early snapshot changes the disk
IN_CI = {
    ("more_puts", "close", "sole", 0),
    ("fewer_timers", "kill", "sole", 0),
    ("random_timers", "kill", "sole", 0),
    ("reworded_and_consumed", "kill", "sole", 0),
    ("reworded_and_one_left", "kill", "sole", 0),
    ("now_succeeds", "power_cut", "sole", 0),
    ("transaction_fails", "power_cut", "sole", 0),
    ("later_timers", "close", "one_of_three", 0),
    ("earlier_timers", "kill", "one_of_three", 0),
    ("earlier_put_by_timer", "close", "one_of_three", 0),
    ("fewer_puts", "kill", "one_of_three", 0),
    ("other_amount", "power_cut", "one_of_three", 0),
    ("more_revisions", "close", "all_three", 0),
    ("transaction_succeeds", "kill", "all_three", 0),
    ("fewer_own_commands", "power_cut", "all_three", 0),
}
CASES = [
    pytest.param(*case, marks=pytest.mark.slow if case in IN_CI else pytest.mark.soak)
    for case in product(EDITS, ENDINGS, SCOPES, range(1))
]


@pytest.mark.parametrize(("edit", "ending", "scope", "seed"), CASES)
def test_other_data_is_intact_or_not_served(edit, ending, scope, seed):
    with quickly():
        play(edit, ending, scope, seed)


def tier(is_in_ci):
    return pytest.mark.slow if is_in_ci else pytest.mark.soak


@pytest.mark.parametrize("ending", ["kill", "power_cut"])
@pytest.mark.parametrize(
    "edit", [pytest.param(one, marks=tier(one in ("more_puts", "new_table"))) for one in SOLE_EDITS]
)
def test_a_sole_member_with_an_idle_plugin_serves_any_edit(edit, ending):
    with quickly():
        assert play(edit, ending, "sole", 0, when="idle")


@pytest.mark.parametrize("ending", ["kill", "power_cut"])
@pytest.mark.parametrize("step", [pytest.param(one, marks=tier(one % 12 == 11)) for one in range(SNAPSHOT_STEPS)])
def test_a_stop_during_the_early_snapshot_loses_nothing(step, ending):
    with quickly():
        has_served = play("more_puts", ending, "sole", step, when=step)
    assert has_served or step < SNAPSHOT_STEPS - 1
    assert not has_served or step > 0


@pytest.mark.soak
@pytest.mark.parametrize("scope", ["sole", "all_three"])
def test_timers_that_would_write_other_data_early_are_not_served(scope):
    with quickly():
        assert not play("earlier_put_by_timer", "kill", scope, 0)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_a_majority_skips_a_passed_difference_while_calls_wait(count):
    edit = EDITS["reworded_and_consumed"]

    async def story(world):
        world.snapshot_commands = 100_000
        members, customers = await start_members(world, count, edit.before), Customers(world, in_transactions=False)
        client = await customers.connect(members[0])
        await customers.book(client, seats=2)
        await customers.consume(client, leave=0)
        await trio.sleep(2 * SAVE_EVERY_S)
        for member in members:
            await member.kill()
        for member in members[:2]:
            member.start_with(edit.after)
        with trio.fail_after(30):
            async with trio.open_nursery() as tasks:
                tasks.start_soon(client.query, Count("later"))
                tasks.start_soon(client.submit, Add("later"))
        assert await client.query(Count("later")) == 1
        assert await customers.check(members[0])

    with quickly(), assembling_members(), without_quiet_snapshots():
        run_world(0, story, replicas=0)
