"""Tests ``queue(background_ack=True)`` against a replica that can delay acknowledgements (SAFETY 78)."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import trio

import tauraft
from tauraft import errors
from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives
from tauraft.facade.caller import AsyncCaller
from tauraft.facade.primitives import AsyncPrimitives
from tauraft.server.service.connections import failure
from tauraft.server.state_machine.batch import Item
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues import _blocking as handles
from tauraft_primitives.queues.messages import Ack
from tests.server.service.machine_replica import MachineHost, MachineReplica

NAMESPACE = "/raft/test"


class DelayingReplica(MachineReplica):
    """While ``delayed`` is a list, acknowledgements are kept in it, and later commands enter the log first."""

    delayed: list[Item] | None = None

    def propose(self, items: Sequence[Item]) -> None:
        if self.delayed is not None:
            acks = [item for item in items if isinstance(self.decode(item.payload), Ack)]
            self.delayed += acks
            items = [item for item in items if item not in acks]
        super().propose(items)


class Rig:
    """A worker's cluster object, and a second one that shows what the cluster has applied."""

    def __init__(self, host: Any, worker: Primitives, observer: Primitives) -> None:
        self.host, self.worker, self.observer = host, worker, observer
        self.queue = worker.queue("q", background_ack=True)

    def finish_one(self) -> str:
        with self.queue.claim() as job:
            return job.id

    def state_of(self, id: str) -> str:
        found = self.observer.queue("q").get(id)
        assert found is not None
        return found.state

    def in_engine(self, call: Callable[[], Any]) -> Any:
        return self.observer._caller.look(lambda host: call(), None)

    def wait_until(self, is_so: Callable[[], object]) -> None:
        give_up = self.observer.now() + 5
        while not self.in_engine(is_so):
            assert self.observer.now() < give_up

    def has_early_command(self) -> bool:
        return bool(self.worker._caller.session.order.early)

    def deliver_acks(self) -> None:
        def deliver() -> None:
            replica = self.host.replica
            delayed, replica.delayed = replica.delayed, None
            replica.propose(delayed or ())

        self.observer.barrier()  # whatever the worker has sent is applied first
        self.in_engine(deliver)


def make_host() -> MachineHost:
    host = MachineHost([KeyValue, Queues])
    host.make_replica = DelayingReplica
    return host


@pytest.fixture
def rig() -> Iterator[Rig]:
    """Return a rig that delays acknowledgements, with the items "a" and "b" in one group."""
    host = make_host()
    worker, observer = (Primitives(NAMESPACE, Caller(host.open, timeout=5, session_ttl=10, label="t")) for _ in "12")
    with observer, worker:
        rig = Rig(host, worker, observer)
        for id in "ab":
            rig.queue.put(b"", id=id, group="g")
        rig.host.replica.delayed = []
        yield rig
        rig.deliver_acks()


def warnings_of(rig: Rig, caplog: pytest.LogCaptureFixture) -> list[str]:
    """Wait for a warning about an acknowledgement, which another thread logs, and return all such warnings."""

    def found() -> list[str]:
        records = [one for one in caplog.records if one.levelno == logging.WARNING]
        return [one.getMessage() for one in records if "acknowledgement" in one.getMessage()]

    rig.wait_until(found)
    return found()


def test_the_acknowledgement_is_sent_although_no_claim_follows(rig: Rig) -> None:
    assert rig.state_of(rig.finish_one()) == "claimed"
    rig.deliver_acks()
    assert rig.state_of("a") == "acked"


def test_the_next_claim_is_sent_before_the_acknowledgement_is_answered(rig: Rig) -> None:
    rig.finish_one()
    with ThreadPoolExecutor() as pool:
        second = pool.submit(rig.finish_one)
        rig.wait_until(rig.has_early_command)
        assert rig.state_of("a") == "claimed"
        rig.deliver_acks()
        assert second.result() == "b"


def test_a_put_of_the_same_id_waits_for_a_late_acknowledgement(rig: Rig) -> None:
    rig.finish_one()
    with ThreadPoolExecutor() as pool:
        put = pool.submit(rig.queue.put, b"again", id="a")
        rig.wait_until(lambda: put.done() or rig.has_early_command())
        rig.deliver_acks()
        assert not put.result().duplicate
    assert rig.state_of("a") == "ready"


def test_a_command_that_times_out_behind_an_acknowledgement_is_not_applied(rig: Rig) -> None:
    rig.finish_one()
    with pytest.raises(errors.Unavailable) as raised:
        rig.worker.kv.put("k", b"", timeout=0.01)
    rig.deliver_acks()
    assert (raised.value.outcome, rig.worker.kv.get("k")) == ("not-applied", None)


@pytest.mark.parametrize("timeout", [0, 0.01])
def test_a_claim_behind_a_late_acknowledgement_gets_the_next_item_of_the_group(rig: Rig, timeout: float) -> None:
    rig.finish_one()
    with ThreadPoolExecutor() as pool:
        claim = pool.submit(rig.worker.queue("q").claim, timeout=timeout)  # through a handle without the option
        rig.wait_until(lambda: claim.done() or rig.has_early_command())
        rig.deliver_acks()
        job = claim.result()
    job.ack()
    assert job.id == "b"


