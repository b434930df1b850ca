"""Tests members at level 7 that run a plugin whose timers were edited: locks stay exclusive (SAFETY 99)."""

from datetime import timedelta

import pytest

from tauraft.fsm import FSM, Context, Table, applies
from tauraft.testing import SimulatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.untimed, pytest.mark.usefixtures("before_effects")]


def seats_held_for(seconds):
    class Seats(FSM, name="acme.seats"):
        held: Table[str, bool]

        @applies
        def hold(self, context: Context, name: str) -> None:
            self.held[name] = True
            context.schedule(name, timedelta(seconds=seconds), Seats.expire(name))

        @applies
        def expire(self, context: Context, name: str) -> None:
            del self.held[name]

    return Seats


def roles_in(cluster):
    """Return the numbers of the leader and of its followers."""
    cluster.client().kv.put("ready", b"")
    return cluster.leader, [number for number in range(3) if number != cluster.leader]


def test_followers_with_a_wrong_state_wait_for_the_lost_leader_and_keep_its_lock():
    seats = seats_held_for(0.2)
    with SimulatedCluster(plugins=[seats]) as cluster:
        leader, followers = roles_in(cluster)
        cluster.upgrade([seats_held_for(900)], replicas=followers)
        cluster.client(leader).submit(seats.hold("a"))
        cluster.advance(0.21)
        holder = cluster.client(leader)  # the followers give this session another id
        holder.kv.put("invoice", b"paid")
        holder.lock("books").acquire()
        assert all(cluster.world.nodes[number].replica.applying.is_resyncing for number in followers)
        cluster.kill(leader)
        cluster.advance(15)
        assert cluster.leader is None
        cluster.restart(leader)
        rival = cluster.client(followers[0])
        assert rival.lock("books").try_acquire() is None
        assert rival.kv.get("invoice").value == b"paid"


def test_a_timer_that_is_due_only_on_a_follower_does_not_shift_its_tokens():
    seats = seats_held_for(900)
    with SimulatedCluster(plugins=[seats]) as cluster:
        leader, (follower, _) = roles_in(cluster)
        cluster.upgrade([seats_held_for(1)], replicas=[follower])
        at_leader, at_follower = cluster.client(leader), cluster.client(follower)
        at_follower.kv.put("session", b"open")
        at_leader.submit(seats.hold("a"))
        cluster.advance(1.1)
        hold = at_follower.lock("books").acquire()
        assert hold.token == at_leader.lock("books").info().token


def hold_seats(cluster, seats, seconds):
    client = cluster.client(cluster.leader)
    for number in range(2 * seconds):
        client.submit(seats.hold(str(number)))
        cluster.advance(0.5)


def test_a_member_whose_timers_differ_fetches_the_state_and_keeps_its_locks():
    seats = seats_held_for(5)
    with SimulatedCluster(plugins=[seats], seed=1) as cluster:
        _, (follower, _) = roles_in(cluster)
        cluster.upgrade([seats_held_for(7_200)], replicas=[follower])
        hold = cluster.client(follower).lock("books").acquire()
        machine = cluster.world.nodes[follower].replica.machine
        before = machine.generation
        hold_seats(cluster, seats, 24)
        assert not hold.lost.is_set()
        assert machine.generation > before


@pytest.mark.soak
def test_a_rolling_edit_of_a_short_delay_does_not_suspend_the_plugin():
    seats = seats_held_for(5)
    with SimulatedCluster(plugins=[seats], seed=1) as cluster:
        leader, followers = roles_in(cluster)
        for number in (*followers, leader):
            cluster.upgrade([seats_held_for(10)], replicas=[number])
            hold_seats(cluster, seats, 12)
        assert not any(row.suspended for _, row in cluster.world.nodes[leader].replica.machine.system.manifest.items())
