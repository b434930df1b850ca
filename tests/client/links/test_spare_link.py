"""Tests that a network client keeps a spare link, and when its session moves to that link."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
import trio
import trio.testing

from tauraft.client.links.attempt import Attempt
from tauraft.client.links.connector import CONFIRM_S, Connector, LinkFailed
from tauraft.client.links.spare import FIRST_MOVE_S, LONGEST_SPREAD_S, SPREAD_S, Spare
from tauraft.client.session import Session, State
from tauraft.protocol import (
    Alive,
    Attach,
    Attached,
    Gone,
    Hello,
    KeepAlive,
    LeaderIs,
    MemberAddress,
    Moved,
    Open,
    Opened,
    Welcome,
)
from tauraft.transport.transport import LimitReached, StillConnecting, dial_can_wait

S = 1_000_000_000


class FakeLink:
    is_local = is_of_host = False
    protocol = 1

    def __init__(self, cluster, peer_id, user):
        self.cluster, self.peer_id, self.user = cluster, peer_id, user
        self.is_closed = False

    def send(self, message):
        cluster, peer_id = self.cluster, self.peer_id
        if isinstance(message, Hello):
            members = tuple(MemberAddress(one, ()) for one in cluster.leaders)
            self.tell(Welcome(1, peer_id, cluster.ids.get(peer_id, b"ours"), cluster.leaders[peer_id], members))
            self.tell(LeaderIs(cluster.leaders[peer_id], ()))
        elif isinstance(message, Open):
            self.tell(Opened(message.nonce, 1, 1))
        elif isinstance(message, Attach):
            self.tell(Gone(1) if peer_id in cluster.ids else Attached(1, 1))
        elif isinstance(message, KeepAlive) and cluster.leaders[peer_id]:
            self.tell(Alive(1, message.serial))

    send_later = send

    def tell(self, message):
        if not self.is_closed and self.peer_id not in self.cluster.frozen:
            self.user.received(message)

    def close(self):
        self.is_closed = True


class FakeCluster:
    """A dialer for members that answer at once. ``leaders`` has the leader that each member knows."""

    has_choice = True

    def __init__(self, members="abc"):
        self.leaders = dict.fromkeys(members, "a")
        self.ids = {}  # the members that belong to another cluster
        self.frozen, self.unreachable = set(), set()
        self.limit = None  # the error that says why no member is reachable
        self.busy = {}  # for each slow member, the event that ends its handshake
        self.links, self.dialled = [], []

    async def dial(self, user, leader, nursery):
        wanted = "" if leader is None else leader.peer_id
        self.dialled.append((trio.current_time(), wanted))
        self.could_wait = dial_can_wait.get()
        if wanted in self.busy and not self.busy[wanted].is_set():
            await trio.sleep(2)
            raise LinkFailed("slow") from StillConnecting("slow", self.busy[wanted].wait)
        if wanted in self.frozen:
            await trio.sleep(2)
        for peer_id in sorted(
            self.leaders.keys() - self.unreachable - self.frozen, key=lambda one: (one != wanted, one)
        ):
            self.links.append(FakeLink(self, peer_id, user))
            return self.links[-1]
        raise LinkFailed("no member answers") from self.limit

    def linked(self):
        return sorted(link.peer_id for link in self.links if not link.is_closed)

    def disconnect(self, peer_id):
        for link in self.links:
            if link.peer_id == peer_id and not link.is_closed:
                link.close()
                link.user.link_closed("the connection ended")

    def report(self, leader, *members):
        for member in members:
            self.leaders[member] = leader
        for link in list(self.links):
            if link.peer_id in members:
                link.tell(LeaderIs(leader, ()))


def start(nursery, cluster, seed=1):
    def clock():
        return int(trio.current_time() * S) + 1

    connector = Connector(
        cluster,
        make_session=lambda reschedule: Session(ttl_ns=10 * S, clock=clock, random_bytes=bytes, reschedule=reschedule),
        clock=clock,
        random=Random(seed),
        hello=Hello(1, "test", "host", 1),
    )
    nursery.start_soon(connector.run)
    return connector.session


@pytest.mark.virtual_clock
async def test_a_client_gets_one_spare_link_but_not_in_its_first_half_second(nursery):
    cluster = FakeCluster()
    start(nursery, cluster)
    await trio.sleep(0.49)
    assert cluster.linked() == ["a"]
    await trio.sleep(100)
    assert cluster.linked() in (["a", "b"], ["a", "c"])
    assert len(cluster.dialled) == 2


@pytest.mark.virtual_clock
async def test_a_client_of_a_lone_member_dials_once(nursery):
    cluster = FakeCluster("a")
    start(nursery, cluster)
    await trio.sleep(100)
    assert len(cluster.dialled) == 1


@pytest.mark.virtual_clock
async def test_a_session_moves_without_a_dial_when_its_link_closes(nursery):
    cluster = FakeCluster()
    session = start(nursery, cluster)
    await trio.sleep(2)
    spare = cluster.linked()[1]
    cluster.disconnect("a")
    await trio.testing.wait_all_tasks_blocked()
    assert (session.replica, session.is_attached, len(cluster.dialled)) == (spare, True, 2)


@pytest.mark.virtual_clock
async def test_a_session_leaves_a_frozen_leader_when_the_spare_link_reports_a_new_one(nursery):
    cluster = FakeCluster()
    session = start(nursery, cluster)
    await trio.sleep(2)
    cluster.frozen.add("a")
    cluster.report("b", "b", "c")
    await trio.sleep(0.21)
    assert session.replica != "a" and session.is_attached
    await trio.sleep(20)
    assert (session.state, session.replica, cluster.linked()) == (State.OPEN, "b", ["b", "c"])


@pytest.mark.virtual_clock
async def test_a_client_without_a_spare_link_does_not_dial_the_silent_leader_first(nursery):
    cluster = FakeCluster()
    session = start(nursery, cluster)
    await trio.sleep(0.1)
    cluster.frozen.add("a")
    cluster.disconnect("a")
    await trio.sleep(0.1)
    assert (session.replica, session.is_attached) == ("b", True)


@pytest.mark.virtual_clock
async def test_many_clients_spread_their_spare_links_and_their_dials_after_a_failover(nursery):
    cluster = FakeCluster()
    sessions = [start(nursery, cluster, seed) for seed in range(200)]
    await trio.sleep(2)
    assert all(70 < Counter(cluster.linked())[member] < 130 for member in "bc")
    cluster.dialled.clear()
    cluster.unreachable.add("a")
    cluster.disconnect("a")
    cluster.report("b", "b", "c")
    await trio.sleep(20)
    assert {session.replica for session in sessions} == {"b"}
    assert max(Counter(int(at_s) for at_s, _ in cluster.dialled).values()) < 150
    assert "a" not in {member for _, member in cluster.dialled}


async def crowd_after_a_freeze(nursery, has_stepped_down=False):
    """Start 200 clients, and replace their leader, which hangs without closing its links."""
    cluster = FakeCluster()
    for seed in range(200):
        start(nursery, cluster, seed)
    await trio.sleep(2)
    cluster.dialled.clear()
    if has_stepped_down:
        cluster.report("", "a")
    cluster.frozen.add("a")
    cluster.report("b", "b", "c")
    return cluster


@pytest.mark.parametrize("has_stepped_down", [False, True])
@pytest.mark.virtual_clock
@pytest.mark.slow
async def test_clients_that_left_a_frozen_leader_get_new_spare_links_without_dialling_it(nursery, has_stepped_down):
    cluster = await crowd_after_a_freeze(nursery, has_stepped_down)
    await trio.sleep(2 * (CONFIRM_S + SPREAD_S))
    assert "a" not in {member for _, member in cluster.dialled}
    assert Counter(cluster.linked()) == {"b": 200, "c": 200}


@pytest.mark.virtual_clock
async def test_clients_that_left_a_frozen_leader_spread_their_dials(nursery):
    cluster = await crowd_after_a_freeze(nursery)
    await trio.sleep(1)
    assert len(cluster.dialled) < 50


@pytest.mark.virtual_clock
async def test_a_client_that_cannot_reach_the_leader_stays_attached_and_backs_off(nursery):
    cluster = FakeCluster()
    cluster.unreachable.add("a")
    session = start(nursery, cluster)
    await trio.sleep(120)
    assert (session.state, session.replica) == (State.OPEN, "b")
    assert not cluster.links[0].is_closed
    assert len(cluster.dialled) < 20
    cluster.unreachable.clear()
    await trio.sleep(35)
    assert session.replica == "a"


@pytest.mark.virtual_clock
async def test_a_spare_link_without_a_leader_is_replaced(nursery):
    cluster = FakeCluster()
    start(nursery, cluster)
    await trio.sleep(2)
    cut_off = cluster.linked()[1]
    cluster.report("", cut_off)
    await trio.sleep(10)
    assert cluster.linked() == sorted(set("abc") - {cut_off})


@pytest.mark.virtual_clock
async def test_a_session_leaves_a_member_without_a_leader_for_a_spare_link_with_one(nursery):
    cluster = FakeCluster()
    cluster.unreachable.add("a")
    session = start(nursery, cluster)
    await trio.sleep(1)
    cluster.report("", "b")
    cluster.unreachable.add("b")
    await trio.sleep(3)
    assert (session.replica, session.is_attached) == ("c", True)


@pytest.mark.virtual_clock
async def test_a_spare_link_tells_the_session_nothing_until_it_is_used(nursery):
    cluster = FakeCluster()
    session = start(nursery, cluster)
    await trio.sleep(2)
    cluster.links[1].tell(LeaderIs("", ()))
    cluster.links[1].tell(Moved(b"ours", had_data=True))
    await trio.testing.wait_all_tasks_blocked()
    assert (session.state, session.leader.peer_id) == (State.OPEN, "a")
    cluster.disconnect("a")
    await trio.testing.wait_all_tasks_blocked()
    assert session.state is State.LOST


@pytest.mark.parametrize("stranger", "bc")
@pytest.mark.virtual_clock
async def test_a_member_of_another_cluster_never_gets_the_spare_link(nursery, stranger):
    cluster = FakeCluster()
    cluster.ids[stranger] = b"theirs"
    session = start(nursery, cluster)
    await trio.sleep(20)
    cluster.disconnect("a")
    await trio.sleep(0.1)
    assert (session.state, session.is_attached) == (State.OPEN, True)


async def waiting_for_a_busy_leader(nursery):
    """Return a cluster whose leader "b" does not finish its handshake, and a session that "a" serves meanwhile."""
    cluster = FakeCluster()
    cluster.report("b", *"abc")
    cluster.busy["b"] = trio.Event()
    session = start(nursery, cluster)
    await trio.sleep(15)
    return cluster, session


@pytest.mark.virtual_clock
async def test_a_served_client_waits_for_a_slow_handshake_without_dialling_again(nursery):
    cluster, session = await waiting_for_a_busy_leader(nursery)
    assert [member for _, member in cluster.dialled] == ["", "b"]
    cluster.busy["b"].set()
    await trio.sleep(CONFIRM_S)
    assert session.replica == "b"


@pytest.mark.virtual_clock
async def test_a_new_leader_ends_the_wait_for_a_slow_handshake(nursery):
    cluster, session = await waiting_for_a_busy_leader(nursery)
    cluster.report("c", "a", "c")
    await trio.sleep(SPREAD_S + CONFIRM_S)
    assert session.replica == "c"


@pytest.mark.virtual_clock
async def test_a_client_without_a_link_does_not_wait_for_a_slow_handshake(nursery):
    cluster, session = await waiting_for_a_busy_leader(nursery)
    cluster.unreachable.update("ab")
    cluster.disconnect("a")
    await trio.sleep(2.01)
    assert (session.replica, session.is_attached) == ("c", True)


@pytest.mark.virtual_clock
async def test_a_limit_explains_errors_only_while_the_session_has_no_link(nursery):
    cluster = FakeCluster()
    cluster.limit, cluster.unreachable = LimitReached("it is full"), set("abc")
    session = start(nursery, cluster)
    await trio.sleep(30)
    assert session.why_not_served[0] == session.contact().reason == "it is full"
    cluster.unreachable.clear()
    await trio.sleep(2)
    assert session.why_not_served[0] == session.contact().reason == ""


@pytest.mark.virtual_clock
async def test_a_session_that_is_about_to_expire_stops_waiting_behind_other_clients(nursery):
    cluster, session = await waiting_for_a_busy_leader(nursery)
    assert cluster.could_wait
    await trio.sleep(1)
    cluster.frozen.add("a")
    await trio.sleep_until(session.deadline_ns / S - 2)
    assert not cluster.could_wait


@pytest.mark.virtual_clock
async def test_a_leader_whose_link_has_closed_is_not_dialled_as_quickly_as_at_the_start(nursery):
    """All of its clients have lost their links at the same moment."""
    cluster = FakeCluster()
    start(nursery, cluster)
    await trio.sleep(2)
    cluster.dialled.clear()
    cluster.disconnect("a")
    await trio.sleep(FIRST_MOVE_S)
    assert not cluster.dialled


@pytest.mark.virtual_clock
async def test_a_session_that_is_about_to_expire_dials_nobody_if_it_has_a_link_to_the_leader(nursery):
    cluster = FakeCluster()
    session = start(nursery, cluster)
    await trio.sleep(2)
    cluster.dialled.clear()
    cluster.frozen.add("a")
    await trio.sleep_until(session.deadline_ns / S - 0.01)
    assert not cluster.dialled


@pytest.mark.virtual_clock
async def test_every_member_is_tried_for_the_spare_link_before_any_is_tried_again(nursery):
    cluster = FakeCluster("abcdefg")
    cluster.unreachable.update("bcdefg")
    start(nursery, cluster)
    await trio.sleep(6 * LONGEST_SPREAD_S)
    assert sorted(member for _, member in cluster.dialled[1:7]) == list("bcdefg")


@pytest.mark.virtual_clock
async def test_a_spare_link_whose_handshake_ends_just_after_the_session_has_moved_is_closed():
    cluster = FakeCluster()

    async def connect(member):
        attempt = Attempt(lambda message: None)
        attempt.link = await cluster.dial(attempt, member, None)
        attempt.link.send(Hello(1, "test", "host", 1))
        return attempt

    async def connect_too_late(member):
        assert spare.take() is None
        return await connect(member)

    spare = Spare(await connect(None), None, connect_too_late, Random(1), is_starting=True, slack_s=lambda: 10)
    await spare.keep()
    assert [link.is_closed for link in cluster.links] == [False, True]
