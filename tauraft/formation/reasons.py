"""Describes the nodes that formation waits for, and what an operator should check. ``decide`` decides whether to wait.

The texts go to the node's log and to its own clients, and never to a peer. They contain no times or counts of attempts,
because the node logs its reason again whenever the text changes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from tauraft.util.addresses import plain
from tauraft.util.names import SHORT_ID_LENGTH

if TYPE_CHECKING:
    from tauraft.formation.decide import Situation

DNS_ADVICE: Final = (
    "a DNS name must list the nodes before they are ready (on Kubernetes, use a headless Service with "
    "`publishNotReadyAddresses: true`)"
)
PORT_ADVICE: Final = "no firewall blocks the nodes' TCP port, which must be open on every host"
MAX_ADDRESSES: Final = 3  # a host that runs containers may have dozens


def name_of(peer_id: str, addresses: Sequence[str]) -> str:
    """Name a node by its addresses and its short id, or by its whole id if no address is known."""
    places = list(dict.fromkeys(map(plain, addresses)))[:MAX_ADDRESSES]
    return f"{' or '.join(places)} (...{peer_id[-SHORT_ID_LENGTH:]})" if places else peer_id


def names(situation: Situation, nodes: Iterable[str]) -> str:
    """List ``nodes``, each of which is a peer id, or an address at which no node is known."""
    addresses = {peer.peer_id: peer.addresses for peer in situation.peers}
    return ", ".join(
        sorted("this node" if node == situation.peer_id else name_of(node, addresses.get(node, ())) for node in nodes)
    )


def too_few(situation: Situation, answering: Collection[str], expect: int) -> str:
    """Explain why only the nodes ``answering``, which include this one, are available to form a cluster."""
    absent = {peer.peer_id for peer in situation.peers if peer.peer_id not in answering}
    absent |= {one.address for one in (*situation.silent_addresses, *situation.silent_places)}
    refusals = {node: why for node, why in situation.refusals if node in absent}
    sentences = [f"{len(answering)} of {expect} expected nodes are running and in reach: {names(situation, answering)}"]
    sentences += [f"The node at {names(situation, [node])} {why}" for node, why in refusals.items()]
    if silent := absent - refusals.keys():
        sentences += [
            f"This node knows of {names(situation, silent)}, but gets no answer there",
            f"Check that each of them is running with its own data directory, and that {PORT_ADVICE}",
        ]
    if len(answering) + len(absent) < expect:
        sentences.append(_not_found(situation, has_found_any=len(answering) + len(absent) > 1))
    if situation.options.expect is None:
        sentences.append("To begin a cluster with fewer nodes, start one of them with expect=1")
    elif expect > situation.options.expect:
        sentences.append(
            f"expect={situation.options.expect} is not enough, because a new cluster needs a majority of the "
            f"{situation.listed} nodes in peers=. To begin with fewer nodes, shorten that list"
        )
    if situation.uses_dns:
        sentences.append(f"Note that {DNS_ADVICE}")
    return ". ".join(sentences)


def _not_found(situation: Situation, *, has_found_any: bool) -> str:
    start = f"No {'further' if has_found_any else 'other'} node was found. Start the missing nodes. If they are running"
    if all(one.name != "lan" for one in situation.discoverers):
        return f"{start}, check that they have the same namespace and key, and that peers= or discovery= leads to them"
    # A node with another key announces itself under another service name, so it looks the same as lost multicast.
    return (
        f"{start}, compare `tauraft key show FILE` on the hosts, because nodes with different keys or namespaces do "
        "not find each other. If those match, check that the network passes multicast DNS (UDP port 5353), or list the "
        "hosts' addresses in peers="
    )
