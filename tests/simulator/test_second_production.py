"""A restored, recovered or healed cluster does not become a second holder of its rival's locks. Covers: SAFETY 55, 111."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

from tauraft.client.session import State
from tauraft.core import Member
from tauraft.errors import InvalidArgument, TauraftError
from tauraft.formation import Genesis, Voter, lineage
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.node import directory_swap, new_cluster
from tauraft.node.formation_records import Records, incarnation_of
from tauraft.node.joining.yielding import SETTLED_AFTER_NS
from tauraft.server.administration import report
from tauraft.server.replica import Replica, SnapshotMover, run_at_once
from tauraft.server.state_machine import choose_floor
from tauraft.storage.data_dir import NamespacePaths, encode_namespace
from tauraft.storage.file_system import read_whole
from tauraft.storage.member_record import MemberRecord, save_member
from tauraft.storage.segment_log import SegmentLog
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft_primitives.locks.messages import Acquire
from tests.async_tests import Simulation
from tests.simulator.two_clusters import NAMESPACE, SimulatedHost, SimulatedHosts, play

pytestmark = [pytest.mark.slow, pytest.mark.untimed]
Backup = tuple[bytes, bytes]  # the cluster's id, and the file


@pytest.fixture
def hosts() -> Simulation:
    return Simulation(play)


def replica_of(host: SimulatedHost) -> Replica:
    assert host.namespace is not None and host.namespace.replica is not None
    return host.namespace.replica


async def heal(host: SimulatedHost, keep: SimulatedHost, **arguments: Any) -> Any:
    assert host.namespace is not None and host.namespace.administration is not None
    return await host.namespace.administration.call(
        "heal", {"keep": replica_of(keep).roster.cluster_id.hex(), **arguments}
    )


async def back_up(host: SimulatedHost) -> Backup:
    await host.write("data")
    assert host.acknowledged and host.namespace is not None and host.namespace.administration is not None
    await host.namespace.administration.backups.write_archive(host.disk, "/backup.tar")
    return replica_of(host).roster.cluster_id, read_whole(host.disk, "/backup.tar")


async def restore(host: SimulatedHost, backup: Backup, *, hold_off_s: float | None = None, age_ns: int = 0) -> None:
    """Write to the disk of a stopped host what `tauraft restore` would have written ``age_ns`` ago, and start the host."""
    files, paths, random = host.disk, NamespacePaths(f"/{encode_namespace(NAMESPACE)}"), host.hosts.random
    if files.exists(paths.path):
        directory_swap.set_aside(files, paths.path)
    for path in (paths.path, paths.log, paths.snapshots):
        files.make_directory(path)
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(backup[1])
        machine = new_cluster.read_archive(file.name)
    me, now_ns = Member(host.name, incarnation_of(files, paths, random)), host.clock.wall_ns()
    await new_cluster.write_first_state(
        new_cluster.OldState(machine, ""),
        me,
        choose_floor(machine.state.revision, now_ns, machine.state.wall_ns).revision,
        SnapshotMover(SnapshotStore(paths.snapshots, files=files, secret=host.name.encode()), host.clock, run_at_once),
        partial(SegmentLog, paths.log, files=files),
        hold_off_s=hold_off_s,
    )
    cluster_id = lineage.derived_id(backup[0], now_ns - age_ns, random.randbytes)
    Records(files, paths).save_genesis(Genesis(cluster_id, NAMESPACE, (Voter(me.peer_id, me.incarnation),), me.peer_id))
    save_member(files, paths.path, MemberRecord(me.peer_id, me.incarnation, cluster_id, (me,)))
    files.sync_directory("/")
    host.start()
    await host.hosts.until(lambda: host.cluster_id is not None)


class Contender:
    """Waits for a lock through a host's client, and keeps it."""

    def __init__(self, host: SimulatedHost, name: str = "lock") -> None:
        assert host.session is not None
        self._host, self._session, self.was_granted = host, host.session, False
        with suppress(TauraftError):
            self._session.submit(
                encode_message(Acquire(name)), waits=True, timeout_ns=None, plain_timeout_ns=10**12, done=self._note
            )

    def _note(self, data: bytes | None, error: BaseException | None) -> None:
        self.was_granted = error is None

    @property
    def holds(self) -> bool:
        return self.was_granted and self._host.session is self._session and self._session.state is not State.LOST


