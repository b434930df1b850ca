"""Tests a hold's local deadline in virtual time, while its commands are delayed or refused (SAFETY 2, 16 and 80)."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import pytest

from tauraft import errors
from tauraft.client.session import Session
from tauraft.commands import Put
from tauraft.fsm.codecs.codec import names_of
from tauraft.testing import MemoryCluster
from tauraft_primitives.locks.messages import Acquire, AwaitEnd, Break, Holds, Release, Renew

TTL_S = 6
RELIED_S = 0.97 * TTL_S  # the TTL without the margin for clock drift


class Link:
    """Records the tags of the commands that the session sends, and refuses them or withholds their answers."""

    def __init__(self, cluster):
        self.sent = []
        self.refused = {}  # the error for each tag
        self.withheld = set()
        self._cluster, self._submit, self._answers = cluster, Session.submit, []

    def submit(self, session, payload, *, done, **options):
        def answered(*outcome):
            if tag in self.withheld:
                self._answers.append(partial(done, *outcome))
            else:
                done(*outcome)

        tag = names_of(payload)[1]
        self.sent.append(tag)
        while tag == Put.tag and self._answers:
            self._answers.pop(0)()
        if tag in self.refused:
            raise self.refused[tag]
        return self._submit(session, payload, done=answered, **options)

    def deliver_answers(self):
        self._cluster.submit(Put("key", b""))  # this makes ``submit`` deliver them in the engine's thread


@pytest.fixture
def cluster():
    with MemoryCluster(session_ttl=600) as cluster:
        yield cluster


@pytest.fixture
def link(cluster, monkeypatch):
    link = Link(cluster)
    monkeypatch.setattr(Session, "submit", lambda *arguments, **options: link.submit(*arguments, **options))
    return link


def acquire(cluster, name="x", *, renews=True):
    """Acquire a lock as a plugin's handle would, and return its tenure and its token."""
    started = cluster.now()
    token = cluster.submit(Acquire(name, ttl=TTL_S)).token
    return cluster.tenure(ttl=TTL_S, started=started, renewal=Renew(name, token) if renews else None), token


def about(seconds):
    return pytest.approx(seconds, abs=0.05)


def test_a_hold_is_lost_here_while_the_cluster_still_keeps_it(cluster):
    tenure, token = acquire(cluster, renews=False)
    cluster.advance(RELIED_S - 0.05)
    assert not tenure.is_lost
    cluster.advance(0.1)
    assert tenure.state.is_set and cluster.query(Holds("x", token))


def test_a_renewal_counts_from_when_it_was_sent(cluster, link):
    tenure, _ = acquire(cluster)
    link.withheld.add("Renew")
    cluster.advance(TTL_S / 3 + 1)
    assert tenure.remaining() == about(RELIED_S - TTL_S / 3 - 1)
    link.deliver_answers()
    assert tenure.remaining() == about(RELIED_S - 1)


def test_an_answer_after_the_deadline_does_not_move_the_deadline(cluster, link):
    tenure, _ = acquire(cluster)
    deadline = tenure.deadline
    link.withheld.add("Renew")
    cluster.advance(TTL_S)
    link.deliver_answers()
    assert tenure.is_lost and tenure.deadline == deadline


def test_an_unanswered_renewal_is_repeated_before_the_deadline(cluster, link):
    tenure, _ = acquire(cluster)
    link.withheld.add("Renew")
    cluster.advance(TTL_S / 2)
    link.withheld.clear()
    cluster.advance(TTL_S)
    assert not tenure.is_lost


def test_a_renewal_that_meets_an_overload_is_repeated_soon(cluster, link):
    tenure, _ = acquire(cluster)
    link.refused["Renew"] = errors.Overloaded("full")
    cluster.advance(RELIED_S - 0.5)
    link.refused.clear()
    cluster.advance(1)
    assert not tenure.is_lost


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [(errors.NotHolder("it has ended"), True), (errors.Unavailable("no leader", outcome="unknown"), False)],
)
def test_a_failed_renewal_loses_the_hold_at_once_only_if_it_was_refused(cluster, link, error, is_lost):
    tenure, _ = acquire(cluster)
    link.refused["Renew"] = error
    cluster.advance(TTL_S / 2)
    assert tenure.state.is_set == is_lost


def test_a_batch_of_renewals_is_not_split_while_the_cluster_is_unavailable(cluster, link):
    for name in "xy":
        acquire(cluster, name)
        cluster.lease(TTL_S)
    link.sent.clear()
    link.refused = {
        "RenewAll": errors.NoLeader("no leader"),
        "Transaction": errors.Unavailable("no answer", outcome="unknown"),
    }
    cluster.advance(TTL_S / 2)
    assert sorted(link.sent) == ["RenewAll", "Transaction"]


def test_a_hold_is_still_renewed_after_many_others_have_come_and_gone(monkeypatch):
    monkeypatch.setattr("tauraft.facade.hold_tracking.hold_renewals.SWEEP_AT", 2)
    with MemoryCluster(session_ttl=600) as cluster:
        tenure, token = acquire(cluster)
        for name in "abc":
            acquire(cluster, name)[0].end()
        cluster.advance(TTL_S + 1)
        assert not tenure.is_lost and cluster.query(Holds("x", token))


