"""Tests ``queue.ack_many``. Covers: SAFETY 76."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tauraft import Queue, errors
from tauraft.testing import MemoryCluster


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as made:
        yield made


@pytest.fixture
def queue(cluster: MemoryCluster) -> Queue:
    queue = cluster.queue("q")
    for id in "abc":
        queue.put(b"", id=id)
    return queue


def states(queue: Queue) -> list[str]:
    return [queue.get(id).state for id in "abc"]


def test_a_batch_takes_one_revision_and_ends_its_claims(cluster: MemoryCluster, queue: Queue) -> None:
    claims = queue.claim_many(3)
    before = cluster.queue("other").put(b"").revision
    cluster.queue("q").ack_many(iter([*claims, claims[0]]))
    assert cluster.queue("other").put(b"").revision == before + 2
    assert states(queue) == ["acked"] * 3
    for claim in claims:
        with pytest.raises(errors.StaleClaim):
            claim.check()


def test_an_empty_batch_sends_nothing(queue: Queue) -> None:
    before = queue.put(b"").revision
    queue.ack_many([])
    assert queue.put(b"").revision == before + 1


def test_an_expired_claim_raises_and_the_others_are_acknowledged(cluster: MemoryCluster, queue: Queue) -> None:
    claims = [queue.claim(visibility=1), *queue.claim_many(2)]
    cluster.advance(2)
    successor = queue.claim()
    with pytest.raises(errors.StaleClaim, match=r"1 of the claims .* \('a'\)") as raised:
        queue.ack_many(claims)
    assert raised.value.outcome == "unknown"
    assert states(queue) == ["claimed", "acked", "acked"]
    successor.ack()


def test_a_claim_that_was_returned_raises_and_the_others_are_acknowledged(queue: Queue) -> None:
    claims = queue.claim_many(3)
    claims[1].nack()
    with pytest.raises(errors.StaleClaim, match=r"\('b'\)"):
        queue.ack_many(claims)
    assert states(queue) == ["acked", "ready", "acked"]


def test_a_batch_can_end_a_claim_inside_its_block(queue: Queue) -> None:
    claims = queue.claim_many(3)
    with claims[0]:
        queue.ack_many(claims)
    assert states(queue) == ["acked"] * 3


def test_a_claim_of_another_queue_or_cluster_refuses_the_whole_batch(cluster: MemoryCluster, queue: Queue) -> None:
    claims = queue.claim_many(3)
    with MemoryCluster() as elsewhere:
        for other in (cluster.queue("other"), elsewhere.queue("q")):
            other.put(b"")
            foreign = other.claim()
            with pytest.raises(errors.InvalidArgument, match="must come from queue 'q'"):
                queue.ack_many([*claims, foreign])
            foreign.ack()
    assert states(queue) == ["claimed"] * 3
    queue.ack_many(claims)


def test_a_wrong_argument_leaves_the_claims_valid(queue: Queue) -> None:
    claim = queue.claim()
    for wrong in (claim, [claim, claim.token]):
        with pytest.raises(TypeError, match="claims must"):
            queue.ack_many(wrong)
    with pytest.raises(errors.InvalidArgument, match="claims"):
        queue.ack_many([claim] * 1_001)
    claim.ack()