async def found_alone(host: SimulatedHost) -> None:
    """Cut a host off from all others, and let it found a cluster."""
    host.hosts.network.partition([host.name], [name for name in host.hosts.names if name != host.name])
    host.start()
    await host.hosts.until(lambda: host.cluster_id is not None)


async def lost_cluster(hosts: SimulatedHosts) -> Backup:
    """Return a backup of a cluster that has run on the first host, and is gone."""
    await found_alone(hosts.by_name["n0"])
    backup = await back_up(hosts.by_name["n0"])
    await hosts.by_name["n0"].kill()
    hosts.network.heal()
    return backup


async def never(hosts: SimulatedHosts, contenders: list[Contender], holders: int, seconds: float = 60) -> None:
    with trio.move_on_after(seconds):
        await hosts.until(lambda: sum(one.holds for one in contenders) >= holders, seconds + 1)
        pytest.fail(f"the lock has {holders} holder(s)")


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 12))])
@pytest.mark.simulation(count=3)
async def test_hosts_that_restore_one_backup_have_at_most_one_holder_despite_restarts(
    hosts: SimulatedHosts, seed: int
) -> None:
    backup, random, contenders = await lost_cluster(hosts), hosts.random, list[Contender]()
    hold_off_s = 0 if seed % 3 == 0 else None
    for host in random.sample(list(hosts.by_name.values()), 3):
        await restore(host, backup, hold_off_s=hold_off_s, age_ns=random.randrange(60 * 10**9))
        contenders.append(Contender(host))
        await never(hosts, contenders, 2, random.choice((0.01, 3, 14, 25)))
    for _ in range(3):
        await never(hosts, contenders, 2, random.choice((1, 10, 40)))
        host = random.choice(list(hosts.by_name.values()))
        await host.kill()
        host.start()
        await hosts.until(lambda host=host: host.session is not None)  # type: ignore[misc]
        contenders.append(Contender(host))
    await never(hosts, contenders, 2)


@pytest.mark.simulation(seed=1, count=3)
async def test_hosts_that_restore_one_backup_say_how_to_end_the_wait(hosts: SimulatedHosts) -> None:
    backup, (first, *_) = await lost_cluster(hosts), hosts.by_name.values()
    for host in hosts.by_name.values():
        await restore(host, backup)
    await never(hosts, [Contender(host) for host in hosts.by_name.values()], 1)
    for host in hosts.by_name.values():
        assert "`tauraft heal --keep ID`" in replica_of(host).availability.unavailable_reason
        assert any("was restored or recovered, but" in text for text in report.warnings(replica_of(host)))
    await heal(first, first)
    await hosts.until(lambda: hosts.clusters() == {first.cluster_id})
    contender = Contender(first, "another")
    await hosts.until(lambda: contender.holds, 30)


@pytest.mark.parametrize("hold_off_s", [None, 0])
@pytest.mark.simulation(seed=1, count=2)
async def test_a_copy_grants_nothing_until_the_holders_of_its_stopped_original_have_given_up(
    hosts: SimulatedHosts, hold_off_s: float | None
) -> None:
    original, copy = hosts.by_name.values()
    await found_alone(original)
    hosts.network.heal()
    backup, holder = await back_up(original), Contender(original)
    await restore(copy, backup, hold_off_s=hold_off_s)
    contender = Contender(copy)
    await never(hosts, [contender], 1)
    assert holder.holds
    await original.kill()
    await never(hosts, [contender], 1, 10)
    await hosts.until(lambda: contender.holds, 20)


@pytest.mark.simulation(seed=1, count=2)
async def test_a_waiting_command_is_not_granted_if_a_rival_answers_late_in_the_hold_off(hosts: SimulatedHosts) -> None:
    backup, (restored, stray) = await lost_cluster(hosts), hosts.by_name.values()
    await found_alone(stray)
    await stray.write("stray")
    await restore(restored, backup)
    contender = Contender(restored)
    await trio.sleep(11)
    hosts.network.heal()
    await trio.sleep(60)
    assert not contender.was_granted


