"""Crosses edits of a plugin with the ways in which members stop, and with the number of edited members (SAFETY 99)."""

from itertools import product

import pytest
import trio

from tauraft.node.edited_code.replay_check import SAVE_EVERY_S
from tauraft.simulator.world import run_world
from tauraft_primitives.counters.messages import Add, Count
from tests.simulator.chaos.batches import quickly
from tests.simulator.edits.bookings import ALL_EDITS, EDITS
from tests.simulator.edits.cases import ENDINGS, SCOPES, play, start_members
from tests.simulator.edits.customers import Customers
from tests.simulator.edits.members import assembling_members

pytestmark = pytest.mark.untimed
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
@pytest.mark.usefixtures("before_effects")
def test_other_data_is_intact_or_not_served(edit, ending, scope, seed):
    with quickly():
        play(edit, ending, scope, seed)


WITH_EFFECTS_IN_CI = {
    ("random_puts", "kill", "sole"),
    ("new_table", "power_cut", "sole"),
    ("earlier_put_by_timer", "kill", "all_three"),
    ("transaction_fails", "close", "one_of_three"),
}


@pytest.mark.parametrize(
    ("edit", "ending", "scope"),
    [
        pytest.param(*case, marks=pytest.mark.slow if case in WITH_EFFECTS_IN_CI else pytest.mark.soak)
        for case in product(ALL_EDITS, ENDINGS, SCOPES)
    ],
)
def test_any_edit_is_served_if_the_log_has_effects(edit, ending, scope):
    with quickly():
        assert play(edit, ending, scope, 0)


@pytest.mark.soak
@pytest.mark.parametrize("scope", ["sole", "all_three"])
@pytest.mark.usefixtures("before_effects")
def test_timers_that_would_write_other_data_early_are_not_served(scope):
    with quickly():
        assert not play("earlier_put_by_timer", "kill", scope, 0)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.usefixtures("before_effects")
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

    with quickly(), assembling_members():
        run_world(0, story, replicas=0)
