"""Tests the shared cluster key on real nodes: peers with the key are served, and others get an error that says why."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

import tauraft
from tauraft.discovery.rendezvous import PROTOCOL as RENDEZVOUS
from tauraft.formation.driver import formation_protocol
from tauraft.keys import Key, Rank
from tauraft.transport.libp2p.streams import Purpose
from tauraft.transport.libp2p.transport import Libp2pTransport
from tauraft.transport.transport import NotAdmitted
from tauraft_primitives.locks.messages import Break
from tests.cluster.nodes import NAMESPACE, Nodes
from tests.polling import wait_until

pytestmark = pytest.mark.slow

KEY, OTHER = bytes(range(32)), bytes(reversed(range(32)))
MEMBERS = Key(Rank.MEMBER, KEY)


def client_of(node: tauraft.Cluster, rank: Rank) -> tauraft.Client:
    return tauraft.Client(NAMESPACE, node.addresses, encryption_key=MEMBERS.derive(rank).encode())


def outcome(cluster: tauraft.Cluster, patience_s: float = 12) -> Any:
    try:
        cluster.start(timeout=patience_s)
    except tauraft.TauraftError as error:
        return error
    return cluster.state


def test_a_cluster_with_a_key_replicates_forwards_and_serves(nodes: Nodes) -> None:
    leader, follower, third = nodes.voters("a", "b", "c", encryption_key=KEY)
    follower.set("large", b"x" * 1_000_000)
    assert third.get("large") == b"x" * 1_000_000
    follower.transfer_leadership(follower.peer_id)
    with nodes.keep(tauraft.Client(NAMESPACE, leader.addresses, encryption_key=KEY)) as client:
        client.set("k", "v")
        assert third.get("k") == b"v"


def test_two_nodes_with_different_keys_both_fail_to_start_naming_the_key(nodes: Nodes) -> None:
    made = [nodes.make("a", encryption_key=KEY, expect=2), nodes.make("b", encryption_key=OTHER, expect=2)]
    with ThreadPoolExecutor(2) as threads:
        outcomes = list(threads.map(outcome, made))
    assert [type(found) for found in outcomes] == [tauraft.WrongKey] * 2, outcomes
    assert all(cluster.state == "stopped" for cluster in made)


@pytest.mark.parametrize("theirs", [OTHER, None], ids=["another key", "no key"])
def test_a_node_with_another_key_does_not_start_beside_a_running_one(nodes: Nodes, theirs: bytes | None) -> None:
    (running,) = nodes.start("a", encryption_key=KEY)
    running.set("k", "v")
    found = outcome(nodes.make("b", encryption_key=theirs))
    assert type(found) is tauraft.WrongKey, found
    # The running node is not affected by a peer that connects with the wrong key.
    assert running.get("k") == b"v" and len(running.members()) == 1


@pytest.mark.parametrize("theirs", [OTHER, None], ids=["another key", "no key"])
def test_a_client_with_a_wrong_or_missing_key_fails_to_start(nodes: Nodes, theirs: bytes | None) -> None:
    (running,) = nodes.start("a", encryption_key=KEY)
    client = nodes.keep(tauraft.Client(NAMESPACE, running.addresses, encryption_key=theirs))
    with pytest.raises(tauraft.WrongKey):
        client.start(timeout=10)


def test_without_a_key_only_nodes_and_clients_of_the_same_user_are_admitted(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any local user can connect to a loopback port. The test simulates another user with another state directory."""
    (running,) = nodes.start("a")
    second = nodes.make("b", discovery=(), peers=running.addresses).start(timeout=30)
    with nodes.keep(tauraft.Client(NAMESPACE, running.addresses)) as client:
        client.set("k", "v")
    (tmp_path / "another").mkdir(mode=0o700)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "another"))
    assert type(outcome(nodes.make("c", peers=running.addresses))) is tauraft.WrongKey
    for insecure in (False, True):
        stranger = nodes.keep(tauraft.Client(NAMESPACE, running.addresses, insecure=insecure))
        with pytest.raises(tauraft.WrongKey):
            stranger.start(timeout=10)
    assert len(second.members()) == 2


def test_a_client_key_allows_normal_use_and_an_operator_key_allows_administration(nodes: Nodes) -> None:
    leader, follower, _ = nodes.voters("a", "b", "c", encryption_key=KEY)
    hold = leader.lock("l").acquire()
    # the fields that a member adds when it forwards a call
    forged = {"forwarded": True, "asked_by": [leader.peer_id, Rank.MEMBER.value]}
    for served_by in (leader, follower):
        with nodes.keep(client_of(served_by, Rank.CLIENT)) as client:
            client.set("k", "v")
            assert client.get("k") == b"v" and len(client.members()) == 3 and client.status().leader
            with client.lock("mine"):
                pass
            for forbidden in (
                lambda: client.remove_server(follower.peer_id),
                lambda: client.transfer_leadership(follower.peer_id),
                lambda: client.set_quota(None),
                lambda: client.lock("l").break_("because"),
                lambda: client.transaction(Break("l", "because")),
                lambda: b"".join(client.backup()),
                lambda: client._caller.call("remove_server", {"peer_id": follower.peer_id, **forged}, None),
            ):
                refused = error_of(forbidden)
                if refused.outcome == "unknown":  # the client reconnected to the leader meanwhile, and resent the call
                    refused = error_of(forbidden)
                assert isinstance(refused, tauraft.Refused) and refused.code == "not-authorized"
                assert "needs an operator's key" in str(refused)
    with nodes.keep(client_of(follower, Rank.OPERATOR)) as operator:
        assert b"".join(operator.backup())
        assert not hold.lost.is_set() and operator.lock("l").break_("because")
        operator.remove_server(follower.peer_id)
        assert len(leader.members()) == 2


