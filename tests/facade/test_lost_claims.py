"""Tests that a lost claim costs no other work, and that only an ``Ack`` that has run counts (SAFETY 80 and 81)."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import ClassVar

import pytest

from tauraft import Compare, errors
from tauraft.commands import Ack, Get, Put
from tauraft.facade.hold_tracking.hold_commands import may_have_run, may_write_without, parse
from tauraft.fsm import Command
from tauraft.handle import despite_lost_holds, encode_part
from tauraft.testing import MemoryCluster, SimulatedCluster
from tauraft_primitives.kv.transaction import Transaction

TRUE, FALSE = [], [Compare("missing", "exists", "==", True)]
PUT = Put("k", b"")


@pytest.fixture
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


def claim(cluster, id, **options):
    cluster.queue("q").put(b"", id=id)
    return cluster.queue("q", **options).claim()


def interrupt(cluster, job):
    with despite_lost_holds(), suppress(errors.StaleClaim):
        cluster.queue("q").cancel(job.id, interrupt=True)
        job.extend(30)
    assert job.lost.wait(5)


@contextmanager
def lost_claim(cluster):
    with claim(cluster, "lost") as job:
        interrupt(cluster, job)
        yield job


def test_each_claim_of_a_batch_can_finish_although_two_are_lost(cluster):
    with ExitStack() as stack:
        jobs = [stack.enter_context(claim(cluster, id)) for id in "abc"] + [claim(cluster, "d")]
        interrupt(cluster, jobs[0])
        interrupt(cluster, jobs[2])
        for job in jobs:
            cluster.transaction(Put(job.id, b""), Ack(job.token))
    assert all(map(cluster.kv.get, "abcd"))


def test_a_lost_claim_cannot_write_with_the_ack_of_another_queues_item(cluster):
    (vouchers := cluster.queue("vouchers")).put(b"", id="a")
    with vouchers.claim() as voucher, lost_claim(cluster), pytest.raises(errors.StaleClaim):
        cluster.transaction(PUT, Ack(voucher.token))
    assert (cluster.kv.get("k"), vouchers.get("a").state) == (None, "ready")


@pytest.mark.parametrize("background_ack", [False, True])
@pytest.mark.parametrize("send", ["submit", "submit_soon"])
def test_an_item_whose_work_was_refused_is_delivered_again(cluster, send, background_ack):
    with claim(cluster, "a", background_ack=background_ack), lost_claim(cluster), pytest.raises(errors.StaleClaim):
        getattr(cluster, send)(PUT)
    assert cluster.queue("q").get("a").state == "ready"


def test_a_lost_claim_does_not_acknowledge_its_own_refused_work():
    with SimulatedCluster(replicas=1) as simulated:
        client = simulated.client()
        (queue := client.queue("q")).put(b"", id="a")
        with queue.claim(visibility=3):
            simulated.kill(0)  # the cluster's time stops, so the claim expires only in this process
            simulated.advance(3.1)
            simulated.restart(0)
            with pytest.raises(errors.StaleClaim):
                client.submit(PUT)
        assert queue.get("a").state == "ready"


def test_a_loss_without_a_refusal_does_not_return_other_items(cluster):
    with claim(cluster, "a"), lost_claim(cluster):
        pass
    assert cluster.queue("q").len() == 0


@pytest.mark.parametrize(
    "ack",
    [
        lambda cluster, job: job.ack(),
        lambda cluster, job: cluster.submit_soon(Ack(job.token)),
        lambda cluster, job: cluster.kv.transaction(when=TRUE, then=[PUT, Ack(job.token)]),
    ],
)
def test_an_explicit_acknowledgement_counts_after_a_refusal(cluster, ack):
    outer, job = claim(cluster, "lost"), claim(cluster, "a")
    with outer, job:
        interrupt(cluster, outer)
        with pytest.raises(errors.StaleClaim):
            cluster.submit(PUT)
        ack(cluster, job)
    assert cluster.queue("q").len() == 0


def test_a_lost_lock_refuses_a_write_beside_an_acknowledgement_but_not_the_acknowledgement(cluster):
    job = claim(cluster, "a")
    with suppress(errors.LockLost), cluster.lock("x"):
        cluster.lock("x").break_("test")
        with pytest.raises(errors.LockLost):
            cluster.transaction(PUT, Ack(job.token))
        cluster.submit(Ack(job.token))
    assert cluster.queue("q").len() == 0


def test_the_acknowledgement_of_an_unknown_token_exempts_nothing(cluster):
    with lost_claim(cluster) as job, pytest.raises(errors.StaleClaim, match="Nothing was sent"):
        cluster.transaction(PUT, Ack(job.token + 1))


def test_a_client_may_ask_for_metrics_in_a_lost_block():
    with SimulatedCluster(replicas=1) as simulated, lost_claim(client := simulated.client()):
        assert client.metrics() == ()  # a simulated node has none


# Each case has a transaction, whether its Ack runs, and whether every path that writes has the Ack.
BRANCHES = {
    "taken": (lambda ack: Transaction(TRUE, [PUT, ack]), True, True),
    "not taken": (lambda ack: Transaction(FALSE, [PUT, ack], [Get("k")]), False, True),
    "otherwise": (lambda ack: Transaction(FALSE, [PUT], [ack]), True, False),
    "in both": (lambda ack: Transaction(FALSE, [ack], [PUT, ack]), True, True),
    "other branch writes": (lambda ack: Transaction(FALSE, [ack], [PUT]), False, False),
    "nested": (lambda ack: Transaction(TRUE, [Transaction(TRUE, [PUT, ack])]), True, True),
    "nested beside a write": (lambda ack: Transaction(TRUE, [PUT, Transaction(FALSE, [ack])]), False, False),
    "nested in both": (lambda ack: Transaction(TRUE, [PUT, Transaction(FALSE, [ack], [ack])]), True, True),
    "beside a nested write": (lambda ack: Transaction(TRUE, [Transaction(FALSE, [], [PUT]), ack]), True, True),
}


@pytest.mark.parametrize("send", ["submit", "submit_soon", "transaction"])
def test_check_passes_again_only_if_the_acknowledgement_did_not_run(cluster, send):
    for name, (make, runs, _) in BRANCHES.items():
        with claim(cluster, name) as job:
            getattr(cluster, send)(make(Ack(job.token)).command)
            cluster.kv.get("k")  # this waits for a background command
            with pytest.raises(errors.StaleClaim) if runs else nullcontext():
                job.check()


def test_a_lost_block_is_exempt_only_if_every_path_that_writes_acknowledges(cluster):
    for name, (make, _, is_fenced) in BRANCHES.items():
        with claim(cluster, name) as job:
            interrupt(cluster, job)
            with nullcontext() if is_fenced else pytest.raises(errors.StaleClaim, match="Nothing was sent"):
                cluster.submit(make(Ack(job.token)).command)


def test_a_block_is_still_refused_after_an_acknowledgement_that_did_not_run(cluster):
    with claim(cluster, "a") as job:
        cluster.kv.transaction(when=FALSE, then=[Ack(job.token)])
        interrupt(cluster, job)
        with pytest.raises(errors.StaleClaim):
            cluster.submit(PUT)


@dataclass(frozen=True)
class Wrapper(Command[None], fsm="test.wrapper"):
    encoded_parts: ClassVar[tuple[str, ...]] = ("parts",)
    parts: tuple[bytes, ...]


def test_the_parts_of_a_plugins_command_may_or_may_not_run():
    ack = encode_part(Ack(1))
    whole = parse(Wrapper((ack, b"", b"\xc1")), b"whole")
    assert ack in may_have_run(whole, b"")
    assert may_write_without(whole, {ack}, {ack})


def test_a_refused_leave_frees_the_place_in_a_double_barrier(cluster):
    barrier = cluster.double_barrier("b", 1)
    barrier.enter()
    with lost_claim(cluster), pytest.raises(errors.StaleClaim):
        barrier.leave()
    barrier.enter(timeout=0)


def test_a_refusal_after_a_barriers_action_breaks_the_barrier(cluster):
    with claim(cluster, "a") as job, pytest.raises(errors.StaleClaim):
        (barrier := cluster.cyclic_barrier("b", 1, action=lambda: interrupt(cluster, job))).wait()
    assert barrier.info().broken