def test_a_worker_that_has_drained_the_queue_gets_queue_empty(rig: Rig) -> None:
    rig.deliver_acks()
    assert [rig.finish_one(), rig.finish_one()] == ["a", "b"]
    with pytest.raises(errors.QueueEmpty):
        rig.finish_one()
    assert rig.queue.len() == 0


def test_a_refused_ack_is_logged_and_does_not_block_later_commands(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    rig.finish_one()
    rig.observer.queue("q").delete()
    rig.deliver_acks()
    rig.worker.kv.put("k", b"")
    (warning,) = warnings_of(rig, caplog)
    assert "item 'a' in queue 'q' was not confirmed" in warning and "another worker may have the item" in warning


def test_a_put_in_the_next_session_waits_for_the_acknowledgement_of_a_lost_one(rig: Rig) -> None:
    rig.finish_one()
    rig.wait_until(lambda: rig.host.replica.delayed)
    rig.in_engine(rig.worker._caller.session._expire)
    rig.wait_until(lambda: len(rig.host.replica.delayed) > 1)
    with ThreadPoolExecutor() as pool:
        put = pool.submit(rig.queue.put, b"again", id="a")
        rig.wait_until(lambda: put.done() or rig.has_early_command())
        rig.deliver_acks()
        assert not put.result().duplicate
    assert rig.state_of("a") == "ready"


@pytest.mark.parametrize("refusal", [errors.Overloaded("the queue is full"), errors.Suspended("the disk is full")])
def test_an_acknowledgement_that_the_replica_cannot_accept_is_sent_again(rig: Rig, refusal: Any) -> None:
    rig.finish_one()
    rig.wait_until(lambda: rig.host.replica.delayed)

    def refuse() -> None:
        replica = rig.host.replica
        ack, replica.delayed = replica.delayed[0], None
        pending = rig.host.service._commands._drop((ack.session, ack.sequence))
        pending.end.deliver(failure(0, ack.session, ack.sequence, error=refusal))

    rig.in_engine(refuse)
    assert not rig.queue.put(b"again", id="a").duplicate


def test_the_limit_of_unanswered_commands_does_not_drop_an_acknowledgement(rig: Rig) -> None:
    with rig.queue.claim():
        rig.worker._caller.session._max_unanswered = 0
    rig.deliver_acks()
    assert rig.state_of("a") == "acked"


def test_a_block_waits_once_too_many_acknowledgements_are_unconfirmed(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handles, "MAX_UNCONFIRMED", 1)
    rig.queue.put(b"", id="c")

    def finish_two() -> str:
        with rig.queue.claim() as job:
            rig.finish_one()
        return job.id

    with ThreadPoolExecutor() as pool:
        second = pool.submit(finish_two)
        rig.wait_until(lambda: len({ack.sequence for ack in rig.host.replica.delayed}) == 2)
        rig.observer.barrier()
        assert not second.done()
        rig.deliver_acks()
        assert second.result() == "a"
    assert not handles._unconfirmed[rig.worker]


def test_the_block_of_an_expired_claim_still_raises(rig: Rig) -> None:
    rig.deliver_acks()
    with pytest.raises(errors.StaleClaim), rig.queue.claim() as job:
        rig.observer.queue("q").delete()
        job._tenure.lose()
        assert job.lost.wait(5)


def test_a_block_that_raises_returns_its_item(rig: Rig) -> None:
    with pytest.raises(KeyError), rig.queue.claim():
        raise KeyError
    assert rig.state_of("a") == "delayed"


def test_close_waits_for_a_late_acknowledgement(rig: Rig) -> None:
    rig.finish_one()
    session = rig.worker._caller.session
    with ThreadPoolExecutor() as pool:
        closed = pool.submit(rig.worker.close)
        rig.wait_until(lambda: session._close_done or closed.done())
        for _ in range(5):  # a close that does not wait needs two round trips
            rig.observer.barrier()
        rig.deliver_acks()
        closed.result()
    assert rig.state_of("a") == "acked"


async def test_a_task_that_is_cancelled_as_its_block_ends_still_acknowledges() -> None:
    caller = AsyncCaller(make_host().open, timeout=5, session_ttl=10, label="t")
    async with AsyncPrimitives(NAMESPACE, caller) as cluster:
        queue = cluster.queue("q", background_ack=True)
        await queue.put(b"")
        with trio.CancelScope() as scope:
            async with queue.claim():
                scope.cancel()
        assert not scope.cancelled_caught and await queue.len() == 0


def test_background_ack_must_be_a_bool(rig: Rig) -> None:
    with pytest.raises(TypeError, match="background_ack must be bool, not str"):
        rig.worker.queue("q", background_ack="no")  # type: ignore[arg-type]


@pytest.mark.slow
def test_a_process_that_exits_right_after_the_block_has_acknowledged(tmp_path: Path) -> None:
    program = f"""
import tauraft
cluster = tauraft.Cluster("/raft/exit", data_dir={str(tmp_path)!r}, force_bootstrap=True, discovery=[])
cluster.start()
queue = cluster.queue("q", background_ack=True)
queue.put(b"", id="a")
with queue.claim():
    pass
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
    with tauraft.Cluster("/raft/exit", data_dir=tmp_path, discovery=[]) as cluster:
        found = cluster.queue("q").get("a")
    assert found is not None and found.state == "acked"
