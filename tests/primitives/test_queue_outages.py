"""Tests what an outage and a step of the wall clock do to the items of a queue. Covers: SAFETY 123."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tauraft import errors
from tauraft.server.state_machine import Behind
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues.messages import (
    Ack,
    CancelItem,
    Claimed,
    Enqueue,
    Extend,
    ItemInfo,
    Length,
    Nack,
    Peek,
    Pop,
    Stats,
    TakeItems,
)
from tests.primitives.harness import WALL_START_NS, Harness, Reply, SessionOf

HOUR_S = 3_600
START = datetime.fromtimestamp(WALL_START_NS // 10**9, UTC)


def put_expiring(session: SessionOf, count: int, queue: str = "other") -> None:
    for _ in range(count // 100):
        session.run(Enqueue(queue, b"", ttl=1, more=(b"",) * 99))


def take(session: SessionOf, **options: Any) -> Reply[tuple[Claimed, ...]]:
    return session.run(TakeItems("q", **{"count": 10, "visibility": 30, "wait": False, **options}))


def ids(reply: Reply[tuple[Claimed, ...]]) -> list[str]:
    return [claimed.id for claimed in reply.value]


def info(replica: Harness, id_: str) -> ItemInfo:
    found = replica.query(Peek("q", id_))
    assert found is not None
    assert found.info is not None
    return found.info


@pytest.fixture
def replica() -> Harness:
    return Harness(Queues)


@pytest.fixture
def alice(replica: Harness) -> SessionOf:
    return replica.open()


@pytest.mark.slow
def test_puts_and_claims_are_right_behind_thousands_of_overdue_timers(replica: Harness, alice: SessionOf) -> None:
    put_expiring(alice, 2_000)
    alice.run(Enqueue("q", b"", "done", dedupe_for=60))
    alice.run(Ack(take(alice).value[0].token))
    for id_ in ("expired", "put again", "cancelled"):
        alice.run(Enqueue("q", b"", id_, ttl=60))
    alice.run(Enqueue("q", b"", "kept", ttl=2 * HOUR_S))
    replica.stop(HOUR_S)
    assert not alice.run(Enqueue("q", b"", "done")).value.duplicate
    assert not alice.run(Enqueue("q", b"", "put again")).value.duplicate
    assert alice.run(CancelItem("q", "cancelled")).value.previous_state == "expired"
    assert (info(replica, "kept").age, info(replica, "kept").expires_in) == (HOUR_S, HOUR_S)
    assert ids(take(alice)) == ["kept", "done", "put again"]
    assert len(replica.machine.system.data_timers) > 1_000


def test_a_claim_outlasts_a_stop_and_is_renewed_at_once(replica: Harness, alice: SessionOf) -> None:
    put_expiring(alice, 300)
    alice.run(Enqueue("q", b"", "a"))
    token = take(alice).value[0].token
    replica.stop(HOUR_S)
    assert info(replica, "a").due_in == 30
    assert alice.run(Extend((token,), 30)).value == (token,)
    assert alice.run(Ack(token)).is_done


def test_a_try_waits_for_the_delays_that_ended_during_a_stop(replica: Harness, alice: SessionOf) -> None:
    put_expiring(alice, 300)
    alice.run(Enqueue("q", b"", "retried"))
    alice.run(Nack(take(alice).value[0].token, 60))
    alice.run(Enqueue("q", b"", "delayed", delay=60))
    replica.stop(HOUR_S)
    reply = take(alice)
    replica.advance(1)
    assert ids(reply) == ["retried", "delayed"]


def test_a_pop_waits_for_the_delays_that_ended_during_a_stop(replica: Harness, alice: SessionOf) -> None:
    put_expiring(alice, 300)
    alice.run(Enqueue("q", b"", "delayed", delay=60))
    replica.stop(HOUR_S)
    reply = alice.run(Pop("q"))
    replica.advance(1)
    assert reply.value is not None and reply.value.id == "delayed"


@pytest.mark.parametrize("wait", [True, False])
def test_a_ready_item_passes_overdue_ones_except_in_its_group(replica: Harness, alice: SessionOf, wait: bool) -> None:
    put_expiring(alice, 300)
    alice.run(Enqueue("q", b"", "delayed", delay=60, group="g"))
    alice.run(Enqueue("q", b"", "behind it", group="g"))
    alice.run(Enqueue("q", b"", "ready"))
    replica.stop(HOUR_S)
    assert ids(take(alice, wait=wait)) == ["ready"]


def test_a_waiting_claim_gets_an_item_before_all_overdue_timers_have_fired(replica: Harness, alice: SessionOf) -> None:
    alice.run(Enqueue("q", b"", delay=60, more=(b"",) * 999))
    replica.stop(HOUR_S)
    assert len(take(alice, wait=True).value) == 10
    assert len(replica.machine.system.data_timers) > 500


def test_a_waiting_worker_gets_no_item_that_became_due_and_expired(replica: Harness, alice: SessionOf) -> None:
    alice.run(Enqueue("q", b"", "a", delay=5, ttl=10))
    reply = take(alice, wait=True)
    replica.stop(HOUR_S)
    assert not reply.is_done
    assert info(replica, "a").state == "expired"


def test_counts_wait_for_overdue_timers(replica: Harness, alice: SessionOf) -> None:
    put_expiring(alice, 300, "q")
    replica.stop(HOUR_S)
    with pytest.raises(Behind):
        replica.machine.runner.answer(Length("q"), can_wait=True)
    reply = alice.run(Stats("q"))
    replica.advance(1)
    assert reply.value.ready == 0


def test_the_rise_from_level_7_moves_all_timers_but_those_of_claims() -> None:
    replica = Harness(Queues, level=7)
    alice = replica.open()
    alice.run(Enqueue("q", b"", "done", dedupe_for=60))
    alice.run(Enqueue("q", b"", "claimed"))
    alice.run(Ack(take(alice).value[0].token))
    alice.run(Enqueue("q", b"", "delayed", delay=60))
    alice.run(Enqueue("q", b"", "expiring", ttl=60))
    replica.raise_level(8)
    replica.stop(HOUR_S)
    assert [info(replica, id_).state for id_ in ("claimed", "delayed", "expiring")] == ["claimed", "ready", "expired"]
    assert not alice.run(Enqueue("q", b"", "done")).value.duplicate


def test_an_item_is_due_at_its_date(replica: Harness, alice: SessionOf) -> None:
    alice.run(Enqueue("q", b"", "past", at=START - timedelta(days=1)))
    alice.run(Enqueue("q", b"", "soon", at=START + timedelta(hours=2)))
    alice.run(Enqueue("q", b"", "never", at=datetime(9999, 1, 1, tzinfo=UTC)))
    replica.stop(HOUR_S)
    assert info(replica, "soon").due_in == HOUR_S
    assert ids(take(alice)) == ["past"]
    replica.advance(1, wall_seconds=HOUR_S)
    assert ids(take(alice)) == ["soon"]


def test_an_item_keeps_its_date_when_the_clock_is_set_back(replica: Harness, alice: SessionOf) -> None:
    alice.run(Enqueue("q", b"", "a", at=START + timedelta(seconds=10)))
    replica.set_wall_back(100)
    assert (info(replica, "a").state, info(replica, "a").due_in) == ("delayed", 110)
    replica.advance(109)
    assert ids(take(alice)) == []
    replica.advance(1)
    assert ids(take(alice)) == ["a"]


@pytest.mark.parametrize("options", [{"at": START.replace(tzinfo=None)}, {"at": START, "delay": 1}])
def test_an_ambiguous_date_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"time zone|not both"):
        Enqueue("q", b"", **options)