def test_renewals_that_begin_late_begin_at_once(cluster):
    tenure, token = acquire(cluster, renews=False)
    cluster.advance(TTL_S - 1)
    tenure.renew_by(Renew("x", token))
    cluster.advance(2)
    assert not tenure.is_lost


def test_a_restart_sets_the_deadline_unless_the_hold_is_lost(cluster):
    tenure, _ = acquire(cluster, renews=False)
    tenure.restart(ttl=1, started=cluster.now())
    assert tenure.remaining() == about(0.9)
    cluster.advance(1)
    assert tenure.state.is_set
    tenure.restart(ttl=60, started=cluster.now())
    assert tenure.deadline < cluster.now()


def test_a_restart_with_a_shorter_ttl_brings_the_renewal_forward(cluster):
    tenure, _ = acquire(cluster)
    tenure.restart(ttl=1, started=cluster.now())
    cluster.advance(1.5)
    assert not tenure.is_lost


def test_a_declared_renewal_that_fails_does_not_move_the_deadline(cluster, link):
    tenure, token = acquire(cluster, renews=False)
    deadline = tenure.deadline
    tenure.declare_renewal(Renew("x", token), ttl=60)
    link.refused["Renew"] = errors.InvalidCommand("it is refused")
    with pytest.raises(errors.InvalidCommand):
        cluster.submit(Renew("x", token))
    assert tenure.deadline == deadline


def test_a_release_that_could_not_be_sent_leaves_the_hold_in_force(cluster, link):
    tenure, token = acquire(cluster)
    tenure.declare_end(Release("x", token))
    link.refused["Release"] = errors.InvalidCommand("it is refused")
    with pytest.raises(errors.InvalidCommand):
        cluster.submit(Release("x", token))
    assert tenure.remaining() > 0


def test_end_by_ends_the_hold_here_and_in_the_cluster(cluster):
    tenure, token = acquire(cluster)
    tenure.end_by(Release("x", token), what="the release")
    assert tenure.remaining() <= 0 and not cluster.query(Holds("x", token))


def test_a_hold_is_lost_if_this_process_cannot_listen_for_its_end(cluster, link):
    tenure, token = acquire(cluster)
    link.refused["AwaitEnd"] = errors.InvalidCommand("it is refused")
    tenure.lose_when(AwaitEnd("x", token))
    cluster.advance(0.1)
    assert tenure.is_lost and "could not listen" in tenure.why_lost


@pytest.mark.parametrize("handover", [False, True])
@pytest.mark.parametrize("is_refused", [False, True])
def test_after_lose_when_a_block_may_write_only_if_a_handover_was_answered(cluster, handover, is_refused):
    tenure, _ = acquire(cluster)
    tenure.block_begins(delays_close=False)
    try:
        tenure.lose_when(Renew("absent", 1) if is_refused else AwaitEnd("absent", 1), handover=handover)
        cluster.advance(0.1)
        assert tenure.is_lost
        with nullcontext() if handover and not is_refused else pytest.raises(errors.LockLost):
            cluster.kv.put("key", b"")
    finally:
        tenure.block_ended()


def test_a_hold_that_has_ended_is_not_renewed(cluster, link):
    acquire(cluster)[0].end()
    cluster.advance(TTL_S)
    assert "Renew" not in link.sent


def test_a_declared_renewal_does_not_start_automatic_renewals(cluster):
    tenure, token = acquire(cluster, renews=False)
    tenure.declare_renewal(Renew("x", token), ttl=TTL_S)
    cluster.advance(1)
    cluster.submit(Renew("x", token))
    assert tenure.remaining() == about(RELIED_S)
    cluster.advance(TTL_S)
    assert tenure.is_lost


def test_a_lock_that_is_broken_after_its_local_expiry_is_given_back_and_keeps_its_cause(cluster):
    lock = cluster.lock("x", ttl=20, renew=False)
    hold = lock.acquire()
    cluster.advance(19.5)
    cluster.submit(Break("x", "test"))
    cluster.advance(0.1)
    assert lock.info().holder is None
    with pytest.raises(errors.LockLost, match="its TTL"):
        hold.check()


def test_all_locks_of_a_session_share_one_listener_for_breaks(cluster, link):
    link.withheld.add("AwaitRecall")
    for name in "xy":
        cluster.lock(name).acquire()
    cluster.advance(0.1)
    assert link.sent.count("AwaitRecall") == 1


def test_a_lock_is_given_back_if_this_process_cannot_listen_for_breaks(cluster, link):
    link.refused["AwaitRecall"] = errors.InvalidCommand("it is refused")
    hold = cluster.lock("x").acquire()
    cluster.advance(0.1)
    assert cluster.lock("x").info().holder is None
    with pytest.raises(errors.LockLost, match="could not listen"):
        hold.check()


@pytest.mark.parametrize("ends_waits", [False, True])
def test_a_lost_block_is_refused_only_by_its_own_cluster_and_only_until_it_ends(cluster, ends_waits):
    tenure, _ = acquire(cluster)
    with MemoryCluster() as other:
        _run = tenure.block_begins(delays_close=False, ends_waits=ends_waits)  # a run may outlive its block
        try:
            tenure.lose()
            with pytest.raises(errors.LockLost):
                cluster.kv.put("key", b"")
            other.kv.put("key", b"")
        finally:
            tenure.block_ended()
    cluster.kv.put("key", b"")
    assert tenure.state.is_set
