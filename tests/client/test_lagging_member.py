"""Tests that a session leaves in time when its member reports a new leader but lags too far behind to renew it."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
import trio
import trio.testing

from tauraft.client.links.connector import Connector, LinkFailed
from tauraft.client.session import Session, State
from tauraft.protocol import Alive, Attach, Attached, Hello, KeepAlive, LeaderIs, MemberAddress, Open, Opened, Welcome

S = 1_000_000_000


class Link:
    is_local = is_of_host = False
    protocol = 1

    def __init__(self, cluster, peer_id, user):
        self.cluster, self.peer_id, self.user = cluster, peer_id, user

    def send(self, message):
        if isinstance(message, Hello):
            members = (MemberAddress("a", ()), MemberAddress("b", ()))
            self.user.received(Welcome(1, self.peer_id, b"ours", self.cluster.leader, members))
        elif isinstance(message, Open):
            self.user.received(Opened(message.nonce, 1, 1))
        elif isinstance(message, Attach):
            self.user.received(Attached(1, 1))
        elif isinstance(message, KeepAlive) and self.peer_id not in self.cluster.lagging:
            self.user.received(Alive(1, message.serial))

    def close(self):
        self.cluster.links.remove(self)


class Cluster:
    """A dialer whose member "a" leads at first. The client learns of the member "c" only when that one leads."""

    has_choice = True

    def __init__(self, failed_dials):
        self.leader, self.lagging, self.links = "a", "", []
        self.failed_dials, self.dials_of_c = failed_dials, Counter()

    async def dial(self, user, leader, nursery):
        if leader is not None and leader.peer_id == "c":
            self.dials_of_c[nursery] += 1  # each client has its own nursery
            if self.dials_of_c[nursery] <= self.failed_dials:
                raise LinkFailed("the connection was refused")
        self.links.append(Link(self, "a" if leader is None else leader.peer_id, user))
        return self.links[-1]


def sessions_after_a_new_leader(lagging, after_s, failed_dials=0):
    """Return 20 sessions with a TTL of 5 s. When they are 2 s old, "c" becomes the leader, and ``after_s`` passes."""

    def clock():
        return int(trio.current_time() * S) + 1

    def make_session(reschedule):
        return Session(ttl_ns=5 * S, clock=clock, random_bytes=bytes, reschedule=reschedule)

    async def story():
        cluster, hello = Cluster(failed_dials), Hello(1, "test", "host", 1)
        connectors = [
            Connector(cluster, make_session=make_session, clock=clock, random=Random(seed), hello=hello)
            for seed in range(20)
        ]
        async with trio.open_nursery() as nursery:
            for connector in connectors:
                nursery.start_soon(connector.run)
            await trio.sleep(2)
            cluster.leader, cluster.lagging = "c", lagging
            for link in cluster.links:
                link.user.received(LeaderIs("c", ()))
            await trio.sleep(after_s)
            nursery.cancel_scope.cancel()
        return [connector.session for connector in connectors]

    return trio.run(story, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("failed_dials", [0, 1, 2])
def test_a_session_that_its_member_does_not_renew_reaches_the_leader_before_it_expires(failed_dials):
    sessions = sessions_after_a_new_leader(lagging="ab", after_s=10, failed_dials=failed_dials)
    assert {(session.state, session.replica) for session in sessions} == {(State.OPEN, "c")}


@pytest.mark.parametrize(("after_s", "replicas"), [(3, {"a", "c"}), (5, {"c"})])
def test_sessions_that_are_renewed_still_spread_their_moves_to_the_leader(after_s, replicas):
    assert {session.replica for session in sessions_after_a_new_leader(lagging="", after_s=after_s)} == replicas
