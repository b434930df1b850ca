"""Tests the cluster clock, from which a leader timestamps its entries. Covers: SAFETY 15, SAFETY 18, SAFETY 20."""

from __future__ import annotations

import pytest

from tauraft.core.messages import Member
from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import SET_BACK_NS, WALL_BOUND_NS, ClusterClock, LogEnd, median
from tauraft.server.replica.heartbeats import CLOCK_ROUNDS, MemberSays, Rounds

ELECTION_NS = SECOND_NS


class HandClock:
    """A clock that moves only when the test advances it."""

    def __init__(self) -> None:
        self.monotonic = 1_000 * SECOND_NS
        self.wall = 1_700_000_000 * SECOND_NS

    def monotonic_ns(self) -> int:
        return self.monotonic

    def boottime_ns(self) -> int:
        return self.monotonic

    def wall_ns(self) -> int:
        return self.wall

    def advance(self, seconds: float) -> None:
        self.monotonic += int(seconds * SECOND_NS)
        self.wall += int(seconds * SECOND_NS)


def leading(clock: HandClock) -> ClusterClock:
    cluster_clock = ClusterClock(clock, ELECTION_NS)
    cluster_clock.start_leading(1, LogEnd({0}, 0, 0))
    return cluster_clock


def test_a_new_leader_continues_from_the_last_heartbeat_of_its_last_entrys_term() -> None:
    clock = HandClock()
    cluster_clock = ClusterClock(clock, ELECTION_NS)
    cluster_clock.saw(2, 90 * SECOND_NS)
    cluster_clock.saw(3, 50 * SECOND_NS)
    cluster_clock.saw(3, 49 * SECOND_NS)  # a delayed heartbeat
    cluster_clock.start_leading(5, LogEnd({3}, 40 * SECOND_NS, 0))
    assert cluster_clock.stamp()[0] == 50 * SECOND_NS
    clock.advance(0.3)
    assert cluster_clock.stamp()[0] == int(50.3 * SECOND_NS)


@pytest.mark.parametrize("heard_term", [2, 4])
def test_a_new_leader_ignores_a_time_from_a_term_that_did_not_write_the_end_of_its_log(heard_term: int) -> None:
    cluster_clock = ClusterClock(HandClock(), ELECTION_NS)
    cluster_clock.saw(heard_term, 50 * SECOND_NS)
    cluster_clock.start_leading(5, LogEnd({3}, 40 * SECOND_NS, 0))
    assert cluster_clock.stamp()[0] == 40 * SECOND_NS


@pytest.mark.parametrize(("last_term", "expected_ns"), [(1, ELECTION_NS), (2, 7)])
def test_a_former_leader_keeps_its_own_time_only_if_no_other_leader_has_written(
    last_term: int, expected_ns: int
) -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(5)
    cluster_clock.stamp()
    cluster_clock.start_leading(3, LogEnd({last_term}, 7, 0))
    assert cluster_clock.stamp()[0] == expected_ns


def test_a_time_from_a_later_term_does_not_move_the_clock_of_a_leader() -> None:
    cluster_clock = leading(HandClock())
    cluster_clock.saw(2, 50 * SECOND_NS)
    assert cluster_clock.stamp()[0] == 0