def error_of(call: Callable[[], object]) -> tauraft.TauraftError:
    with pytest.raises(tauraft.TauraftError) as caught:
        call()
    return caught.value


@pytest.mark.parametrize("rank", [Rank.OPERATOR, Rank.CLIENT])
def test_joining_and_replicating_require_a_member_key(nodes: Nodes, rank: Rank) -> None:
    key = MEMBERS.derive(rank).encode()
    with pytest.raises(
        tauraft.InvalidOption, match=f"needs a member key, but this encryption key is of rank {rank.word}"
    ):
        nodes.make("b", encryption_key=key)
    (running,) = nodes.start("a", encryption_key=KEY)

    async def lie() -> None:
        async with Libp2pTransport(os.urandom(32), random=Random(1), listen=(), encryption_keys=[key]) as transport:
            place = await transport.connect(NAMESPACE, addresses=running.addresses)
            for protocol in (formation_protocol(NAMESPACE), RENDEZVOUS):
                with pytest.raises(NotAdmitted):
                    await transport.connect(protocol, peer_id=place.peer_id)
            for purpose in (Purpose.RAFT, Purpose.BULK):
                with pytest.raises(NotAdmitted):
                    await transport.open_raft_stream(NAMESPACE, place.peer_id, purpose)

    trio.run(lie)
    assert len(running.members()) == 1


def test_the_authorize_hook_gets_the_client_id_and_rank_on_follower_and_leader(nodes: Nodes) -> None:
    class Gate:
        def __init__(self) -> None:
            self.asked: set[tuple[str, str, str]] = set()

        @tauraft.hookimpl
        def tauraft_authorize(self, peer: str, action: str, rank: str) -> None:
            self.asked.add((peer, action, rank))

    gates = {name: Gate() for name in "abc"}
    made = [nodes.make(name, encryption_key=KEY, plugins=[gate]) for name, gate in gates.items()]
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda cluster: cluster.start(timeout=40), made))
    wait_until(lambda: [member.role for member in made[0].members()] == ["voter"] * 3, "all are voters")
    follower = next(cluster for cluster in made if not cluster.is_leader)
    leader = next(cluster for cluster in made if cluster.is_leader)
    follower_asked, leader_asked = (gates[str(one.options.label)].asked for one in (follower, leader))

    def asks_the_follower(
        action: str, rank: Rank, use: Callable[[tauraft.Client], object]
    ) -> set[tuple[str, str, str]]:
        """Run ``use`` in a client of the follower, and return the matching calls of the follower's hook.

        The result is empty if the client has already reconnected to the leader.
        """
        with nodes.keep(client_of(follower, rank)) as client:
            use(client)
        return {asked for asked in follower_asked if asked[1:] == (action, rank.word)}

    for action, rank, use in (
        ("submit:tauraft.kv/Put", Rank.CLIENT, lambda client: client.set("k", "v")),
        ("call:remove_server", Rank.OPERATOR, lambda client: client.remove_server("nobody")),
    ):
        found = wait_until(partial(asks_the_follower, action, rank, use), "one of them is served by the follower")
        assert found <= leader_asked and found.isdisjoint({(follower.peer_id, action, rank.word)})


def test_a_short_key_is_refused_by_the_constructor(nodes: Nodes) -> None:
    for wrong in (b"short", b"", b"x" * 31, b"x" * 33, [b"x" * 16], []):
        with pytest.raises(tauraft.InvalidOption):
            nodes.make("a", encryption_key=wrong)
    with pytest.raises(TypeError):
        nodes.make("a", encryption_key="0" * 64)


def test_members_with_the_same_keys_in_another_order_work_together(nodes: Nodes) -> None:
    leader, follower, third = nodes.voters("a", "b", "c", encryption_key=[KEY, OTHER])
    leader.set("k", "v")
    third.close()
    back = nodes.make(str(third.options.label), encryption_key=[OTHER, KEY]).start(timeout=30)
    assert back.get("k") == b"v"
    assert follower.get("k") == b"v"


def test_an_allow_list_keeps_out_unlisted_nodes_and_clients(nodes: Nodes) -> None:
    (running,) = nodes.start("a", allow=["12D3KooWSomebodyElse"])
    running.set("k", "v")
    with pytest.raises(tauraft.TauraftError, match="does not admit this node"):
        nodes.make("b").start(timeout=10)
    assert len(running.members()) == 1
    client = nodes.keep(tauraft.Client(NAMESPACE, running.addresses))
    with pytest.raises(tauraft.NoLeader):
        client.start(timeout=3)