@pytest.mark.parametrize("is_settled", [False, True])
@pytest.mark.simulation(seed=1, count=2)
async def test_an_original_that_returns_after_the_hold_off_stops_the_copy_only_on_its_first_day(
    hosts: SimulatedHosts, is_settled: bool
) -> None:
    backup, (original, copy) = await lost_cluster(hosts), hosts.by_name.values()
    await restore(copy, backup, age_ns=SETTLED_AFTER_NS * is_settled)
    holder = Contender(copy)
    await hosts.until(lambda: holder.holds)
    original.start()
    await hosts.until(lambda: copy.rivals == 1)
    await trio.sleep(11)
    assert holder.holds == is_settled


@pytest.mark.simulation(seed=1, count=3)
async def test_a_survivor_without_a_leader_does_not_delay_the_recovery(hosts: SimulatedHosts) -> None:
    recovered, lost, _ = hosts.by_name.values()
    await hosts.formed_apart(hosts.names)
    await hosts.until(lambda: len(recovered.voters) == 3)
    backup = await back_up(recovered)
    await lost.kill()
    await recovered.kill()
    await restore(recovered, backup)
    contender = Contender(recovered)
    await hosts.until(lambda: contender.holds, 17)


async def recover_a_member_of_a_healthy_cluster(hosts: SimulatedHosts) -> list[SimulatedHost]:
    """Return the hosts, of which the first has just begun a cluster of its own, and has nobody to ask."""
    recovered, *others = hosts.by_name.values()
    await hosts.formed_apart(hosts.names)
    await hosts.until(lambda: len(recovered.voters) == 3)
    backup = await back_up(recovered)
    await recovered.kill()
    await trio.sleep(300)  # the others now search only once a minute
    recovered.discoverers = []
    await restore(recovered, backup)
    return [recovered, *others]


@pytest.mark.simulation(seed=1, count=3)
async def test_a_recovered_host_without_peers_meets_its_old_cluster_before_it_grants(hosts: SimulatedHosts) -> None:
    recovered, *_ = await recover_a_member_of_a_healthy_cluster(hosts)
    await never(hosts, [Contender(recovered)], 1)


@pytest.mark.simulation(seed=1, count=3)
async def test_the_old_leader_reports_a_recovered_member_as_a_rival_and_a_follower_can_heal(
    hosts: SimulatedHosts,
) -> None:
    _, *others = await recover_a_member_of_a_healthy_cluster(hosts)
    follower, leader = sorted(others, key=lambda host: replica_of(host).roster.is_leader)
    await hosts.until(lambda: leader.rivals == 1, 10)
    assert (await heal(follower, follower))["dissolved"]
    await hosts.until(lambda: len(hosts.clusters()) == 1 and not any(host.rivals for host in others), 30)


@pytest.mark.simulation(seed=1, count=3)
async def test_a_restored_production_keeps_serving_beside_a_stray_cluster_and_a_drill(hosts: SimulatedHosts) -> None:
    backup, (production, stray, drill) = await lost_cluster(hosts), hosts.by_name.values()
    await found_alone(stray)
    await stray.write("stray")
    await restore(production, backup)
    holder = Contender(production)
    await hosts.until(lambda: holder.holds)
    hosts.network.heal()
    await restore(drill, backup)
    await hosts.until(lambda: production.rivals == 2)
    await never(hosts, [Contender(drill)], 1)
    assert holder.holds
    await production.kill()  # its start replays the log from a snapshot that has the hold-off
    production.start()
    await trio.sleep(1)
    contender = Contender(production, "another")
    await hosts.until(lambda: contender.holds, 2)


@pytest.mark.simulation(seed=1, count=2)
async def test_heal_grants_no_lock_on_which_a_program_of_the_discarded_cluster_may_rely(hosts: SimulatedHosts) -> None:
    kept, discarded = hosts.by_name.values()
    await hosts.formed_apart(["n0"], ["n1"])
    holders = [Contender(kept, "kept"), Contender(discarded)]
    await hosts.until(lambda: all(one.holds for one in holders))
    hosts.network.heal()
    await hosts.until(lambda: kept.rivals == 1)
    await heal(kept, kept)
    contender = Contender(kept)
    await never(hosts, [contender], 1, 10)  # the TTL of a session whose program has not heard of the heal
    await hosts.until(lambda: contender.holds, 3)
    assert holders[0].holds


