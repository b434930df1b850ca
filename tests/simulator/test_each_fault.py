"""Tests each fault on its own under client load, so that every soak exercises every fault.

``test_seeds.py`` mixes the faults. Both files check the same properties: the history is linearizable, locks are
exclusive, no acknowledged write is lost, the replicas agree, and the cluster recovers soon after the last fault.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

import pytest
import trio

from tauraft.errors import TauraftError
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.simulator.world import SimulatedClient, World
from tauraft_primitives.kv.messages import Get, Put, Transact
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.hazards import Hazards
from tests.simulator.chaos.plans import HAZARDS
from tests.simulator.chaos.reach import Mechanism, counting
from tests.simulator.chaos.runs import play
from tests.simulator.chaos.tally import RELEASES
from tests.simulator.chaos.unruly import Swallow, Tell

# Untimed tests may get only a small share of a processor.
pytestmark = [pytest.mark.slow, pytest.mark.untimed, pytest.mark.timeout(900)]

# Maps each fault to (seed, rounds). Values other than (1, 1) select runs that are known to detect a replica that
# applies a command twice, or a leader that commits without a majority.
FAULTS: dict[str, tuple[int, int]] = {
    "kill_leader": (2, 2),
    "kill_follower": (1, 1),
    "kill_majority": (1, 1),
    "kill_all": (1, 1),
    "power_off_majority": (1, 1),
    "cut_power_while_writing": (1, 1),
    "kill_while_writing": (1, 1),
    "fail_sync": (1, 1),
    "fail_all_syncs": (1, 1),
    "fill_disk": (1, 1),
    "slow_disk": (1, 2),
    "lose_disk": (1, 1),
    "halves": (1, 1),
    "isolate_leader": (2, 1),
    "one_way": (1, 1),
    "cut_a_mesh": (1, 1),
    "flap": (1, 1),
    "bad_network": (4, 2),
    "slow_follower": (1, 1),
    "step_wall": (1, 1),
    "cut_power_of_all_while_writing": (1, 2),
    "restart_again_and_again": (2, 2),
    "pause_leader": (1, 2),
    "stay_away": (1, 1),
    "elect_again_and_again": (1, 4),
    "roll_out": (1, 1),
    "kill_all_workers": (1, 1),
    "downgrade": (1, 2),
    "leave": (1, 2),
    "remove_unnoticed": (1, 1),
}
# Pairs of (hazard, seed). With seed 1, go_to_the_limits requests an answer above the size limit. With seed 10, it sends
# several large commands at once while there is no leader.
HAZARD_RUNS = [*((name, 1) for name in HAZARDS if name != "far_member"), ("go_to_the_limits", 10)]
LIMITS_OF_SEEDS = {
    1: Mechanism(
        "an answer above the limit was refused",
        Hazards,
        "_answered",
        lambda call: isinstance(call.arguments[2], Tell | Transact) and call.result is None,
    ),
    10: Mechanism(
        "a large command was answered",
        Hazards,
        "_answered",
        lambda call: isinstance(call.arguments[2], Swallow) and call.result is not None,
    ),
}


@pytest.mark.soak
@pytest.mark.parametrize("fault", FAULTS)
def test_invariants_hold_under_each_single_fault(fault: str) -> None:
    seed, rounds = FAULTS[fault]
    outcome = play(seed, rounds=rounds, only=(fault,))
    assert any(done.endswith(f" {fault}") for done in outcome.faults), outcome.faults
    assert outcome.acknowledged > 10, "the workload hardly worked"


@pytest.mark.soak
@pytest.mark.parametrize(("hazard", "seed"), HAZARD_RUNS)
def test_invariants_hold_and_writes_continue_under_each_hazard(hazard: str, seed: int) -> None:
    expected = [LIMITS_OF_SEEDS[seed]] if hazard == "go_to_the_limits" else []
    with counting(expected) as reached:
        outcome = play(seed, rounds=1, only=("flap",), hazards=(hazard,))
    assert [one.name for one in expected if not reached[one.name]] == [], "find a seed in which this happens"
    assert outcome.acknowledged > 10, "the others hardly worked"


def test_a_distant_member_catches_up_after_an_absence_while_writes_continue() -> None:
    outcome = play(2, rounds=2, only=("stay_away",), hazards=("far_member",))
    assert outcome.reached["snapshot installed from the leader"], "no member was away long enough to need a snapshot"
    assert outcome.acknowledged > 10, "the others hardly worked"


@pytest.mark.simulation(seed=0)
async def test_after_the_faults_each_member_runs_the_newest_release_that_any_has_installed(world: World) -> None:
    """A member that has the new version installed but still runs the old one would stop when the level rises.

    ``Nemesis.peace`` must therefore restart such a member. Chaos seed 73010 found this case.
    """
    nemesis = Nemesis(world, Random(0), releases=RELEASES)
    world.start_all()
    await world.wait_for_leader()
    nemesis._install(world.nodes[1], 1)
    await nemesis.peace()
    assert [node.running_release for node in world.nodes] == [1, 1, 1]


@pytest.mark.simulation(seed=0)
async def test_a_snapshot_installed_under_load_survives_kills_half_way(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A returning follower receives a snapshot under write load, and crashes or loses power during the transfer."""
    monkeypatch.setattr(
        "tauraft.server.replica.snapshots.retention.KEPT_LOG_BYTES", 0
    )  # the retained log is then limited to twice the snapshot's size
    # Shrink the leader's log cache too. Otherwise the follower would catch up from it without a snapshot.
    monkeypatch.setattr("tauraft.core.log._CACHED_ENTRIES", 3)
    world.snapshot_commands = 10
    random = Random(world.seed)
    written: dict[str, bytes] = {}

    async def write(client: SimulatedClient) -> None:
        number = 0
        while True:
            number += 1
            key, value = f"k{number % 100}", random.randbytes(10_000)
            try:
                await client.submit(Put(key, value))
                written[key] = value
            except TauraftError:
                pass
            await trio.sleep(0.04)

    world.start_all()
    await world.wait_for_leader()
    async with world.client(has_choice=True) as client, trio.open_nursery() as nursery:
        await client.opened()
        nursery.start_soon(write, client)
        await trio.sleep(3)
        leader = await world.wait_for_leader()
        slow = next(node for node in world.nodes if node is not leader)
        for _ in range(4):
            await slow.cut_power()
            await trio.sleep(12)  # until the entries that the follower needs are compacted
            slow.start()
            with trio.fail_after(30):
                while not any(name.startswith("tmp-") for name in _names(slow)):
                    await trio.sleep(0.001)  # the whole transfer takes only milliseconds
            slow.is_doomed = True
            slow.disk.lose_power_after(random.randrange(6))
            with trio.move_on_after(3):
                await slow.ended()
            await (slow.cut_power() if random.random() < 0.5 else slow.kill())
            slow.start()
        nursery.cancel_scope.cancel()
    async with world.client() as client:
        await client.opened()
        await client.submit(Put("last", b"word"))
        entry = await client.query(Get("k1"))
        assert entry is not None and entry.value == written["k1"]
    await world.wait_until(
        lambda: len({node.replica and node.replica.machine.applied_index for node in world.nodes}) == 1
    )
    world.observe()


