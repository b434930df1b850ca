"""A query sees the current cluster time on every replica, and never a time that is inconsistent with the state."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import pytest

from tauraft.fsm import FSM, Command, Context, Query, QueryContext, Table, answers, applies
from tauraft.server.replica.replica import Replica
from tests.primitives.harness import SECOND_NS, Harness
from tests.server.replica.cluster import Cluster

HEARTBEAT_NS = SECOND_NS // 10
CANDLES = "test.candles"


@dataclass(frozen=True, slots=True)
class Light(Command[None], fsm=CANDLES):
    name: str
    for_ns: int
    clock: Literal["cluster", "wall"]


@dataclass(frozen=True, slots=True)
class GoOut(Command[None], fsm=CANDLES):
    name: str


@dataclass(frozen=True, slots=True)
class Left(Query[int | None], fsm=CANDLES):
    """Returns the time until the candle goes out, or None if it is not burning."""

    name: str


class Candles(FSM, name=CANDLES, version=1):
    burning: Table[str, tuple[str, int]]

    @applies(Light)
    def light(self, command: Light, context: Context) -> None:
        end_ns = (context.now_ns if command.clock == "cluster" else context.wall_ns) + command.for_ns
        self.burning[command.name] = command.clock, end_ns
        context.schedule(command.name, end_ns, GoOut(command.name), clock=command.clock)

    @applies(GoOut)
    def go_out(self, command: GoOut, context: Context) -> None:
        del self.burning[command.name]

    @answers(Left)
    def left(self, query: Left, context: QueryContext) -> int | None:
        clock, end_ns = self.burning.get(query.name) or ("", 0)
        return end_ns - (context.now_ns if clock == "cluster" else context.wall_ns) if clock else None


def read_now_ns(cluster: Cluster, replica: Replica, seen_now_ns: int = 0) -> int:
    """Return the cluster time that a linearizable read on ``replica`` sees."""
    found: list[int] = []
    replica.intake.read_index(lambda index: found.append(replica.leading.now_of_reads_ns(seen_now_ns)))
    cluster.pump()
    (now_ns,) = found
    return now_ns


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster("ABC").start()
    cluster.elect("A")
    cluster.tick(60)  # plugins are active, and nothing else happens from here on
    return cluster


@pytest.mark.parametrize("reader", ["A", "B"])
def test_read_time_advances_without_writes(cluster: Cluster, reader: str) -> None:
    replica = cluster[reader]
    began, applied = read_now_ns(cluster, replica), replica.machine.applied_index
    cluster.tick(30)
    assert replica.machine.applied_index == applied
    passed_ns = read_now_ns(cluster, replica) - began
    assert abs(passed_ns - 30 * HEARTBEAT_NS) <= HEARTBEAT_NS


def test_read_time_is_monotonic_across_replicas(cluster: Cluster) -> None:
    last_ns = 0
    for reader in "ABCABCCBA":
        cluster.clock.now_ns += HEARTBEAT_NS // 20
        now_ns = read_now_ns(cluster, cluster[reader])
        assert now_ns >= last_ns
        last_ns = now_ns


def test_a_lagging_replica_reads_no_earlier_time_than_the_client_has_seen(cluster: Cluster) -> None:
    cluster.clock.now_ns += HEARTBEAT_NS // 2
    seen_ns = read_now_ns(cluster, cluster["A"])
    assert cluster["B"].leading.now_of_reads_ns(0) < seen_ns, "no heartbeat has told it since"
    assert cluster["B"].leading.now_of_reads_ns(seen_ns) == seen_ns
    assert cluster["B"].leading.now_of_reads_ns(1 << 62) < seen_ns, "nobody has seen that"


@pytest.mark.parametrize("clock", ["cluster", "wall"])
def test_read_time_stays_before_a_deadline_until_its_timer_fires(clock: Literal["cluster", "wall"]) -> None:
    harness = Harness(Candles)
    harness.open().run(Light("one", 5 * SECOND_NS, clock))
    lit_ns = harness.now_ns

    def left_ns(after_s: int) -> int | None:
        machine = harness.machine
        found: int | None = machine.runner.answer(
            Left("one"), machine.runner.now_of_reads_ns(lit_ns + after_s * SECOND_NS)
        )
        return found

    assert left_ns(2) == 3 * SECOND_NS
    assert left_ns(6) == 1, "it is due, and burns here until an entry puts it out"
    harness.advance(6)
    assert left_ns(6) is None
