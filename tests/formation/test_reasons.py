"""A node that cannot form or join a cluster names the addresses concerned, and points to the likely cause."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tauraft.formation.decide import DiscovererView, Options, PeerView, SilentAddress, Situation, decide
from tauraft.formation.messages import KnownPeer, PeerReport, State

NEW = PeerReport("", 1, (), 30.0, State.UNDECIDED, expect=3)


def found(host: int) -> PeerView:
    return PeerView(f"12D3peer-{host}", was_met=False, addresses=(f"/ip4/10.0.0.{host}/tcp/4001",))


def answering(host: int, report: PeerReport = NEW) -> PeerView:
    peer = found(host)
    return replace(peer, report=replace(report, peer_id=peer.peer_id), was_met=True)


def reason(*peers: PeerView, way: str = "lan", places: tuple[SilentAddress, ...] = ()) -> str:
    ways = (DiscovererView(way, 0.0),)
    situation = Situation("12D3peer-5", 1, 30.0, Options(expect=3), None, peers, ways, silent_places=places)
    return getattr(decide(situation), "reason", "")


def test_nodes_that_were_found_but_do_not_answer_point_to_the_firewall() -> None:
    said = reason(answering(6), found(7))
    assert "in reach: 10.0.0.6:4001 (...peer-6), this node." in said
    assert "knows of 10.0.0.7:4001 (...peer-7), but gets no answer" in said
    assert "firewall" in said and "key" not in said and "multicast" not in said


@pytest.mark.parametrize("peers", [(), (answering(6),)])
def test_nodes_that_were_not_found_point_to_the_key_and_to_multicast(peers: tuple[PeerView, ...]) -> None:
    said = reason(*peers)
    assert "tauraft key show" in said and "UDP port 5353" in said and "firewall" not in said


def test_a_silent_address_points_to_processes_that_share_a_data_directory() -> None:
    assert "with its own data directory" in reason(places=(SilentAddress("127.0.0.1:4002"),))


def test_a_silent_node_does_not_hide_that_another_was_not_found() -> None:
    said = reason(found(6))
    assert "firewall" in said and "multicast" in said


def test_multicast_is_mentioned_only_with_discovery_by_lan() -> None:
    said = reason(way="local")
    assert "peers= or discovery=" in said and "multicast" not in said


def test_a_silent_address_is_named_even_if_another_address_of_its_name_answers() -> None:
    assert "knows of 10.0.0.7:4001," in reason(answering(6), way="dns", places=(SilentAddress("10.0.0.7:4001"),))


def test_a_node_that_reaches_everybody_names_the_connections_that_the_proposer_needs() -> None:
    said = reason(answering(4), answering(6))
    assert "waiting for 10.0.0.4:4001 (...peer-4) to form the cluster with 10.0.0.6:4001" in said and "firewall" in said


def test_a_node_that_has_not_been_admitted_names_the_address_of_the_leader() -> None:
    leader = KnownPeer(found(7).peer_id, found(7).addresses)
    said = reason(answering(6, replace(NEW, state=State.MEMBER, cluster_id=bytes(16), leader=leader)))
    assert "leader, 10.0.0.7:4001" in said and "firewall" in said
