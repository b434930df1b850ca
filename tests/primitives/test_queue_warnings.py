"""Tests the warnings about items that a queue will never deliver."""

import pytest

from tauraft.testing import MemoryCluster


@pytest.mark.parametrize("is_rescheduled", [False, True])
@pytest.mark.parametrize(("delay", "is_dropped"), [(1, False), (2, True), (3, True)])
def test_a_delay_that_outlasts_the_ttl_is_logged_once(delay, is_dropped, is_rescheduled, caplog):
    with MemoryCluster() as cluster:
        queue = cluster.queue("mail")
        for _ in range(2):
            item = queue.put("late", ttl=2, delay=0 if is_rescheduled else delay)
            if is_rescheduled:
                queue.reschedule(item.id, delay)
        cluster.advance(delay + 0.1)
        assert queue.stats().ready == (0 if is_dropped else 2)
    assert caplog.text.count("expires before its delay ends") == is_dropped


@pytest.mark.parametrize(
    ("end", "cause"),
    [
        (lambda cluster, job: job.bury(f"invalid {job.id}"), "its worker buried it"),
        (lambda cluster, job: job.nack(reason=f"invalid {job.id}"), "it has used up its max_attempts"),
        (lambda cluster, job: cluster.advance(2), "the visibility timeout expired"),
    ],
)
def test_dead_letters_are_logged_once_with_their_queue_and_cause(end, cause, caplog):
    with MemoryCluster() as cluster:
        queue = cluster.queue("mail", max_attempts=1)
        for _ in range(2):
            queue.put("invalid")
            end(cluster, queue.claim(visibility=1))
        assert len(queue.dead()) == 2
    assert caplog.text.count(f"an item of queue 'mail' was dead-lettered, because {cause}") == 1
