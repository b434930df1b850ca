"""Tests what happens when two clusters of the same namespace meet (docs/internals/forming.md). Covers: SAFETY 9."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
import trio

from tauraft.errors import TauraftError
from tauraft.server.administration.measurements import measurements
from tauraft_primitives.cron.messages import Declare, GetJob
from tauraft_primitives.cron.specs import read_spec
from tests.async_tests import Simulation
from tests.simulator.two_clusters import SimulatedHost, SimulatedHosts, met, play
from tests.tiers import seeds

pytestmark = pytest.mark.untimed


@pytest.fixture
def hosts() -> Simulation:
    return Simulation(play)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.simulation(count=5)
async def test_two_empty_clusters_merge_into_the_one_with_the_lower_id(hosts: SimulatedHosts, seed: int) -> None:
    await hosts.formed_apart(["n0", "n1", "n2"], ["n3", "n4"])
    stays = min(one for one in hosts.clusters() if one)
    hosts.network.heal()
    await hosts.until(lambda: hosts.clusters() == {stays})


@pytest.mark.simulation(seed=1, count=2)
async def test_a_client_keeps_working_and_keeps_its_declarations_across_a_merge(hosts: SimulatedHosts) -> None:
    """A client declares a cron job in a cluster without data, and then writes while its node joins the other
    cluster.
    """
    await hosts.formed_apart(["n0"], ["n1"])
    moving = max(hosts.by_name.values(), key=lambda host: host.cluster_id or b"")
    (staying,) = (host for host in hosts.by_name.values() if host is not moving)
    await moving.submit(Declare("nightly", read_spec("0 3 * * *", "UTC")))
    before = moving.session
    hosts.network.heal()
    await hosts.until(lambda: moving.cluster_id != staying.cluster_id and moving.namespace.replica is None)  # type: ignore[union-attr]
    await moving.write("while it moves")
    assert moving.acknowledged and moving.session is before
    assert await staying.has("while it moves")
    await hosts.until(lambda: len(hosts.clusters()) == 1)
    assert await staying.ask(GetJob("nightly")) is not None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.simulation(count=4)
async def test_a_member_that_missed_a_merge_joins_the_surviving_cluster(hosts: SimulatedHosts, seed: int) -> None:
    """The member restarts with the old cluster's data, but that cluster no longer has enough members for a majority."""
    await hosts.formed_apart(["n0", "n1", "n2"], ["n3"])
    await hosts.until(lambda: len(hosts.by_name["n0"].voters) == 3)
    await hosts.by_name["n3"].write("key")
    away = hosts.by_name[hosts.random.choice(["n0", "n1", "n2"])]
    await away.kill()
    hosts.network.heal()
    stays = hosts.by_name["n3"].cluster_id
    await hosts.until(lambda: {host.cluster_id for host in hosts.by_name.values() if host is not away} == {stays})
    away.start()
    await hosts.until(lambda: hosts.clusters() == {stays})


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, before_soak=4))  # one for each number of hosts
def test_no_acknowledged_write_is_lost_when_two_clusters_meet(seed: int) -> None:
    play(seed, 2 + seed % 4, met)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20, before_soak=3))  # one for each number of hosts
def test_concurrent_conflicting_heals_leave_one_cluster_and_keep_or_archive_all_writes(
    seed: int, tmp_path: Path
) -> None:
    """Operators run ``heal`` concurrently and disagree on which cluster to keep, while nodes are killed.

    Afterwards, ``heal`` is repeated without faults until one cluster remains.
    """

    async def heal(host: SimulatedHost, keep: bytes | None) -> None:
        administration = None if host.namespace is None else host.namespace.administration
        if administration is not None and keep is not None:
            with suppress(TauraftError):
                await administration.call("heal", {"keep": keep.hex()})

    async def story(hosts: SimulatedHosts) -> None:
        random, names = hosts.random, list(hosts.names)
        cut = random.randrange(1, len(names))
        await hosts.formed_apart(names[:cut], names[cut:])
        for name in (names[0], names[-1]):
            await hosts.by_name[name].write(f"{name}/before")
        ids = sorted(one for one in hosts.clusters() if one)
        hosts.network.heal()
        await hosts.until(lambda: all(host.rivals for host in hosts.by_name.values()))

        async with trio.open_nursery() as nursery:
            for _ in range(random.randint(1, 4)):
                nursery.start_soon(heal, hosts.by_name[random.choice(names)], random.choice(ids))
                nursery.start_soon(hosts.by_name[random.choice(names)].write, f"{random.random()}")
                await trio.sleep(random.choice((0.0, 0.01, 0.03, 0.1)))
                host = hosts.by_name[random.choice(names)]
                if random.random() < 0.6:
                    await random.choice((host.kill, host.cut_power))()
                    await trio.sleep(random.choice((0.0, 1.0)))
                    host.start()
        with hosts.told_when_late(600):
            while None in hosts.clusters() or len(hosts.clusters()) > 1:
                await trio.sleep(5)
                await heal(hosts.by_name[random.choice(names)], min(hosts.clusters() - {None}, default=None))

        written = {key for host in hosts.by_name.values() for key in host.acknowledged}
        kept = await hosts.by_name[names[0]].keys()
        archived = set().union(*(host.archived(tmp_path) for host in hosts.by_name.values()))
        assert written <= kept | archived

    play(seed, 2 + seed % 3, story)


@pytest.mark.soak
@pytest.mark.simulation(seed=1, count=2, limit_s=100_000)
async def test_heal_merges_two_clusters_after_a_day_long_partition(hosts: SimulatedHosts, tmp_path: Path) -> None:
    one, other = hosts.by_name.values()
    await hosts.formed_apart(["n0"], ["n1"])
    for _ in range(24):
        await one.write(f"one/{hosts.random.random()}")
        await other.write(f"other/{hosts.random.random()}")
        await trio.sleep(3_600)
    hosts.network.heal()
    await hosts.until(lambda: all(host.rivals for host in hosts.by_name.values()))
    assert one.namespace is not None and one.namespace.replica is not None
    assert one.namespace.administration is not None
    replica = one.namespace.replica
    assert [sample.value for sample in measurements(replica) if sample.name == "tauraft_rival_clusters"] == [1]
    await one.namespace.administration.call("heal", {"keep": replica.roster.cluster_id.hex()})
    await hosts.until(lambda: hosts.clusters() == {replica.roster.cluster_id})
    assert one.acknowledged <= await other.keys()
    assert other.acknowledged <= other.archived(tmp_path)
