"""Tests how the cluster's horizon follows from the members' reports (SAFETY 131)."""

from tauraft.server.sql.reach import Reach, awaited_copiers, horizon_of, joint_start


def member(*ranges, budget_bytes=1_000, **fields):
    return Reach(ranges, budget_bytes, has_files=True, **fields)


def test_members_together_cover_what_each_lacks():
    reaches = [member((60, 100), (0, 30)), member((70, 100), (20, 65))]
    assert joint_start(reaches, 100) == 0
    assert horizon_of(reaches[0], reaches[1:], are_all=True) == (0, True)


def test_a_gap_moves_the_horizon_only_when_every_member_has_reported():
    own, other = member((60, 100), (0, 30)), member((50, 100), (0, 40))
    assert horizon_of(own, [other], are_all=False)[0] == 0
    assert horizon_of(own, [other], are_all=True) == (50, True)


def test_a_member_that_may_yet_record_a_change_keeps_the_horizon_from_passing_it():
    own = member((60, 100), (0, 30))
    assert horizon_of(own, [member((0, 45))], are_all=True)[0] == 0
    assert horizon_of(own, [Reach([(90, 100)], has_failed=True)], are_all=True)[0] == 0


def test_a_small_budget_does_not_move_the_horizon():
    small = member((80, 100), budget_bytes=10, dropped=80)
    assert horizon_of(small, [member((0, 100))], are_all=True) == (0, True)


def test_a_history_in_memory_does_not_move_the_horizon_of_one_in_files():
    assert horizon_of(Reach([(80, 100)], 1_000, dropped=80), [member((0, 100))], are_all=True) == (0, True)


def test_members_with_equal_budgets_agree_on_the_latest_dropped_revision():
    one, other = member((30, 100), dropped=30), member((35, 100), dropped=35)
    assert horizon_of(one, [other], are_all=True) == horizon_of(other, [one], are_all=True) == (35, True)


def test_a_horizon_is_not_stored_while_a_member_with_a_larger_budget_may_be_silent():
    assert horizon_of(member((80, 100), dropped=80), [], are_all=False) == (80, False)


def test_a_larger_budget_counts_also_while_its_member_is_silent_or_cannot_write():
    small, large = member((80, 100), budget_bytes=10, dropped=80), member((0, 90))
    assert horizon_of(small, [], are_all=False, earlier=[large])[0] == 0
    assert horizon_of(small, [member((90, 100), has_failed=True)], are_all=True)[0] == 0


def test_a_member_asks_nobody_only_while_no_equal_member_can_have_dropped_anything():
    assert member((0, 100), size_bytes=100).certain_horizon == 0
    assert member((7, 100), horizon=7).certain_horizon == 7
    assert member((0, 100), size_bytes=600).certain_horizon is None
    assert member((7, 100)).certain_horizon is None
    assert member((100, 100), budget_bytes=0, horizon=100).certain_horizon is None


def test_a_leaving_member_waits_only_for_those_that_will_copy_what_it_alone_has():
    own, small = member((0, 100)), member((80, 100), budget_bytes=10, dropped=80)
    copying, awaiting_snapshot = member((90, 100)), member((0, 0))
    assert awaited_copiers(own, [small, copying], 0) == [copying]
    assert awaited_copiers(own, [small, awaiting_snapshot], 0) == [awaiting_snapshot]
    assert awaited_copiers(own, [awaiting_snapshot], 0) == [awaiting_snapshot]
    assert awaited_copiers(own, [own._replace(is_leaving=True), copying], 0) == [copying]
    assert not awaited_copiers(own, [small], 0)
    assert not awaited_copiers(own, [member((0, 95)), copying], 0)