def test_a_leader_clock_that_becomes_fast_after_an_hour_gains_two_election_timeouts_at_most() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    for _ in range(7_200):
        clock.advance(0.5)
        cluster_clock.confirmed([0, 0], [clock.wall] * 2)
    before_ns = cluster_clock.stamp()[0]
    for round_number in range(1, 41):  # while 20 s pass on the leader's clock, the others count 2 s
        clock.advance(0.5)
        cluster_clock.confirmed([-round_number * SECOND_NS * 45 // 100] * 2, [clock.wall] * 2)
    clock.advance(5)
    assert cluster_clock.stamp()[0] - before_ns <= 2 * SECOND_NS * 101 // 100 + 2 * ELECTION_NS + 100


def test_without_a_confirmed_round_now_advances_one_election_timeout_at_most() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(3_600)
    assert cluster_clock.stamp()[0] == ELECTION_NS


def test_now_advances_only_one_election_timeout_after_a_process_pause() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(3_600)
    cluster_clock.confirmed([0, 0], [clock.wall] * 2)
    assert cluster_clock.stamp()[0] == ELECTION_NS
    clock.advance(0.1)
    cluster_clock.confirmed([0, 0], [clock.wall] * 2)
    assert cluster_clock.stamp()[0] == ELECTION_NS + SECOND_NS // 10


def test_a_fast_leader_clock_is_limited_to_the_median_of_the_voters() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    for round_number in range(1, 101):
        clock.advance(0.2)  # twice as fast as the others
        cluster_clock.confirmed([-round_number * SECOND_NS // 10] * 2, [clock.wall] * 2)
    assert cluster_clock.stamp()[0] <= 10 * SECOND_NS * 101 // 100 + ELECTION_NS


def test_heartbeat_reply_delays_do_not_accumulate_in_the_clock() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    late_ns = SECOND_NS // 50
    for round_number in range(1, 51):
        clock.advance(0.1)
        cluster_clock.confirmed([-late_ns if round_number % 2 else 0] * 2, [clock.wall] * 2)
    assert 5 * SECOND_NS - late_ns <= cluster_clock.stamp()[0] < 5 * SECOND_NS


def test_now_does_not_jump_forward_after_falling_behind() -> None:
    """If `now` jumped forward to catch up, a lock granted while `now` was behind would expire too early."""
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(0.5)
    cluster_clock.confirmed([-SECOND_NS // 2] * 2, [clock.wall] * 2)
    granted = cluster_clock.stamp()[0]
    clock.advance(0.1)
    cluster_clock.confirmed([0, 0], [clock.wall] * 2)
    assert cluster_clock.stamp()[0] == granted + SECOND_NS // 10


def test_now_and_wall_never_go_back() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(0.5)
    before = cluster_clock.stamp()
    clock.wall -= 3_600 * SECOND_NS
    cluster_clock.confirmed([0, 0], [clock.wall, clock.wall])
    after = cluster_clock.stamp()
    assert after[0] >= before[0]
    assert after[1] >= before[1]


def test_wall_is_clamped_to_the_voters_median() -> None:
    clock = HandClock()
    honest = clock.wall
    cluster_clock = leading(clock)
    clock.wall += 10 * 365 * 24 * 3_600 * SECOND_NS
    cluster_clock.confirmed([0, 0], [honest, honest])
    assert cluster_clock.stamp()[1] == honest + WALL_BOUND_NS


def test_median_of_an_even_count_is_the_lower_middle_value() -> None:
    assert median([4, 1, 3, 2]) == 2


def test_until_now_ns_returns_the_time_left_to_a_deadline() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(0.25)
    assert cluster_clock.until_now_ns(SECOND_NS // 2) == SECOND_NS // 4
    cluster_clock.stamp()
    assert cluster_clock.until_now_ns(SECOND_NS // 4) == 0


def test_until_now_ns_is_none_if_the_deadline_needs_a_quorum_round() -> None:
    """The clock has stopped just before the deadline, so a leader that waited for it would wake up continuously."""
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(3_600)
    deadline = cluster_clock.stamp()[0] + 1
    assert cluster_clock.until_now_ns(deadline) is None
    cluster_clock.confirmed([0, 0], [clock.wall] * 2)
    assert cluster_clock.until_now_ns(deadline) == 1


def test_until_now_ns_includes_the_time_for_lagging_voters_to_catch_up() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(0.5)
    ahead, _ = cluster_clock.stamp()
    cluster_clock.confirmed([-SECOND_NS // 4] * 2, [clock.wall] * 2)
    allowed = SECOND_NS // 4 * 101 // 100
    assert cluster_clock.until_now_ns(ahead + 1) == ahead + 1 - allowed
    clock.monotonic += ahead + 1 - allowed
    assert cluster_clock.stamp()[0] == ahead + 1


def test_until_wall_ns_is_none_beyond_the_voters_wall_clock_bound() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    start = clock.wall
    cluster_clock.confirmed([0, 0], [start] * 2)
    assert cluster_clock.until_wall_ns(start + SECOND_NS) == SECOND_NS
    clock.wall += 3_600 * SECOND_NS
    assert cluster_clock.until_wall_ns(start + WALL_BOUND_NS + 1) is None
    assert cluster_clock.until_wall_ns(start + WALL_BOUND_NS) == 0


def test_wall_time_is_frozen_until_a_quorum_answers_the_new_leader() -> None:
    clock = HandClock()
    honest = clock.wall
    cluster_clock = ClusterClock(clock, ELECTION_NS)
    clock.wall += 10 * 365 * 24 * 3_600 * SECOND_NS
    cluster_clock.start_leading(2, LogEnd({1}, 0, honest))
    assert cluster_clock.stamp()[1] == honest
    assert cluster_clock.until_wall_ns(honest + SECOND_NS) is None
    cluster_clock.confirmed([0, 0], [honest + SECOND_NS] * 2)
    assert cluster_clock.stamp()[1] == honest + SECOND_NS + WALL_BOUND_NS


def test_wall_time_is_set_back_only_if_far_ahead_of_the_voters_clocks() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    ahead = clock.wall + SET_BACK_NS
    assert cluster_clock.set_wall_back(ahead + 1) is None, "no quorum has answered yet"
    cluster_clock.start_leading(2, LogEnd({1}, 0, ahead + 1))
    cluster_clock.confirmed([0, 0], [clock.wall] * 2)
    assert cluster_clock.set_wall_back(ahead) is None, "so little is waited out"
    assert cluster_clock.stamp()[1] == ahead + 1
    assert cluster_clock.set_wall_back(ahead + 1) == clock.wall
    assert cluster_clock.stamp()[1] == clock.wall


def test_a_new_leader_takes_wall_time_from_its_log_even_if_it_was_set_back() -> None:
    clock = HandClock()
    cluster_clock = ClusterClock(clock, ELECTION_NS)
    cluster_clock.start_leading(2, LogEnd({1}, 5, clock.wall + 3_600 * SECOND_NS))
    cluster_clock.start_leading(4, LogEnd({3}, 6, clock.wall))
    assert cluster_clock.stamp()[1] == clock.wall


def test_one_skewed_and_one_silent_voter_do_not_set_wall_time_back() -> None:
    clock = HandClock()
    cluster_clock = leading(clock)
    wall = cluster_clock.stamp()[1]
    off = clock.wall - 7_200 * SECOND_NS
    cluster_clock.confirmed([0], [off], 3)
    assert cluster_clock.set_wall_back(wall) is None
    assert cluster_clock.stamp()[1] == wall
    cluster_clock.confirmed([0, 0], [off, clock.wall], 3)
    assert cluster_clock.set_wall_back(wall) is None
    cluster_clock.confirmed([0], [off, off], 3)
    assert cluster_clock.set_wall_back(wall) == off + WALL_BOUND_NS


@pytest.mark.parametrize("voters", [2, 3])
@pytest.mark.parametrize("error_s", [-7_200, 7_200])
@pytest.mark.parametrize("is_leader_wrong", [False, True])
def test_wall_time_runs_on_if_one_of_two_clocks_is_wrong(voters: int, error_s: int, is_leader_wrong: bool) -> None:
    clock, error_ns = HandClock(), error_s * SECOND_NS
    cluster_clock, began_ns = ClusterClock(clock, ELECTION_NS), clock.wall
    cluster_clock.start_leading(2, LogEnd({1}, 50 * SECOND_NS, began_ns))
    clock.wall += error_ns * is_leader_wrong
    for second in range(1, 61):
        clock.advance(1)
        cluster_clock.confirmed([0], [began_ns + second * SECOND_NS + error_ns * (not is_leader_wrong)], voters)
        assert abs(cluster_clock.stamp()[1] - began_ns - second * SECOND_NS) <= WALL_BOUND_NS


@pytest.mark.parametrize("error_s", [-7_200, 7_200])
def test_the_error_of_a_leader_with_a_wrong_clock_does_not_add_up_over_its_terms(error_s: int) -> None:
    clock = HandClock()
    cluster_clock, times_ns = ClusterClock(clock, ELECTION_NS), (0, clock.wall)
    clock.wall += error_s * SECOND_NS
    for term in range(2, 22):
        cluster_clock.start_leading(term, LogEnd({term - 1}, *times_ns))
        for _ in range(5):
            clock.advance(1)
            cluster_clock.confirmed([0], [right_ns := clock.wall - error_s * SECOND_NS])
            times_ns = cluster_clock.stamp()
            assert abs(times_ns[1] - right_ns) <= WALL_BOUND_NS


@pytest.mark.parametrize("silent_voters", [0, 1])
def test_a_leader_whose_clock_is_ahead_and_fast_brings_no_date_early(silent_voters: int) -> None:
    clock = HandClock()
    cluster_clock, began_ns = ClusterClock(clock, ELECTION_NS), clock.wall
    clock.wall += 7_200 * SECOND_NS
    cluster_clock.start_leading(2, LogEnd({1}, 0, began_ns))
    for second in range(1, 1_000):
        clock.advance(1.005)
        leads_ns, right_ns = [-second * 5_000_000, *[0] * silent_voters], began_ns + second * SECOND_NS
        cluster_clock.confirmed(leads_ns, [right_ns], 2 + silent_voters)
        assert abs(cluster_clock.stamp()[1] - right_ns) <= WALL_BOUND_NS


def test_no_date_comes_early_when_a_voter_that_has_lost_time_stops_answering() -> None:
    clock = HandClock()
    cluster_clock, began_ns = ClusterClock(clock, ELECTION_NS), clock.wall
    cluster_clock.start_leading(2, LogEnd({1}, 0, began_ns))
    for second in range(1, 700):
        clock.advance(1)
        voters = 2 if second < 690 else 1
        leads_ns, walls_ns = [0, -min(second, 600) * SECOND_NS], [clock.wall + 3_600 * SECOND_NS, clock.wall]
        cluster_clock.confirmed(leads_ns[:voters], walls_ns[:voters], 3)
        assert cluster_clock.stamp()[1] - clock.wall <= WALL_BOUND_NS


def test_wall_time_follows_two_voters_that_agree() -> None:
    clock = HandClock()
    cluster_clock = ClusterClock(clock, ELECTION_NS)
    cluster_clock.start_leading(2, LogEnd({1}, 0, clock.wall - 7_200 * SECOND_NS))
    cluster_clock.confirmed([0], [clock.wall])
    assert cluster_clock.stamp()[1] == clock.wall


LEADER, ONE, OTHER = (Member(name, 1) for name in ("leader", "one", "other"))
VOTERS = (LEADER, ONE, OTHER)


def answer(rounds: Rounds, member: Member, clock_ns: int, *, to: int | None = None, boot: int = 1) -> bool:
    return rounds.answered(
        member, MemberSays(rounds.number if to is None else to, clock_ns, clock_ns, boot, 0, False), VOTERS
    )


def test_rounds_report_only_the_wall_clocks_of_voters_that_replied_recently() -> None:
    rounds = Rounds()
    rounds.start(100)
    assert answer(rounds, ONE, 1_100), "it makes the quorum"
    assert not answer(rounds, OTHER, 9_100)
    answer(rounds, Member("removed", 1), 7_100)
    rounds.start(200)
    answer(rounds, ONE, 1_200)
    assert rounds.walls(VOTERS) == [1_200, 9_200]
    for number in range(CLOCK_ROUNDS):
        rounds.start(300 + number)
        answer(rounds, ONE, 1_300 + number)
    assert rounds.walls(VOTERS) == [1_300 + CLOCK_ROUNDS - 1]


def test_a_late_heartbeat_reply_confirms_its_own_round() -> None:
    rounds = Rounds()
    for sent_ns in range(100, 600, 100):
        rounds.start(sent_ns)
    assert answer(rounds, ONE, 1_100, to=1)
    assert answer(rounds, ONE, 1_300, to=3)
    assert not answer(rounds, ONE, 1_200, to=2), "the answers have overtaken one another"
    assert not answer(rounds, OTHER, 1_300, to=3)
    assert rounds.leads(VOTERS) == [0, 0]


def test_a_voters_clock_offset_is_preserved_across_its_reboot() -> None:
    """A reboot resets the voter's monotonic clock.

    Cluster time must not stop until that clock regains its old value.
    """
    rounds = Rounds()
    rounds.start(1_000)
    answer(rounds, ONE, 5_000_000)
    rounds.start(2_000)
    answer(rounds, ONE, 5_000_990)
    assert rounds.leads(VOTERS) == [-10]
    rounds.start(3_000)
    assert answer(rounds, ONE, 7, boot=2)
    assert rounds.leads(VOTERS) == [-10]
    rounds.start(4_000)
    answer(rounds, ONE, 1_007, boot=2)
    assert rounds.leads(VOTERS) == [-10]


def test_a_voter_that_first_replies_late_inherits_the_known_clock_offset() -> None:
    rounds = Rounds()
    rounds.start(1_000)
    answer(rounds, ONE, 0)
    rounds.start(2_000)
    answer(rounds, ONE, 500)
    answer(rounds, OTHER, 70_000)
    assert rounds.leads(VOTERS) == [-500, -500]


def test_now_does_not_catch_up_after_a_timer_backlog_held_it_back() -> None:
    """Otherwise a lease that was renewed while the clock was held back would expire too early."""
    clock = HandClock()
    cluster_clock = leading(clock)
    clock.advance(0.1)
    began_ns, _ = cluster_clock.stamp()
    cluster_clock.next_deadline_ns = lambda: began_ns + 7
    for _ in range(20):
        clock.advance(0.1)
        cluster_clock.confirmed([0, 0], [clock.wall] * 2)
        assert cluster_clock.tell() == began_ns + 7
        assert cluster_clock.stamp(lambda now_ns, wall_ns: (began_ns + 7, wall_ns))[0] == began_ns + 7
    assert cluster_clock.stamp()[0] == began_ns + 7
    for _ in range(10):
        clock.advance(0.1)
        cluster_clock.confirmed([0, 0], [clock.wall] * 2)
    assert cluster_clock.stamp()[0] == began_ns + 7 + SECOND_NS


def test_a_new_leader_waits_for_a_third_wall_clock_if_the_first_two_disagree() -> None:
    clock = HandClock()
    cluster_clock, behind_ns = leading(clock), clock.wall - 3_600 * SECOND_NS
    cluster_clock.confirmed([0], [behind_ns], 3)
    assert not cluster_clock.knows_wall_at(clock.monotonic)
    cluster_clock.confirmed([0, 0], [behind_ns, clock.wall], 3)
    assert cluster_clock.knows_wall_at(clock.monotonic)


def test_wall_clocks_that_keep_disagreeing_delay_a_leader_only_once() -> None:
    clock = HandClock()
    cluster_clock, known = leading(clock), []
    for _ in range(20):
        cluster_clock.confirmed([0], [clock.wall - 3_600 * SECOND_NS], 3)
        clock.advance(0.25)
        known.append(cluster_clock.knows_wall_at(clock.monotonic))
    assert known == [False] * 2 + [True] * 18