def _names(node: object) -> list[str]:
    disk = node.disk  # type: ignore[attr-defined]
    return list(disk.list_directory("/node/snapshots")) if disk.exists("/node/snapshots") else []


@pytest.mark.simulation(seed=1)
async def test_two_hundred_clients_that_connect_at_once_are_all_served(world: World) -> None:
    world.start_all()
    served = []

    async def serve(number: int) -> None:
        async with world.client() as client:
            await client.opened()
            await client.submit(Put(f"k{number}", b"%d" % number))
            entry = await client.query(Get(f"k{(number + 1) % 200}"))
            assert entry is None or entry.value == b"%d" % ((number + 1) % 200)
            served.append(number)

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(serve, number)
    assert sorted(served) == list(range(200))
    leader = await world.wait_for_leader()
    assert leader.replica is not None and len(leader.replica.machine.sessions) == 200


@dataclass(frozen=True, slots=True)
class Set(Command[None], fsm="test.alarms"):
    name: str
    in_ns: int


@dataclass(frozen=True, slots=True)
class Ring(Command[None], fsm="test.alarms"):
    name: str


class Alarms(FSM, name="test.alarms", version=1):
    rung: Table[str, int]

    @applies(Set)
    def set_one(self, command: Set, context: Context) -> None:
        context.schedule(command.name, context.now_ns + command.in_ns, Ring(command.name))

    @applies(Ring)
    def ring(self, command: Ring, context: Context) -> None:
        self.rung[command.name] = self.rung.get(command.name, 0) + 1


@pytest.mark.simulation(seed=3)
async def test_timers_fire_exactly_once_across_leader_changes(world: World) -> None:
    """Each leader proposes the timers that are due by its own clock, even a deposed leader that is still unaware."""
    world.plugins = (Alarms,)
    world.start_all()
    await world.wait_for_leader()
    async with world.client(ttl_s=60) as client:  # longer than the client can be cut off
        await client.opened()
        names = [f"a{number}" for number in range(60)]
        for number, name in enumerate(names):
            await client.submit(Set(name, 2_000_000_000 + number * 200_000_000))
        leaders = set()
        for _ in range(6):
            leader = await world.wait_for_leader()
            leaders.add(leader.peer_id)
            others = [node.peer_id for node in world.nodes if node is not leader]
            world.network.partition([leader.peer_id], others)
            await trio.sleep(2.5)
            world.network.heal()
        await trio.sleep(20)
        await client.submit(Put("last", b"word"))
    assert len(leaders) > 1
    await world.wait_until(
        lambda: len({node.replica and node.replica.machine.applied_index for node in world.nodes}) == 1
    )
    for node in world.nodes:
        assert node.replica is not None
        (alarms,) = [fsm for fsm in node.replica.machine.active_fsms() if isinstance(fsm, Alarms)]
        assert dict(alarms.rung.items()) == dict.fromkeys(names, 1)
