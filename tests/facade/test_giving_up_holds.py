"""Tests that a process stops relying on a hold before a command ends or shortens it (SAFETY 80)."""

from __future__ import annotations

import pytest

from tauraft import errors
from tauraft.commands import Ack, Put
from tauraft_plugins.fencing.fsm import HOLDERS
from tauraft_primitives.elections.messages import Transfer
from tauraft_primitives.kv.messages import PutIf, TransferLease
from tauraft_primitives.kv.transaction import Transaction
from tauraft_primitives.locks.messages import Release
from tauraft_primitives.once.messages import Finish
from tauraft_primitives.queues.messages import Extend
from tests.facade.concurrency import InThread
from tests.facade.facades import blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost, MachineReplica


class DelayingReplica(MachineReplica):
    """Keeps back the next command that contains ``tag``."""

    tag = None
    delayed = None

    def propose(self, items):
        for item in items:
            if self.tag is not None and self.tag in item.payload:
                self.tag, self.delayed = None, item
            else:
                super().propose([item])


class Rig:
    def __init__(self, host, cluster, other):
        self.replica, self.cluster, self.other = host.replica, cluster, other

    def delay(self, kind, call):
        """Start ``call``, and return its thread once its command of class ``kind`` is being kept back."""
        self.replica.tag = kind.tag.encode()
        thread = InThread(call)
        wait_until(lambda: self.replica.delayed, "the command is sent", timeout_s=5)
        return thread

    def deliver(self):
        self.other._caller.look(lambda host: self.replica.propose([self.replica.delayed]), None)

    def claim(self, visibility=60):
        self.cluster.queue("q").put(b"")
        return self.cluster.queue("q").claim(visibility=visibility)


@pytest.fixture
def rig():
    host = MachineHost(HOLDERS)
    host.make_replica = DelayingReplica
    with blocking(host, 600) as cluster, blocking(host, 600) as other:
        yield Rig(host, cluster, other)


def passes(hold):
    try:
        hold.check()
    except errors.LockLost, errors.StaleClaim:
        return False
    return True


def transfer_of_a_term(rig):
    election = rig.cluster.election("e")
    term = election.campaign()
    InThread(rig.other.election("e").campaign)
    wait_until(lambda: election.info().candidates)
    return term, Transfer, lambda: election.transfer(rig.other.session.id)


def transfer_of_a_lease(rig):
    lease = rig.cluster.lease(60)
    return lease, TransferLease, lambda: lease.transfer(rig.other.session.id)


def release_in_a_transaction(rig):
    hold = rig.cluster.lock("x").acquire()
    return hold, Release, lambda: rig.cluster.transaction(Put("k", b""), Release("x", hold.token))


def release_in_the_background(rig):
    hold = rig.cluster.lock("x").acquire()
    return hold, Release, lambda: rig.cluster.submit_soon(Release("x", hold.token))


def acknowledgement_in_a_transaction(rig):
    job = rig.claim()
    return job, Ack, lambda: rig.cluster.transaction(Ack(job.token))


def acknowledgement_in_a_nested_branch(rig):
    job = rig.claim()
    return job, Ack, lambda: rig.cluster.kv.transaction(then=[Transaction(then=[Ack(job.token)])])


@pytest.mark.parametrize(
    "case",
    [
        acknowledgement_in_a_nested_branch,
        transfer_of_a_term,
        transfer_of_a_lease,
        release_in_a_transaction,
        release_in_the_background,
        acknowledgement_in_a_transaction,
    ],
)
def test_check_fails_before_the_command_takes_effect(rig, case):
    hold, kind, call = case(rig)
    assert passes(hold)
    thread = rig.delay(kind, call)
    assert not passes(hold)
    rig.deliver()
    thread.value()
    assert not passes(hold)


def test_a_turn_ends_before_its_result_is_stored(rig):
    turns = []
    thread = rig.delay(Finish, lambda: rig.cluster.once("o").run(turns.append))
    assert not passes(turns[0])
    rig.deliver()
    assert thread.value() == b""


def test_a_term_ends_if_its_callback_raises(rig):
    terms = []
    with pytest.raises(ZeroDivisionError):
        rig.cluster.election("e", on_elected=lambda term: terms.append(term) or 1 / 0).campaign()
    assert not passes(terms[0])


def test_a_refused_transfer_leaves_the_term_in_force(rig):
    election = rig.cluster.election("e")
    term = election.campaign()
    with pytest.raises(errors.NoCandidate):
        election.transfer(rig.other.session.id)
    assert passes(term) and not term.lost.is_set()


def test_a_refusal_does_not_outweigh_an_unknown_outcome_and_the_block_still_releases(rig, monkeypatch):
    monkeypatch.setattr(Release, "waits", False, raising=False)  # a timeout then sends no withdrawal
    rig.cluster.kv.put("k", b"")
    with rig.cluster.lock("x") as hold:
        release = Release("x", hold.token)
        with pytest.raises(errors.Unavailable):
            rig.delay(Release, lambda: rig.cluster.submit(release, timeout=0.05)).value()
        with pytest.raises(errors.CompareFailed):
            rig.cluster.transaction(release, PutIf("k", b"", if_absent=True))
        assert not passes(hold) and hold.remaining() <= 0
    assert not rig.cluster.lock("x").locked()


def test_a_shorter_extension_counts_before_it_is_answered(rig):
    job = rig.claim()
    thread = rig.delay(Extend, lambda: job.extend(20))
    assert 0 < job._tenure.remaining() < 20
    rig.deliver()
    thread.value()


def test_a_longer_extension_counts_only_when_no_shorter_one_can_follow_it(rig):
    job = rig.claim()
    thread = rig.delay(Extend, lambda: job.extend(20))
    job.extend(300)
    assert job._tenure.remaining() < 20
    rig.deliver()
    thread.value()
    assert job._tenure.remaining() < 20
    job.extend(300)
    assert job._tenure.remaining() > 200


@pytest.mark.slow
def test_a_longer_extension_does_not_count_beside_an_automatic_renewal(rig):
    with rig.claim(visibility=4) as job:
        rig.delay(Extend, lambda: None)
        job.extend(300)
        assert job._tenure.remaining() < 4
        rig.deliver()
        wait_until(lambda: job._tenure.remaining() > 200, "the next renewal uses the new time")


def test_ended_holds_leave_no_commands_behind(rig):
    with rig.cluster.lock("x"), rig.cluster.lease(60), rig.claim() as job:
        job.extend(30)
    assert vars(rig.cluster._caller.life.commands) == {"holds": {}, "renewals": {}, "_lost": {}}


def test_an_unanswered_transfer_of_a_lease_stops_its_block_and_is_repeated(rig, monkeypatch):
    monkeypatch.setattr(TransferLease, "waits", False, raising=False)
    with rig.cluster.lease(60) as lease:
        with monkeypatch.context() as impatient, pytest.raises(errors.Unavailable):
            impatient.setattr(rig.cluster._caller, "_plain_ns", 50_000_000)
            rig.delay(TransferLease, lambda: lease.transfer(rig.other.session.id)).value()
        with pytest.raises(errors.LockLost):
            rig.cluster.kv.put("k", b"")
    assert lease.info().session == rig.other.session.id


@pytest.mark.slow
def test_an_extension_lasts_although_a_shorter_one_is_unanswered(rig):
    job = rig.claim()
    rig.delay(Extend, lambda: job.extend(3))
    job.extend(300)
    assert not job.lost.wait(3.5)
