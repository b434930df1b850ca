"""Tests how much of each outage the data clock counts, and that holds outlast it. Covers: SAFETY 123."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import patch

import pytest
import trio

import tauraft
from tauraft.fsm import FSM, Context, QueryContext, Table, answers, applies
from tauraft.limits import SECOND_NS
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.server.service import command_service, pending_commands
from tauraft.simulator.world import World, run_world
from tauraft.testing import MemoryCluster, SimulatedCluster
from tauraft_primitives.kv.messages import Count, Get, GetMany, Keys, Put
from tests.simulator.chaos.forced import gaps

pytestmark = pytest.mark.untimed
HOUR_S = 3_600
SLACK_S = 0.3  # a heartbeat's delay, and the time that a read may lag


class Seats(FSM, name="acme.seats"):
    taken: Table[str, None]

    @applies
    def reserve(self, context: Context, seat: str, seconds: int, is_hold: bool = False, count: int = 1) -> None:
        for name in (seat, *(f"{seat}/{number}" for number in range(1, count)))[::-1]:
            self.taken[name] = None
            context.schedule(name, timedelta(seconds=seconds), Seats.free(name), clock="cluster" if is_hold else None)

    @applies
    def free(self, context: Context, seat: str) -> None:
        del self.taken[seat]

    @applies
    def stamp(self, context: Context) -> tuple[int, int]:
        return context.data_ns, context.wall_ns

    @answers
    def seats(self) -> list[str]:
        return list(self.taken)

    @answers
    def time(self, context: QueryContext) -> int:
        return context.data_ns


async def suspend(world: World, length_s: float) -> None:
    for node in world.nodes:
        node.clock.suspend(length_s)


async def stop_and_lose_the_first_leader(world: World, length_s: float) -> None:
    with patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing()):
        await gaps.stop(world, length_s)
        leader = await world.wait_for_leader()
        await trio.sleep(3 * world.timing.election_s)  # the others keep hearing its time, which lacks the stop
        await leader.kill()


async def suspend_and_lose_the_leader(world: World, length_s: float) -> None:
    with patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing()):
        await suspend(world, length_s)
        await trio.sleep(1)
        leader = await world.wait_for_leader()
        await leader.kill()


def play(story, replicas):
    async def start(world):
        world.plugins = [Seats]
        world.start_all()
        await world.wait_for_leader()
        async with world.client(ttl_s=600, has_choice=True) as client:
            await story(world, client)

    run_world(1, start, replicas=replicas)


def real_s(world):
    return world.nodes[0].clock.wall_ns() / SECOND_NS


OUTAGES = [
    (gaps.stop, 1),
    (suspend, 1),
    (suspend, 3),
    *(
        pytest.param(outage, replicas, marks=pytest.mark.slow)
        for outage, replicas in [
            (gaps.stop, 3),
            (suspend, 5),
            (stop_and_lose_the_first_leader, 3),
            (suspend_and_lose_the_leader, 3),
        ]
    ),
]


@pytest.mark.parametrize(("outage", "replicas"), OUTAGES)
def test_a_stop_counts_for_data_and_not_for_holds(outage, replicas):
    async def story(world, client):
        await client.submit(Seats.reserve("over", HOUR_S, count=200))
        await client.submit(Seats.reserve("later", 3 * HOUR_S))
        await client.submit(Seats.reserve("held", 60, is_hold=True))
        (before_ns, _), began_s = await client.submit(Seats.stamp()), real_s(world)
        await outage(world, 2 * HOUR_S)
        assert await client.query(Seats.seats(), 30) == ["held", "later"]
        counted_s = (await client.query(Seats.time()) - before_ns) / SECOND_NS
        assert counted_s == pytest.approx(real_s(world) - began_s, abs=SLACK_S)

    play(story, replicas)


@pytest.mark.parametrize(("outage", "replicas"), OUTAGES)
def test_the_first_command_after_a_stop_sees_the_real_time(outage, replicas):
    async def story(world, client):
        (before_ns, _), began_s = await client.submit(Seats.stamp()), real_s(world)
        await outage(world, 2 * HOUR_S)
        data_ns, wall_ns = await client.submit(Seats.stamp(), 30)
        assert wall_ns / SECOND_NS == pytest.approx(real_s(world), abs=SLACK_S)
        assert (data_ns - before_ns) / SECOND_NS == pytest.approx(real_s(world) - began_s, abs=SLACK_S)

    play(story, replicas)


@pytest.mark.slow
def test_a_command_with_a_timeout_of_zero_waits_for_the_overdue_timers(monkeypatch):
    for module in (command_service, pending_commands):
        monkeypatch.setattr(module, "SWEEP_NS", 1_000_000)  # so that a short pass outlasts a sweep
    with SimulatedCluster(replicas=3, plugins=[Seats]) as cluster:
        client = cluster.client(cluster.leader)
        client.submit(Seats.reserve("over", 1, count=1_000))
        cluster.advance(1)
        assert cluster.world.nodes[cluster.leader].replica.machine.system.passes
        assert client.submit(Seats.stamp(), timeout=0)


@pytest.mark.parametrize(
    ("write", "read", "expected"),
    [
        (Seats.reserve("over", 1), Seats.seats(), []),
        (Put("over", b"", 1), Count(""), 0),
        (Put("over", b"", 1), Keys(""), ()),
        (Put("over", b"", 1), Get("over"), None),
        (Put("over", b"", 1), GetMany(("over",)), (None,)),
        (Put("over", b"", 0.08), GetMany(("over",)), (None,)),
    ],
    ids=["plugin", "count", "keys", "get", "get_many", "get_many within the read lag"],
)
def test_a_query_waits_for_a_late_entry_that_expires_its_data(write, read, expected):
    async def story(world, client):
        async def check():
            found = await client.query(read, 30)
            assert getattr(found, "items", found) == expected

        await client.submit(write)
        async with trio.open_nursery() as nursery:
            with patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing()):
                await trio.sleep(1.5)
                nursery.start_soon(check)
                await trio.sleep(0.2)

    play(story, 3)


def test_a_query_of_other_keys_does_not_wait_for_a_late_expiry():
    async def story(world, client):
        await client.submit(Put("over", b"", 1))
        await client.submit(Put("later", b"", 60))
        with patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing()):
            await trio.sleep(1.5)
            assert (await client.query(Keys("l"), 1)).items == ("later",)

    play(story, 3)


async def wait(world):
    await trio.sleep(1)


async def fail_over(world):
    await (await world.wait_for_leader()).kill()


async def wait_and_restart(world):
    await trio.sleep(1)
    await gaps.stop(world, 0)


@pytest.mark.parametrize("step_s", [1, 2 * HOUR_S, -10, -2 * HOUR_S])
@pytest.mark.parametrize("then", [wait, pytest.param(fail_over, marks=pytest.mark.slow)])
def test_a_step_of_the_wall_clock_expires_nothing(step_s, then):
    async def story(world, client):
        await trio.sleep(1)
        (before_ns, _), began_s = await client.submit(Seats.stamp()), trio.current_time()
        await gaps.step(world, step_s)
        await then(world)
        counted_s = ((await client.submit(Seats.stamp(), 30))[0] - before_ns) / SECOND_NS
        assert 0 <= counted_s <= trio.current_time() - began_s + 0.01

    play(story, 3)


def test_a_restart_does_not_count_an_earlier_step_of_the_wall_clock():
    async def story(world, client):
        await client.submit(Seats.reserve("kept", HOUR_S))
        await gaps.step(world, 2 * HOUR_S)
        await wait_and_restart(world)
        assert await client.query(Seats.seats(), 30) == ["kept"]

    play(story, 1)


@pytest.mark.slow
def test_a_jump_of_the_leaders_boot_clock_alone_expires_nothing():
    async def story(world, client):
        await client.submit(Seats.reserve("kept", HOUR_S))
        (await world.wait_for_leader()).clock.suspend(2 * HOUR_S)
        await trio.sleep(2)
        assert await client.query(Seats.seats(), 30) == ["kept"]

    play(story, 3)


class Codes(FSM, name="test.codes"):
    codes: Table[str, int]

    @applies
    def issue(self, context: Context, names_clock: bool) -> None:
        context.schedule("first", timedelta(seconds=1), Codes.issue(True))
        context.schedule("code", context.data_ns + 10**10, Codes.issue(True), clock="data" if names_clock else None)


def test_a_deadline_that_was_computed_from_the_data_clock_must_name_its_clock():
    with MemoryCluster(plugins=[Codes]) as cluster:
        cluster.submit(Codes.issue(True))
        with pytest.raises(tauraft.CommandFailed, match='pass clock="data"'):
            cluster.submit(Codes.issue(False))
