"""Tests that a member can rejoin after all the members that it knew were replaced while it was away.

Covers: SAFETY 43.
"""

from __future__ import annotations

import pytest
import trio

from tauraft.core import MembershipChange, Step, StepKind
from tauraft.node.namespace import Namespace
from tauraft.server.replica import Replica
from tests.async_tests import Simulation
from tests.simulator.two_clusters import SimulatedHost, SimulatedHosts, play
from tests.tiers import seeds

pytestmark = pytest.mark.untimed

FIRST, LATER = ("n0", "n1", "n2"), ("n3", "n4")


@pytest.fixture
def hosts() -> Simulation:
    return Simulation(play)


def namespace_of(host: SimulatedHost) -> Namespace:
    assert host.namespace is not None
    return host.namespace


def replica_of(host: SimulatedHost) -> Replica:
    replica = namespace_of(host).replica
    assert replica is not None
    return replica


async def voters_are(hosts: SimulatedHosts, *names: str) -> None:
    await hosts.until(lambda: all(len(hosts.by_name[name].voters) == len(names) for name in names if name != "n2"), 300)


async def form(hosts: SimulatedHosts) -> None:
    for name in FIRST:
        hosts.by_name[name].start()
    await hosts.until(lambda: all(len(hosts.by_name[name].voters) == 3 for name in FIRST))


async def replace_all_but(hosts: SimulatedHosts, away: SimulatedHost) -> None:
    """Add ``n3`` and ``n4``, and then remove ``n0`` and ``n1`` and switch them off."""
    for name in LATER:
        hosts.by_name[name].start()
    await voters_are(hosts, *FIRST, *LATER)
    namespace = namespace_of(hosts.by_name["n3"])
    replica, administration = namespace.replica, namespace.administration
    assert replica is not None and administration is not None
    for name in ("n0", "n1"):
        await hosts.until(lambda: replica.roster.leader is not None)
        await administration.call("remove_server", {"peer_id": name})
        await hosts.by_name[name].kill()
    await voters_are(hosts, away.name, *LATER)
    await hosts.by_name["n3"].write("meanwhile")
    assert "meanwhile" in hosts.by_name["n3"].acknowledged


@pytest.mark.slow
@pytest.mark.parametrize("says_who", [True, False])
@pytest.mark.parametrize("runs", [True, False])
@pytest.mark.simulation(seed=1, count=5)
async def test_an_absent_member_finds_the_cluster_after_all_others_were_replaced(
    hosts: SimulatedHosts, runs: bool, says_who: bool
) -> None:
    """If ``runs`` is true, the absent member is partitioned from the cluster. Otherwise it is switched off."""
    hosts.says_who = says_who
    await form(hosts)
    away = hosts.by_name["n2"]
    if runs:
        hosts.network.partition(["n2"], ["n0", "n1", *LATER])
    else:
        await away.kill()
    await replace_all_but(hosts, away)
    if runs:
        hosts.network.heal()
    else:
        away.start()
    await hosts.until(lambda: away.cluster_id is not None and away.voters == hosts.by_name["n3"].voters)
    assert await away.has("meanwhile")
    await hosts.by_name["n4"].kill()
    await hosts.by_name["n3"].write("with it alone")
    assert "with it alone" in hosts.by_name["n3"].acknowledged, "it makes up a majority"


@pytest.mark.slow
@pytest.mark.simulation(seed=1, count=5)
async def test_a_member_removed_while_absent_finds_the_new_members_and_rejoins(hosts: SimulatedHosts) -> None:
    hosts.says_who = False
    await form(hosts)
    away = hosts.by_name["n2"]
    await away.kill()
    await replace_all_but(hosts, away)
    administration = namespace_of(hosts.by_name["n3"]).administration
    assert administration is not None
    await administration.call("remove_server", {"peer_id": "n2"})
    away.start()
    await hosts.until(lambda: away.cluster_id is not None and len(away.voters) == 3)
    assert await away.has("meanwhile")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3, before_soak=1))
@pytest.mark.parametrize("was_sent", [True, False])
@pytest.mark.simulation(count=3)
async def test_a_removal_that_commits_only_after_a_restart_does_not_keep_the_member_out(
    hosts: SimulatedHosts, was_sent: bool, seed: int
) -> None:
    """All nodes stop while the removal is in some logs but not committed. The next leader commits it."""
    await form(hosts)
    await trio.sleep(1)
    by_name = sorted(hosts.by_name.values(), key=lambda host: not replica_of(host).roster.is_leader)
    leader, leaving, third = by_name
    hosts.network.partition([leader.name], [third.name] if was_sent else [leaving.name, third.name])
    removal = MembershipChange((Step(StepKind.REMOVE, replica_of(leaving).roster.me),))
    index = replica_of(leader).intake.propose_change(removal)
    while replica_of(leaving if was_sent else leader).raft.log.stable < index:
        await trio.sleep(0.0001)
    assert replica_of(leader).raft.commit < index
    for host in by_name:
        await host.kill()
    hosts.network.heal()
    leader.start()
    leaving.start()
    await hosts.until(lambda: len(leader.voters) == 2)
    third.start()
    await hosts.until(lambda: all(len(host.voters) == 3 for host in by_name))
    await leaving.write("back")
    assert "back" in leaving.acknowledged


@pytest.mark.simulation(seed=1, count=3)
async def test_a_member_that_is_removed_while_it_runs_stays_out(hosts: SimulatedHosts) -> None:
    await form(hosts)
    leader, removed, _ = sorted(hosts.by_name.values(), key=lambda host: not replica_of(host).roster.is_leader)
    administration = namespace_of(leader).administration
    assert administration is not None
    await administration.call("remove_server", {"peer_id": removed.name})
    await trio.sleep(20)
    assert len(replica_of(leader).raft.membership.all_members()) == 2
