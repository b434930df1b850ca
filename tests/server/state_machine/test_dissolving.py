"""Tests when a cluster may dissolve into another one, and that such clusters never form a cycle. Covers: SAFETY 9."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import pytest

from tauraft.formation.rivals import Outcome, Side, meet
from tauraft.fsm import Command
from tauraft.protocol.system import Dissolve, Keep, UseToken
from tauraft.server.state_machine.tables import Decision
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.queues.messages import Declare
from tests.primitives.harness import Harness

pytestmark = pytest.mark.untimed

OTHER = b"o" * 16


def test_commands_after_dissolve_have_no_effect() -> None:
    cluster = Harness(KeyValue)
    client = cluster.open()
    cluster.system(Dissolve(OTHER, ()))
    late = client.run(Put("late", b"1"))
    assert not late.is_done, "its client sends it to the other cluster"
    assert cluster.query(Get("late")) is None
    cluster.restore()
    cluster.system(Dissolve(b"x" * 16, ()))
    assert cluster.machine.state.ending is not None and cluster.machine.state.ending.into == OTHER


def test_a_write_prevents_dissolve_but_a_declaration_does_not_count_as_data() -> None:
    cluster = Harness(KeyValue, Queues)
    client = cluster.open()
    client.run(Declare("mail", 3))
    assert not cluster.machine.state.has_data
    client.run(Put("early", b"1"))
    cluster.system(Dissolve(OTHER, ()))
    assert cluster.machine.state.ending is None and client.run(Put("later", b"1")).is_done


@pytest.mark.parametrize(
    ("level", "expires_s", "stays"), [(4, 1 << 62, True), (3, 1 << 62, False), (4, 1 << 32, False)]
)
def test_a_revoked_api_token_keeps_the_cluster_and_a_revoked_join_token_does_not(
    level: int, expires_s: int, stays: bool
) -> None:
    cluster = Harness(KeyValue, level=level)
    cluster.system(UseToken("token", expires_s))
    cluster.restore()
    cluster.system(Dissolve(OTHER, ()))
    assert (cluster.machine.state.ending is None) == stays


def test_a_cluster_with_data_dissolves_only_by_the_newest_operator_decision() -> None:
    cluster = Harness(KeyValue)
    cluster.open().run(Put("key", b"1"))
    before = cluster.machine.state.revision
    cluster.system(Keep(2, OTHER, before + 1_000))
    assert cluster.machine.state.revision == before + 1_000
    cluster.system(Keep(1, b"x" * 16, 0))
    for late in (Dissolve(b"x" * 16, (), 1), Dissolve(OTHER, (), 1), Dissolve(OTHER, ())):
        cluster.system(late)
        assert cluster.machine.state.ending is None
    cluster.system(Dissolve(OTHER, (), 2))
    assert cluster.machine.state.ending is not None and cluster.machine.state.ending.had_data


class Clusters:
    """Several clusters with the same namespace. Commands sent to them may be delayed, duplicated or lost."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.logs = {bytes([number]) * 16: Harness(KeyValue) for number in range(random.randint(2, 4))}
        self.was_pristine = dict.fromkeys(self.logs, True)  # each cluster's state as the others last saw it
        self.sent: list[tuple[bytes, Command[None]]] = []

    def newest(self, cluster: bytes) -> Decision:
        return self.logs[cluster].machine.system.decisions.get(0) or Decision(0, b"")

    def send(self, cluster: bytes, command: Command[None]) -> None:
        self.sent.append((cluster, command))

    def arrive(self) -> None:
        if self.sent:
            cluster, command = self.random.choice(self.sent)
            self.logs[cluster].system(command)

    def meet(self, own: bytes, other: bytes) -> None:
        machine = self.logs[own].machine
        if meet(Side(own, machine.state.is_pristine), Side(other, self.was_pristine[other])) is Outcome.DISSOLVE:
            self.send(own, Dissolve(other, ()))

    def heal(self, keep: bytes, drop: bytes) -> Iterator[None]:
        """Follow the steps of ``administration.healing``. At each ``yield``, others may act or the heal may stop."""
        number = self.newest(drop).number + 1
        yield
        if self.logs[keep].machine.state.ending is not None:
            return
        number = max(number, self.newest(keep).number + 1)
        for cluster in (keep, drop):
            self.send(cluster, Keep(number, keep, 0))
            while self.newest(cluster) != Decision(number, keep):
                yield
        self.send(drop, Dissolve(keep, (), number))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(150))
def test_clusters_never_dissolve_into_each_other_in_a_cycle(seed: int) -> None:
    random = Random(seed)
    clusters = Clusters(random)
    healings: list[Iterator[None]] = []
    for _ in range(150):
        own, other = random.sample(sorted(clusters.logs), 2)
        match random.choice(("arrive", "arrive", "meet", "hear", "heal", "go on", "go on", "write")):
            case "arrive":
                clusters.arrive()
            case "meet":
                clusters.meet(own, other)
            case "hear":
                clusters.was_pristine[own] = clusters.logs[own].machine.state.is_pristine
            case "heal" if len(healings) < 4:
                healings.append(clusters.heal(own, other))
            case "go on" if healings:
                next(random.choice(healings), None)
            case "write" if random.random() < 0.1:
                clusters.logs[own].open().run(Put("key", b"1")) if clusters.logs[
                    own
                ].machine.state.ending is None else None
    for cluster in clusters.logs:
        followed = [cluster]
        while (ending := clusters.logs[followed[-1]].machine.state.ending) is not None:
            assert ending.into not in followed, "they dissolved in a circle"
            followed.append(ending.into)
