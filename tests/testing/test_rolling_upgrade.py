"""``SimulatedCluster.upgrade`` plays a rolling upgrade of a plugin, and explains one that fails."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tauraft import errors
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.testing import SimulatedCluster, UpgradeFailed

NAME = "acme.wallet"


@dataclass(frozen=True, slots=True)
class Deposit(Command[int], fsm=NAME):
    euros: int


class Euros(FSM, name=NAME, version=1):
    balances: Table[str, int]

    @applies(Deposit)
    def deposit(self, command: Deposit, context: Context) -> int:
        self.balances["mine"] = self.balances.get("mine", 0) + command.euros
        return self.balances["mine"]


class Cents(Euros, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        self.balances["mine"] *= 100

    @applies(Deposit)
    def deposit(self, command: Deposit, context: Context) -> int:
        return super().deposit(Deposit(100 * command.euros), context)


class BrokenCents(Cents, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        raise ValueError("no exchange rate")


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(plugins=[Euros]) as cluster:
        assert cluster.client().submit(Deposit(1)) == 1
        yield cluster


def test_the_old_version_serves_between_the_steps_and_the_new_one_afterwards(cluster: SimulatedCluster) -> None:
    client, leader, seen = cluster.client(), cluster.leader, []
    cluster.upgrade([Euros, Cents], after_each=lambda replica: seen.append((replica, client.submit(Deposit(1)))))
    assert sorted(replica for replica, _ in seen) == [0, 1, 2]
    assert seen[-1][0] == leader
    assert [balance for _, balance in seen[:2]] == [2, 3]
    assert cluster.active_version(NAME) == 2
    assert [cluster.client(replica).submit(Deposit(0)) for replica in range(3)] == [400] * 3


def test_an_installed_new_version_stays_hidden_until_the_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    metadata = tmp_path / "acme_wallet-2.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: acme-wallet\nVersion: 2.0\n", encoding="utf-8")
    (metadata / "entry_points.txt").write_text(f"[tauraft]\nwallet = {__name__}:Cents\n", encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    with SimulatedCluster() as cluster:
        assert cluster.client().submit(Deposit(1)) == 100
    with SimulatedCluster(plugins=[Euros]) as cluster:
        assert cluster.client().submit(Deposit(1)) == 1
        cluster.upgrade([Euros, Cents])
        assert cluster.client().submit(Deposit(0)) == 100


def test_a_partial_upgrade_activates_nothing_until_it_is_finished(cluster: SimulatedCluster) -> None:
    cluster.upgrade([Euros, Cents], replicas=[2, 0])
    cluster.restart(0)  # the replica keeps the upgraded plugins
    cluster.advance(10)
    assert cluster.active_version(NAME) == 1
    cluster.upgrade([Euros, Cents], replicas=[1])
    assert cluster.active_version(NAME) == 2


@pytest.mark.slow
def test_a_failing_upgrade_method_is_reported_and_can_be_repaired(cluster: SimulatedCluster) -> None:
    with pytest.raises(UpgradeFailed, match="ValueError: no exchange rate") as failed:
        cluster.upgrade([Euros, BrokenCents])
    assert failed.value.replica is None
    assert cluster.client().submit(Deposit(1)) == 2
    cluster.upgrade([Euros, Cents])
    assert cluster.client().submit(Deposit(1)) == 300


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_release_without_the_active_version_fails_at_the_first_replica_and_can_be_rolled_back(
    cluster: SimulatedCluster, has_snapshot: bool
) -> None:
    if has_snapshot:
        cluster.client(1).snapshot()
    with pytest.raises(UpgradeFailed, match=f"{NAME} version 1") as failed:
        cluster.upgrade([Cents], replicas=[1, 2, 0])
    assert failed.value.replica == 1
    assert isinstance(failed.value.__cause__, errors.PluginMissing)
    cluster.upgrade([Euros], replicas=[1])
    assert cluster.client(1).submit(Deposit(1)) == 2


@pytest.mark.slow
def test_a_replica_that_cannot_reach_the_others_fails_the_upgrade(cluster: SimulatedCluster) -> None:
    cluster.kill(1)
    cluster.kill(2)
    with pytest.raises(UpgradeFailed, match="replica 0 did not rejoin: it did not catch up"):
        cluster.upgrade([Euros, Cents], replicas=[0])


def test_bad_arguments_are_refused_before_any_replica_stops(cluster: SimulatedCluster) -> None:
    with pytest.raises(errors.InvalidOption):
        cluster.upgrade([Euros, Cents, BrokenCents])
    with pytest.raises(errors.InvalidArgument):
        cluster.upgrade([Euros, Cents], replicas=[0, 3])
    assert [node.lives for node in cluster.world.nodes if node.is_up] == [1, 1, 1]


def test_a_plugin_can_be_added_to_a_cluster_of_one() -> None:
    with SimulatedCluster(replicas=1) as cluster:
        assert cluster.active_version(NAME) is None
        cluster.upgrade([Euros])
        assert cluster.active_version(NAME) == 1


def test_an_edit_is_deployed_and_rolled_back_without_changing_earlier_results(cluster: SimulatedCluster) -> None:
    class WithBonus(FSM, name=NAME):
        balances: Table[str, int]

        @applies(Deposit)
        def deposit(self, command: Deposit, context: Context) -> int:
            self.balances["mine"] += command.euros + 10
            return self.balances["mine"]

    client = cluster.client()
    cluster.upgrade([WithBonus])
    assert client.submit(Deposit(1)) == 12
    cluster.upgrade([Euros])
    assert client.submit(Deposit(1)) == 13