async def split_brain(hosts: SimulatedHosts) -> list[SimulatedHost]:
    """Return two hosts whose clusters have data and have met."""
    await hosts.formed_apart(["n0"], ["n1"])
    both = list(hosts.by_name.values())
    for host in both:
        await host.write("data")
    hosts.network.heal()
    await hosts.until(lambda: all(host.rivals for host in both))
    return both


@pytest.mark.parametrize(("asked", "hold_off_s"), [("n0", 0), ("n0", 30), ("n1", 3)])
@pytest.mark.simulation(seed=1, count=2)
async def test_heal_holds_off_for_the_time_that_the_operator_chooses(
    hosts: SimulatedHosts, asked: str, hold_off_s: int
) -> None:
    kept, _ = await split_brain(hosts)
    assert (await heal(hosts.by_name[asked], kept, hold_off_s=hold_off_s))["hold_off_s"] == hold_off_s
    contender = Contender(kept)
    await never(hosts, [contender], 1, max(0, hold_off_s - 1))
    await hosts.until(lambda: contender.holds, 2)


@pytest.mark.simulation(seed=1, count=2)
async def test_a_second_heal_shortens_the_hold_off_only_if_it_is_asked_to(hosts: SimulatedHosts) -> None:
    kept, discarded = await split_brain(hosts)
    await heal(discarded, kept, hold_off_s=3600)
    contender = Contender(kept)
    await hosts.until(lambda: hosts.clusters() == {kept.cluster_id})
    assert (await heal(discarded, kept))["hold_off_s"] > 3500 and not contender.holds
    assert (await heal(discarded, kept, hold_off_s=0))["hold_off_s"] == 0
    await hosts.until(lambda: contender.holds, 1)


@pytest.mark.simulation(seed=1, count=2)
async def test_heal_keeps_a_longer_hold_off_while_it_dissolves_a_cluster(hosts: SimulatedHosts) -> None:
    backup, (restored, stray) = await lost_cluster(hosts), hosts.by_name.values()
    await found_alone(stray)
    await stray.write("stray")
    hosts.network.heal()
    await restore(restored, backup, hold_off_s=100)
    assert (await heal(restored, restored, hold_off_s=0))["hold_off_s"] > 90


@pytest.mark.simulation(seed=1, count=2)
async def test_heal_refuses_an_impossible_hold_off_before_it_dissolves_anything(hosts: SimulatedHosts) -> None:
    kept, discarded = await split_brain(hosts)
    for seconds in (-1, 3601, float("nan")):
        with pytest.raises(InvalidArgument, match="between 0 and 3600"):
            await heal(discarded, kept, hold_off_s=seconds)
    assert replica_of(discarded).machine.state.ending is None


@pytest.mark.simulation(seed=1, count=2)
async def test_a_copy_acknowledges_no_write_beside_its_original_after_a_restart(
    hosts: SimulatedHosts,
) -> None:
    original, copy = hosts.by_name.values()
    await found_alone(original)
    hosts.network.heal()
    await restore(copy, await back_up(original))
    await trio.sleep(30)
    await copy.kill()
    copy.start()
    await hosts.until(lambda: copy.session is not None)
    with trio.move_on_after(20):
        await copy.write("late")
    assert not copy.acknowledged


@pytest.mark.simulation(seed=1, count=2)
async def test_a_copy_below_its_expect_serves_soon_after_its_original_has_stopped(hosts: SimulatedHosts) -> None:
    original, copy = hosts.by_name.values()
    await found_alone(original)
    hosts.network.heal()
    copy.options["expect"] = 3
    await restore(copy, await back_up(original))
    await hosts.until(lambda: copy.rivals == 1)
    await original.kill()
    await hosts.until(lambda: not replica_of(copy).availability.gate.reason, 60)


@pytest.mark.simulation(seed=1, count=2)
async def test_heal_shortens_a_hold_off_once_the_original_has_stopped(hosts: SimulatedHosts) -> None:
    original, copy = hosts.by_name.values()
    await found_alone(original)
    hosts.network.heal()
    await restore(copy, await back_up(original), hold_off_s=3000)
    await trio.sleep(10)
    await original.kill()
    await trio.sleep(35)
    assert (await copy.namespace.administration.call("heal", {"hold_off_s": 0}))["hold_off_s"] == 0
