"""Tests the sync and async APIs of elections on real state machines."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

import tauraft
from tauraft import errors
from tauraft.facade._blocking.primitives import Primitives
from tauraft.server.replica import LeaderInfo
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tauraft_plugins.kv.fsm import KeyValue
from tests.async_tests import on_both_backends
from tests.facade.concurrency import InThread, all_of
from tests.facade.facades import awaited, blocking, end_session
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([KeyValue, *HOLDERS, Fencing])


@pytest.fixture
def cluster(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


@pytest.fixture
def other(host: MachineHost, cluster: Primitives) -> Iterator[Primitives]:
    with blocking(host) as other:
        yield other


def is_waiting(cluster: Primitives, name: str = "x", count: int = 1) -> Callable[[], bool]:
    return lambda: len(cluster.election(name).info().candidates) == count


def test_campaign_waits_until_the_leader_resigns_and_gets_a_greater_token(
    cluster: Primitives, other: Primitives
) -> None:
    election = cluster.election("x")
    term = election.campaign("a")
    assert (term.name, term.value) == ("x", b"a")
    leader = other.election("x").leader()
    assert leader is not None and leader.owner.session == cluster.session.id
    assert (leader.value, leader.token) == (b"a", term.token)
    with pytest.raises(errors.WaitTimeout):
        other.election("x").campaign(timeout=0)
    with pytest.raises(errors.WaitTimeout):
        other.election("x").campaign(timeout=0.05)
    waits = InThread(lambda: other.election("x").campaign())
    wait_until(is_waiting(cluster), "it stands", timeout_s=5)
    term.check()
    term.verify()
    election.resign()
    following = waits.value()
    assert following.token > term.token
    with pytest.raises(errors.LeadershipLost):
        term.check()
    for again in (election.resign, term.resign, lambda: election.proclaim(b"b")):
        with pytest.raises(errors.NotHolder):
            again()


def test_a_leadership_block_resigns_on_exit_and_raises_if_the_term_was_lost(
    host: MachineHost, cluster: Primitives
) -> None:
    lost: list[int] = []
    with cluster.leadership("x", b"v") as term:
        term.proclaim("w")
        assert cluster.election("x").leader().value == b"w"  # type: ignore[union-attr]
        assert term.value == b"w"
    assert cluster.election("x").leader() is None
    doomed = blocking(host).start()
    called = threading.Event()
    with pytest.raises(errors.LeadershipLost), doomed.leadership("x") as term:
        term.lost.add_callback(called.set)
        end_session(host, doomed)
        assert term.lost.wait(5)
        with pytest.raises(errors.LeadershipLost):
            term.check()
        lost.append(term.token)
    assert called.wait(5)
    assert cluster.election("x").campaign(timeout=5).token > lost[0]
    doomed.close()


def test_on_elected_runs_for_each_term_and_on_lost_only_for_a_lost_term(host: MachineHost) -> None:
    heard: list[tuple[str, int]] = []
    lost = threading.Event()
    doomed = blocking(host).start()
    election = doomed.election(
        "x",
        on_elected=lambda term: heard.append(("elected", term.token)),
        on_lost=lambda term: (heard.append(("lost", term.token)), lost.set()),
    )
    first = election.campaign()
    first.resign()
    second = election.campaign()
    end_session(host, doomed)
    assert lost.wait(5)
    assert heard == [("elected", first.token), ("elected", second.token), ("lost", second.token)]
    doomed.close()


def test_an_exception_in_on_elected_gives_up_the_leadership(cluster: Primitives) -> None:
    with pytest.raises(ZeroDivisionError):
        cluster.election("x", on_elected=lambda term: 1 / 0).campaign()
    wait_until(lambda: cluster.election("x").leader() is None, "it is given back", timeout_s=5)


def test_run_calls_main_as_leader_returns_its_result_and_resigns(cluster: Primitives, other: Primitives) -> None:
    election = cluster.election("x")

    def main(term: tauraft.Term) -> int:
        assert other.election("x").leader().token == term.token  # type: ignore[union-attr]
        with pytest.raises(errors.WaitTimeout):
            other.election("x").campaign(timeout=0)
        return term.token

    assert election.run(main) > 0
    assert election.leader() is None
    with pytest.raises(ZeroDivisionError):
        election.run(lambda term: 1 // 0)
    assert election.leader() is None


def test_transfer_hands_leadership_to_the_session_named(cluster: Primitives, other: Primitives) -> None:
    election = cluster.election("x")
    with cluster.leadership("x"), pytest.raises(errors.NotHolder):
        election.transfer(other.session.id)  # the term belongs to another handle
    term = election.campaign()
    with pytest.raises(errors.NoCandidate):
        election.transfer(other.session.id)
    term.check()
    waits = InThread(lambda: other.election("x").campaign())
    wait_until(is_waiting(cluster), "it stands", timeout_s=5)
    election.transfer(other.session.id)
    assert waits.value().token > term.token
    with pytest.raises(errors.LeadershipLost):
        term.check()


def test_observe_yields_the_current_leader_and_each_change(cluster: Primitives, other: Primitives) -> None:
    first = cluster.election("x").campaign("1")
    with other.election("x").observe() as leaders:
        assert leaders.next(5).token == first.token  # type: ignore[union-attr]
        waits = InThread(lambda: other.election("x").campaign("2"))
        wait_until(is_waiting(cluster), "it stands", timeout_s=5)
        first.resign()
        second = waits.value()
        seen = leaders.next(5)
        assert seen is not None and (seen.token, seen.value) == (second.token, b"2")
        assert seen.owner.session == other.session.id
        second.proclaim("3")
        assert leaders.next(5).value == b"3"  # type: ignore[union-attr]
        second.resign()
        assert leaders.next(5) is None
        with pytest.raises(errors.WaitTimeout):
            leaders.next(0.05)
    revision = cluster.barrier()
    third = cluster.election("x").campaign("4")
    with other.election("x").observe(since_revision=revision) as leaders:
        assert leaders.next(5).token == third.token  # type: ignore[union-attr]


def test_resign_from_another_thread_lets_main_end_before_the_next_leader_starts(
    cluster: Primitives, other: Primitives
) -> None:
    election = cluster.election("x")
    story: list[str] = []

    def main(term: tauraft.Term) -> None:
        story.append("leads")
        assert term.lost.wait(10)
        assert other.election("x").leader().token == term.token, "nobody else until it has ended"  # type: ignore[union-attr]
        story.append("has ended")

    runs = InThread(lambda: election.run(main))
    wait_until(lambda: story == ["leads"], "it leads", timeout_s=5)
    waits = InThread(lambda: (other.election("x").campaign(), story.append("the next")))
    wait_until(is_waiting(cluster), "another stands", timeout_s=5)
    election.resign()
    waits.value()
    with pytest.raises(errors.LeadershipLost):
        runs.value()
    assert story == ["leads", "has ended", "the next"]


@on_both_backends
async def test_a_term_that_is_lost_cancels_its_body(
    host: MachineHost, sleep: Callable[[float], Awaitable[None]]
) -> None:
    async with awaited(host) as other:
        doomed = await awaited(host).start()
        with pytest.raises(errors.LeadershipLost):
            async with doomed.leadership("x") as term:
                end_session(host, doomed)
                await sleep(60)
        assert term.lost.is_set()
        async with other.leadership("x", timeout=5) as following:
            assert following.token > term.token
        await doomed.close()


def test_transfer_from_another_thread_takes_effect_even_if_main_returns_first(
    cluster: Primitives, other: Primitives, host: MachineHost
) -> None:
    election = cluster.election("x")
    with blocking(host) as third:

        def main(term: tauraft.Term) -> None:
            wait_until(is_waiting(cluster, count=2), "both stand", timeout_s=5)
            InThread(lambda: election.transfer(third.session.id)).value()

        runs = InThread(lambda: election.run(main))
        wait_until(lambda: election.leader() is not None, "it leads", timeout_s=5)
        ahead = InThread(lambda: other.election("x").campaign(priority=9))
        named = InThread(lambda: third.election("x").campaign())
        try:
            runs.value()
        except errors.LeadershipLost:
            pass  # the transfer took effect before main() returned
        term = named.value()
        assert is_waiting(cluster)(), "whoever is ahead still waits"
        term.resign()
        assert ahead.value().token > term.token


@pytest.mark.slow
@on_both_backends
async def test_close_lets_main_end_before_the_next_leader_starts(
    host: MachineHost, sleep: Callable[[float], Awaitable[None]]
) -> None:
    story: list[str] = []
    async with awaited(host) as other:
        doomed = await awaited(host).start()

        async def main(term: tauraft.AsyncTerm) -> None:
            try:
                story.append("leads")
                await sleep(60)
            finally:
                # Simulate slow cleanup that cancellation cannot interrupt, because it never yields to the event loop.
                threading.Event().wait(0.1)
                story.append("has ended")

        async def lead() -> None:
            with pytest.raises(errors.LeadershipLost):
                await doomed.election("x").run(main)

        def stand() -> None:
            with blocking(host) as third:
                third.election("x").run(lambda term: story.append("the next"))

        async def close() -> None:
            while not story:
                await sleep(0.005)
            waits = InThread(stand)
            while not (await other.election("x").info()).candidates:
                await sleep(0.005)
            await doomed.close()
            while waits.is_alive():
                await sleep(0.005)

        await all_of(lead, close)
    assert story == ["leads", "has ended", "the next"]


@on_both_backends
async def test_transfer_from_another_task_cancels_main_before_the_next_leader_starts(
    host: MachineHost, sleep: Callable[[float], Awaitable[None]]
) -> None:
    story: list[str] = []
    async with awaited(host) as cluster, awaited(host) as other:
        election = cluster.election("x")

        async def main(term: tauraft.AsyncTerm) -> None:
            story.append("leads")
            try:
                await sleep(60)
            finally:
                story.append("has ended")

        async def following(term: tauraft.AsyncTerm) -> str:
            story.append("the next")
            return "done"

        async def lead() -> None:
            with pytest.raises(errors.LeadershipLost):
                await election.run(main)

        async def stand() -> None:
            while not story:
                await sleep(0.005)
            assert await other.election("x").run(following) == "done"

        async def hand_over() -> None:
            while not (await election.info()).candidates:
                await sleep(0.005)
            await election.transfer(other.session.id)

        await all_of(lead, stand, hand_over)
    assert story == ["leads", "has ended", "the next"]


def raft_leader_is(host: MachineHost, cluster: Any, peer_id: str) -> None:
    """Make the replica announce ``peer_id`` as the Raft leader, as if it had learned that from its peers."""
    cluster._caller.engine.post(lambda _: host.service.leader_changed(LeaderInfo(peer_id, ())), None)


def test_raft_leadership_is_held_only_while_the_local_replica_leads_raft(
    host: MachineHost, cluster: Primitives
) -> None:
    leadership = cluster.raft_leadership()
    with pytest.raises(errors.LeadershipLost), leadership as term:
        found = leadership.leader()
        assert found is not None and (found.token, found.owner.peer_id) == (term.token, "A")
        raft_leader_is(host, cluster, "B")
        assert term.lost.wait(5), "another replica leads Raft"
        assert leadership.leader().token == term.token, "nobody else until the body has ended"  # type: ignore[union-attr]
    wait_until(lambda: leadership.leader() is None, "it is given up", timeout_s=5)
    waits = InThread(lambda: leadership.run(lambda term: term.token))
    wait_until(lambda: not cluster.raft_standing().leads, "it has seen that it does not lead", timeout_s=5)
    assert leadership.info().candidates == ()
    raft_leader_is(host, cluster, "A")
    assert waits.value() > term.token
    with leadership:
        pass
    assert leadership.leader() is None, "left in the ordinary way"


def test_a_raft_leadership_candidate_elected_on_a_follower_resigns(
    host: MachineHost, cluster: Primitives, other: Primitives
) -> None:
    first = cluster.election("tauraft.raft").campaign()
    began: list[int] = []
    waits = InThread(lambda: other.raft_leadership().run(lambda term: began.append(term.token)))
    wait_until(is_waiting(cluster, "tauraft.raft"), "it stands", timeout_s=5)
    raft_leader_is(host, cluster, "B")
    wait_until(lambda: not cluster.raft_standing().leads and not other.raft_standing().leads, "both know", timeout_s=5)
    first.resign()
    wait_until(lambda: cluster.election("tauraft.raft").leader() is None, "it made way", timeout_s=5)
    assert not began
    raft_leader_is(host, cluster, "A")
    waits.value()
    assert len(began) == 1 and began[0] > first.token


@on_both_backends
async def test_raft_leadership_cancels_main_when_another_replica_leads(
    host: MachineHost, sleep: Callable[[float], Awaitable[None]]
) -> None:
    async with awaited(host) as cluster:
        leadership = cluster.raft_leadership()

        async def main(term: tauraft.AsyncTerm) -> None:
            raft_leader_is(host, cluster, "B")
            await sleep(60)

        with pytest.raises(errors.LeadershipLost):
            await leadership.run(main)
        async with leadership.observe() as leaders:
            while await leaders.next(5) is not None:
                pass


@pytest.mark.parametrize(
    ("use", "error"),
    [
        (lambda c: c.election(""), errors.InvalidArgument),
        (lambda c: c.election(5), TypeError),
        (lambda c: c.election("x", min_tenure=-1), errors.InvalidArgument),
        (lambda c: c.election("x", min_tenure="1"), TypeError),
        (lambda c: c.election("x", on_lost=5), TypeError),
        (lambda c: c.election("x").campaign(5), TypeError),
        (lambda c: c.election("x").campaign(b"x" * ((1 << 20) + 1)), errors.TooLarge),
        (lambda c: c.election("x").campaign(priority=1.5), TypeError),
        (lambda c: c.election("x").campaign(timeout=-1), errors.InvalidTimeout),
        (lambda c: c.election("x").run("main"), TypeError),
        (lambda c: c.election("x").transfer("s"), TypeError),
        (lambda c: c.election("x").transfer(0), errors.InvalidArgument),
        (lambda c: c.election("x").proclaim(5), TypeError),
        (lambda c: c.election("x").resign(), errors.NotHolder),
        (lambda c: c.leadership("x", priority=1 << 40), errors.InvalidArgument),
        (lambda c: c.raft_leadership().run(None), TypeError),
    ],
)
def test_wrong_use_is_refused_before_anything_is_sent(
    cluster: Primitives, host: MachineHost, use: Callable[[Primitives], Any], error: type[Exception]
) -> None:
    assert host.replica is not None
    applied = host.replica.applied_index
    with pytest.raises(error):
        use(cluster)
    assert host.replica.applied_index == applied


def test_run_raises_wait_timeout_without_calling_main(cluster: Primitives, other: Primitives) -> None:
    with other.leadership("e"), pytest.raises(errors.WaitTimeout):
        cluster.election("e").run(lambda term: pytest.fail("it does not lead"), timeout=0)
    assert cluster.election("e").run(lambda term: "led", timeout=0) == "led"
