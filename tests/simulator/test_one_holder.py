"""Tests that hosts which were told of each other never serve two clusters. Covers: SAFETY 110."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

from tauraft.core import Member
from tauraft.discovery.static import StaticDiscoverer
from tauraft.errors import TauraftError
from tauraft.node.joining.lone_founder import MARK_FILE
from tauraft.server.replica import RIVAL_SILENCE_NS
from tauraft_primitives.locks.messages import Acquire
from tests.async_tests import Simulation
from tests.simulator.two_clusters import Known, SimulatedHost, SimulatedHosts, play
from tests.tiers import seeds

pytestmark = pytest.mark.untimed

NAMINGS = (
    "peers",
    "peers with ids",
    "peers without this host",
    "peers and expect",
    "peers and a low expect",
    "peers and expect on some hosts",
    "discovery",
    "discovery and expect",
)


@pytest.fixture
def hosts() -> Simulation:
    return Simulation(play)


def set_no_options(host: SimulatedHost) -> None:
    host.options, host.discoverers = {}, [Known(host.name, ())]


def name_others(host: SimulatedHost, naming: str = "peers", **options: Any) -> None:
    names, majority = host.hosts.names, len(host.hosts.names) // 2 + 1
    if naming.startswith("discovery"):
        host.options, host.discoverers = {"discovery": ["test.known"]}, None
    else:
        listed = [name for name in names if name != host.name or "without" not in naming]
        peers = [f"/memory/{name}" + (f"/p2p/{name}" if "ids" in naming else "") for name in listed]
        host.options, host.discoverers = {}, [StaticDiscoverer(peers)]
    if "expect" in naming and ("some" not in naming or host.name in names[::2]):
        host.options["expect"] = 2 if "low" in naming else majority
    host.options |= options


async def grants_a_lock(host: SimulatedHost, seconds: float = 30) -> bool:
    """Return whether the client on ``host`` gets a lock that nobody has asked for before."""
    with trio.move_on_after(seconds), suppress(TauraftError):
        while host.session is None:
            await trio.sleep(0.05)
        await host.submit(Acquire(f"lock {host.hosts.random.random()}"))
        return True
    return False


async def run_alone(host: SimulatedHost, **options: Any) -> None:
    set_no_options(host)
    host.options |= options
    host.start()
    assert await grants_a_lock(host, 2)
    await host.kill()


async def restart(host: SimulatedHost, naming: str = "peers", **options: Any) -> None:
    await host.kill()
    name_others(host, naming, **options)
    host.start()


def remove_mark(host: SimulatedHost) -> None:
    """Make the disk look as if tauraft 0.11.0 had founded the cluster."""
    paths = [f"/{folder}/{MARK_FILE}" for folder in host.disk.list_directory("/")]
    (path,) = filter(host.disk.exists, paths)
    host.disk.unlink(path)


def reason_of(host: SimulatedHost) -> str:
    assert host.namespace is not None
    return host.namespace.unavailable_reason


async def keep(host: SimulatedHost) -> None:
    """Run `tauraft heal` until all hosts are in the cluster of ``host``."""
    with host.hosts.told_when_late(300):
        while host.hosts.clusters() != {host.cluster_id} or host.cluster_id is None:
            if host.namespace and host.namespace.administration and host.cluster_id:
                with trio.move_on_after(30), suppress(TauraftError):
                    await host.namespace.administration.call("heal", {"keep": host.cluster_id.hex()})
            await trio.sleep(2)


async def start_in_any_order(hosts: SimulatedHosts, naming: str) -> None:
    random, everyone = hosts.random, list(hosts.by_name.values())
    granting: dict[bytes, str] = {}

    async def keep_asking(host: SimulatedHost) -> None:
        while True:
            if await grants_a_lock(host, 5) and host.cluster_id is not None:
                granting[host.cluster_id] = host.name
                assert len(granting) == 1, f"{sorted(granting.values())} got locks from separate clusters"
            await trio.sleep(1)

    def partition() -> None:
        names, cut = random.sample(hosts.names, len(everyone)), random.randrange(1, len(everyone))
        hosts.network.heal()
        hosts.network.partition(names[:cut], names[cut:])

    for host in random.sample(everyone, random.choice((0, 1, 2, len(everyone)))):
        await run_alone(host)
    if random.random() < 0.7:
        partition()
    async with trio.open_nursery() as nursery:
        for host in random.sample(everyone, len(everyone)):
            await restart(host, naming)
            nursery.start_soon(keep_asking, host)
            await trio.sleep(random.choice((0.0, 0.3, 3.0, 12.0)))
        for _ in range(4):
            await trio.sleep(random.choice((0.1, 3.0, 15.0)))
            random.choice((partition, partition, hosts.network.heal))()
            if random.random() < 0.5:
                await restart(random.choice(everyone), naming)
        hosts.network.heal()
        await trio.sleep(15)
        nursery.cancel_scope.cancel()
    if naming != "discovery" or len(everyone) > 2:  # two hosts cannot know that no third exists
        await hosts.until(lambda: None not in hosts.clusters())
        await keep(max(everyone, key=lambda host: (host.cluster_id in granting, host.has_data)))
        await restart(everyone[0], naming)  # its session may have been lost
        assert await grants_a_lock(everyone[0])


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(96, before_soak=len(NAMINGS)))
def test_only_one_cluster_grants_locks_however_the_hosts_start(seed: int) -> None:
    turn, naming = divmod(seed, len(NAMINGS))
    play(seed, 2 + (turn + naming + 1) % 4, partial(start_in_any_order, naming=NAMINGS[naming]))


async def ran_alone(hosts: SimulatedHosts, **options: Any) -> Sequence[SimulatedHost]:
    """Return all hosts, of which the first has run alone and has been stopped."""
    everyone = list(hosts.by_name.values())
    await run_alone(everyone[0], **options)
    return everyone


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=5)
async def test_a_lone_founder_and_its_joiners_wait_until_all_expected_members_have_joined(
    hosts: SimulatedHosts,
) -> None:
    everyone = await ran_alone(hosts)
    for host in everyone[:4]:
        await restart(host, expect=5)
    assert not await grants_a_lock(everyone[3])
    assert all("only 4 of 5 expected members" in reason_of(host) for host in everyone[:4])
    assert len(everyone[0].voters) == 1
    await restart(everyone[4], expect=5)
    assert await grants_a_lock(everyone[4])


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=3)
async def test_a_node_that_was_added_but_never_ran_does_not_count(hosts: SimulatedHosts) -> None:
    founder, *_ = await ran_alone(hosts)
    await restart(founder)
    await hosts.until(lambda: founder.cluster_id is not None)
    assert founder.namespace and founder.namespace.administration
    await founder.namespace.administration.add(Member("n1", 1), is_voter=False, timeout_s=5)
    assert not await grants_a_lock(founder)


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=3)
@pytest.mark.parametrize("way_out", [{"expect": 1}, {"bootstrap_timeout": 1}, {"force_bootstrap": True}])
async def test_a_founder_that_was_allowed_to_be_alone_keeps_serving_without_that_option(
    hosts: SimulatedHosts, way_out: dict[str, Any]
) -> None:
    founder, *_ = await ran_alone(hosts)
    for options, serves in (({}, False), (way_out, True), ({}, True), ({"expect": 3}, False), ({}, False)):
        await restart(founder, **options)
        assert await grants_a_lock(founder, 8) == serves, options


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=3)
async def test_a_cluster_that_has_had_its_members_serves_after_they_have_left(hosts: SimulatedHosts) -> None:
    founder, *others = await ran_alone(hosts)
    for host in (founder, *others):
        await restart(host, expect=3, max_voters=1)
    assert await grants_a_lock(founder)
    for host in others:
        await host.kill()
        assert founder.namespace and founder.namespace.administration
        await founder.namespace.administration.call("remove_server", {"peer_id": host.name})
    await restart(founder, expect=3)
    assert await grants_a_lock(founder, 3)


@pytest.mark.simulation(seed=1, count=3)
async def test_an_older_cluster_below_its_expect_keeps_serving(hosts: SimulatedHosts) -> None:
    founder, *_ = await ran_alone(hosts)
    remove_mark(founder)
    await restart(founder, expect=3)
    assert await grants_a_lock(founder, 1)


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=3)
async def test_older_clusters_below_their_expect_stop_serving_when_they_meet_until_they_are_healed(
    hosts: SimulatedHosts,
) -> None:
    everyone = list(hosts.by_name.values())
    for host in everyone:
        await run_alone(host)
        remove_mark(host)
    for host in everyone:
        await restart(host, expect=3)
    await trio.sleep(5)
    for host in everyone:
        assert not await grants_a_lock(host, 5) and "tauraft heal" in reason_of(host)
    await keep(everyone[1])
    await restart(everyone[0], expect=3)
    assert await grants_a_lock(everyone[0])


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=3)
async def test_an_older_cluster_below_its_expect_looks_for_a_rival_before_it_serves(hosts: SimulatedHosts) -> None:
    late, *others = await ran_alone(hosts)
    remove_mark(late)
    late.start()
    await hosts.until(lambda: late.namespace is not None and late.namespace.replica is not None)
    assert late.session is not None
    late.session.close(lambda: None)
    await trio.sleep(15)  # the sessions of the earlier runs end
    await late.kill()
    for host in others:
        await restart(host)
    assert await grants_a_lock(others[0])
    await restart(late)
    assert not await grants_a_lock(late)


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=3)
async def test_an_older_cluster_waits_only_for_as_long_as_its_rival_answers(hosts: SimulatedHosts) -> None:
    production, stray, _ = hosts.by_name.values()
    for host in (production, stray):
        await run_alone(host)
        remove_mark(host)
    for host in (production, stray):
        await restart(host, expect=3)
    await trio.sleep(5)
    assert not await grants_a_lock(production, 200)
    await stray.kill()
    await trio.sleep(RIVAL_SILENCE_NS / 1e9 + 5)
    assert "heal" not in reason_of(production)


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=3)
async def test_a_host_that_ran_with_expect_1_waits_once_it_is_told_of_others(hosts: SimulatedHosts) -> None:
    founder, *_ = await ran_alone(hosts, expect=1)
    await restart(founder)
    assert not await grants_a_lock(founder, 8)


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=5)
async def test_a_host_that_ran_alone_counts_the_hosts_behind_a_name(hosts: SimulatedHosts) -> None:
    founder, *_ = await ran_alone(hosts)
    hosts.network.names["/dns/app/tcp/1"] = tuple(f"/memory/{name}" for name in hosts.names)
    founder.discoverers = [StaticDiscoverer(["/dns/app/tcp/1"])]
    founder.start()
    assert not await grants_a_lock(founder, 8)
    assert "only 1 of 3 expected members" in reason_of(founder)
