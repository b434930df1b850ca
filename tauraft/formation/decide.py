"""Decides the next step for a node that is not in a cluster yet.

The input is a ``Situation``: the node's stored state and age, the peers' reports and how long ago each answered, the
discoverers, and the options. The output is one ``Step``. The driver performs that step and then asks again. This module
reads no clocks and does no I/O.

The *genesis* is the record that founds a cluster. These are the rules in order of priority (docs/internals/forming.md):

- A node with a membership on disk never founds a cluster. It searches indefinitely for the other members.
- If a node's cluster was dissolved into another cluster, the node joins only that other cluster, or a successor of it.
- If a peer is already in a cluster, the node asks to join that cluster. A node with a join token does nothing else.
- Once the backup folder shows that its cluster has ended, only the peers that still answer count.
- The node waits while it can reach a new node that differs from it in having a ``backup_url``.
- Unless its options let it found a cluster alone, a node waits for a majority of the nodes in ``peers``. Without
  ``expect``, it also waits for three nodes if its discovery searches a network.
- With ``expect=N``, the node waits for at least N nodes, and then uses Paxos to choose one genesis. All new nodes that
  it can reach must agree, and fewer than N of the nodes that it knows may be missing. If a peer that is not in a cluster
  yet runs without ``expect``, the node lets that peer found the cluster, and then joins.
- Without ``expect``, the founder is the node with the lowest peer id. Nodes that started much later than the oldest
  node are not candidates.

Without ``expect``, the other nodes *defer* to the founder: they promise not to found a cluster themselves. The promise
holds until the founder falls silent or defers to a third node.

The founder writes the genesis only after *every* reachable peer without a cluster has reported that it defers. Two
nodes that can reach each other therefore never both write a genesis, even if they disagree about which other nodes
exist.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import TypeAlias

from tauraft.formation.genesis import Dissolved, Genesis, Voter, choose_voters
from tauraft.formation.messages import PeerReport, State
from tauraft.formation.reasons import PORT_ADVICE, name_of, names, too_few
from tauraft.records import dataclass

SILENT_AFTER_S = 3.0
AGREED_ROUNDS = 2
NETWORK_FOUNDERS = 3  # discovery does not say how many nodes exist, and this is a majority of up to five


@dataclass(frozen=True, slots=True)
class Options:
    bootstrap_timeout_s: float = 10.0
    bootstrap_threshold: float = 0.8
    expect: int | None = None
    force_bootstrap: bool = False
    max_voters: int = 5
    must_join: bool = False  # the node has a join token, so a cluster already exists
    may_be_alone: bool = True  # the user has let the node found a cluster alone, although it may know of other hosts
    searches_network: bool = False  # the node's discovery can find nodes on other hosts


@dataclass(frozen=True, slots=True)
class BackupVerdict:
    """What the backup storage means for a node that is about to found a cluster."""

    obstacle: str = ""  # why the node must not found a cluster now
    must_restore: bool = False


@dataclass(frozen=True, slots=True)
class DiscovererView:
    name: str
    minimum_s: float


@dataclass(frozen=True, slots=True)
class PeerView:
    """What this node knows about one peer. ``report`` is None if the peer has never answered.

    ``is_awaited`` means that formation keeps waiting for the peer even after the bootstrap timeout. That happens if the
    first attempt to contact the peer has not finished, or if its process was seen running. ``was_met`` is True if the
    peer certainly exists, and False if only a discovery plugin has reported it.
    """

    peer_id: str
    report: PeerReport | None = None
    since_answer_s: float = 0.0
    agreed_rounds: int = 0  # consecutive answers in which the peer listed the same undecided peers as this node
    is_awaited: bool = False
    was_met: bool = True
    addresses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SilentAddress:
    """A configured address, without a peer id, at which no node has answered yet.

    ``is_awaited`` is True until the first attempt to contact the address has finished.
    """

    address: str
    is_awaited: bool = False


@dataclass(frozen=True, slots=True)
class Situation:
    peer_id: str
    incarnation: int
    age_s: float
    options: Options
    genesis_on_disk: Genesis | None = None
    peers: tuple[PeerView, ...] = ()
    discoverers: tuple[DiscovererView, ...] = ()
    defers_to: str | None = None
    silent_after_s: float = SILENT_AFTER_S
    silent_addresses: tuple[SilentAddress, ...] = ()
    dissolved: tuple[Dissolved, ...] = ()  # the dissolved clusters that this node was in, most recent last
    # The node's age when it began to search. This is large for a new namespace on a long-running node.
    began_s: float = 0.0
    # Unlike ``silent_addresses``, this has each silent address behind a name, even if a node answered at another one.
    silent_places: tuple[SilentAddress, ...] = ()
    uses_dns: bool = False
    has_backup_url: bool = False
    # The peer ids and addresses that refused the last connection, each with the reason. They affect only the texts.
    refusals: tuple[tuple[str, str], ...] = ()
    listed: int = 1  # how many nodes ``peers=`` names, together with this node


@dataclass(frozen=True, slots=True)
class ContactKnownMembers:
    genesis: Genesis


@dataclass(frozen=True, slots=True)
class Ask:
    """The step that contacts ``peers``, which have not answered yet, to exchange lists of known peers."""

    peers: tuple[str, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class Wait:
    """Tells the node to neither found nor join a cluster yet, and to keep exchanging lists of known peers.

    The node decides again when a message arrives, or at its next round of messages.
    """

    reason: str


@dataclass(frozen=True, slots=True)
class JoinCluster:
    via: str
    cluster_id: bytes
    reason: str


@dataclass(frozen=True, slots=True)
class WriteGenesis:
    """The step that founds the cluster by writing its first record, the genesis.

    ``learners`` are the other founding nodes, which do not vote at first. The founder need not notify them, because
    they will ask to join.
    """

    voters: tuple[Voter, ...]
    learners: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DeferTo:
    """Tells the node to let the peer ``peer_id`` found the cluster, and to wait until that has happened.

    From now on, the node names ``peer_id`` as the founder in each ``PeerReport`` that it sends to other nodes.
    """

    peer_id: str
    reason: str


@dataclass(frozen=True, slots=True)
class StartAlone:
    voter: Voter


@dataclass(frozen=True, slots=True)
class Propose:
    """The step that runs one Paxos ballot to found a cluster of ``voters``.

    All ``acceptors`` must agree, and this node is one of them. ``known`` is the field of the ballot's messages.
    """

    acceptors: tuple[str, ...]
    voters: tuple[Voter, ...]
    known: tuple[str, ...]
    reason: str


Step: TypeAlias = ContactKnownMembers | Ask | Wait | JoinCluster | WriteGenesis | DeferTo | StartAlone | Propose


def decide(situation: Situation) -> Step:
    if situation.genesis_on_disk is not None:
        return ContactKnownMembers(situation.genesis_on_disk)
    if situation.dissolved:
        into = situation.dissolved[-1].into
        return _cluster_to_join(situation) or Wait(
            f"this node's cluster was dissolved into {into.hex()}, but no member of that cluster has answered yet; if "
            "it is gone permanently, stop this node and run `tauraft set-aside`",
        )
    options = situation.options
    own = Voter(situation.peer_id, situation.incarnation)
    if options.force_bootstrap:
        return StartAlone(own)
    cluster = _cluster_to_join(situation)
    if cluster is not None:
        return cluster
    if options.must_join:
        return Wait("the cluster that issued the join token has not been found or has not admitted this node yet")
    if differing := _differing_in_backups(situation):
        has, lacks = ("this node", differing) if situation.has_backup_url else (differing, "this node")
        return Wait(
            f"backup_url is set on {has}, but not on {lacks}, so the new cluster might begin empty instead of being "
            "restored; start all nodes with the same backup_url",
        )
    if options.expect is not None:
        return _with_expect(situation, options.expect, own)
    return _without_expect(situation, own)


def founders_needed(situation: Situation) -> int:
    """Return how many nodes, including this one, a new cluster needs before it may serve clients (SAFETY 110)."""
    options = situation.options
    if options.force_bootstrap:
        return 1
    if options.may_be_alone:
        return options.expect or 1
    majority = situation.listed // 2 + 1
    if options.expect is not None:
        return max(options.expect, majority)
    # A node with ``expect`` lets this one found the cluster, so its user's number must outrank the default.
    chosen = [report.expect for report in live_undecided(situation) if report.expect is not None]
    if 1 in chosen:
        return 1
    return max(majority, min([NETWORK_FOUNDERS, *chosen]) if options.searches_network else 1)


def with_backups(step: WriteGenesis | StartAlone | Propose, verdict: BackupVerdict, own: Voter) -> Step:
    """Adapt a step that founds a cluster to the state of the backup storage (SAFETY 56)."""
    if verdict.obstacle:
        return Wait(verdict.obstacle)
    if verdict.must_restore and isinstance(step, Propose):
        return replace(step, voters=(own,))  # other first voters would begin without the data, and could elect a leader
    return step


def _differing_in_backups(situation: Situation) -> str:
    """Name the new nodes that have a ``backup_url`` although this node has none, or the other way round."""
    reports = live_undecided(situation)
    return names(situation, (one.peer_id for one in reports if (one.is_pristine is False) != situation.has_backup_url))


def may_vote(situation: Situation, expect: int, known: tuple[str, ...]) -> bool:
    """Return whether this node may take part in a ballot whose messages have the fields ``expect`` and ``known``."""
    if situation.genesis_on_disk is not None or situation.options.must_join or _cluster_to_join(situation):
        return False
    if expect != situation.options.expect or _awaited(situation) or _differing_in_backups(situation):
        return False
    ours = _known(situation)
    return ours <= set(known) if known else len(ours) <= expect


def waiting_for_voters(situation: Situation, chosen: Genesis) -> str:
    """Return the reason why a node waits after a genesis was chosen in which it is not a voter."""
    voters = names(situation, (voter.peer_id for voter in chosen.voters))
    return (
        f"waiting for the cluster's first voters ({voters}), which may already have formed it. Start them, or repair the "
        "network. If they are gone for good, stop all waiting nodes, run `tauraft set-aside` on each, and start them again"
    )


def live_undecided(situation: Situation) -> list[PeerReport]:
    """Return the reports of the reachable peers that are not in a cluster yet, sorted by peer id."""
    reports = [
        peer.report
        for peer in situation.peers
        if peer.report is not None
        and peer.since_answer_s <= situation.silent_after_s
        and peer.report.state in (State.UNDECIDED, State.DECIDING)
    ]
    return sorted(reports, key=lambda report: report.peer_id)


def _is_member(peer: PeerView) -> bool:
    report = peer.report
    return report is not None and report.state in (State.MEMBER, State.ARCHIVED) and report.cluster_id is not None


def _cluster_to_join(situation: Situation) -> JoinCluster | None:
    # Prefer members that answer, and among them the members that have a leader. If there are two clusters, prefer the
    # one with the lower id, because the other may be dissolved into it (SAFETY 9).
    reports = [peer.report for peer in situation.peers if peer.report is not None]
    followed = successors(situation.dissolved, reports)
    found = [
        (
            peer.since_answer_s > situation.silent_after_s,
            peer.report.state is State.ARCHIVED,
            peer.report.leader is None,
            peer.report.cluster_id,
            peer.peer_id,
        )
        for peer in situation.peers
        if peer.report is not None
        and peer.report.cluster_id is not None
        and _is_member(peer)
        and (followed is None or peer.report.cluster_id in followed)
    ]
    if not found:
        return None
    is_silent, _, is_leaderless, cluster_id, via = min(found)
    member = names(situation, [via])
    if is_silent:
        reason = (
            f"{member} belongs to an existing cluster, but no member answers any more, and this node will not form a "
            "second cluster. Start the members again. If all of them are gone for good, use `tauraft restore` with a "
            "backup, or stop all waiting nodes and start them again to form an empty cluster"
        )
        if situation.has_backup_url:
            reason = (
                f"{member} belongs to an existing cluster, but no member answers any more. New nodes restore the newest "
                "backup once the backup storage shows that this cluster has stopped or fallen silent. If this lasts, check "
                "that this node can reach the members and the storage, and that the members have the same backup_url"
            )
    elif is_leaderless:
        reason = (
            f"the cluster that {member} belongs to has no leader, so it cannot admit this node. Start more than half of its "
            "voters with their data; new nodes cannot take their place. If they are gone for good, run `tauraft "
            "recover` on a surviving member's host. This node then joins that member, but writes that only the lost voters "
            "had are lost"
        )
        if situation.has_backup_url:
            reason = f"{member} may still be restoring a backup, which its log would show. Otherwise, {reason}"
    else:
        leader = next(report.leader for report in reports if report.peer_id == via and report.leader is not None)
        reason = (
            f"the cluster's leader, {name_of(leader.peer_id, leader.addresses)}, has not admitted this node yet; if this "
            f"lasts, check that {PORT_ADVICE}"
        )
    return JoinCluster(via, cluster_id, reason)


def successors(dissolved: tuple[Dissolved, ...], reports: Iterable[PeerReport]) -> frozenset[bytes] | None:
    """Return the ids of the clusters that this node may join, or None if it may join any.

    A node whose cluster was dissolved may join only the cluster that it was dissolved into, or a later successor that
    peers report.
    """
    if not dissolved:
        return None
    next_of = {one.cluster_id: one.into for report in reports for one in report.dissolved}
    found = [dissolved[-1].into]
    while found[-1] in next_of and next_of[found[-1]] not in found:
        found.append(next_of[found[-1]])
    return frozenset(found)


def _with_expect(situation: Situation, expect: int, own: Voter) -> Step:
    reports = live_undecided(situation)
    founders = [report.peer_id for report in reports if report.expect is None and report.defers_to is None]
    if founders:
        founder = situation.defers_to if situation.defers_to in founders else founders[0]
        return DeferTo(
            founder, f"waiting for {names(situation, [founder])}, which runs without `expect`, to form the cluster"
        )
    others = [report for report in reports if report.expect != expect]
    reports = [report for report in reports if report.expect == expect]
    acceptors = {situation.peer_id, *(report.peer_id for report in reports)}
    known = _known(situation)
    missing = sorted(known - acceptors)
    # The nodes that a ballot leaves out must be too few to hold a ballot of their own.
    smallest_group = min([expect, *(peer.report.expect or 1 for peer in situation.peers if peer.report is not None)])
    needed = founders_needed(situation)
    is_too_few, may_have_rival = len(acceptors) < needed, len(missing) >= smallest_group
    if others and (is_too_few or may_have_rival):
        differing = ", ".join(f"{names(situation, [report.peer_id])} has expect={report.expect}" for report in others)
        return Wait(f"this node has expect={expect}, but {differing}; start all nodes with the same value")
    if is_too_few:
        return Wait(too_few(situation, acceptors, needed))
    if may_have_rival:
        return Wait(
            f"the nodes {names(situation, missing)} were running but do not answer, and they may have formed a "
            "cluster. Start them, or repair the network. If they are gone for good, stop all waiting nodes, and then "
            "start them again",
        )
    if reports and reports[0].peer_id < situation.peer_id:
        # Deferring only keeps proposers from outbidding each other. Safety does not depend on it, because Paxos ensures
        # a single result.
        proposer = reports[0].peer_id
        return DeferTo(
            proposer,
            f"waiting for {names(situation, [proposer])} to form the cluster with {names(situation, acceptors - {proposer})}. "
            f"If this lasts, its log gives the reason. It must reach those nodes, so check that {PORT_ADVICE}",
        )
    search = _finish_search(situation, expect)
    if search is not None:
        return search
    up = [own, *(Voter(report.peer_id, report.incarnation) for report in reports)]
    voters = choose_voters(up, situation.options.max_voters)
    reason = (
        f"waiting for all of {names(situation, acceptors)} to agree on which nodes found the cluster; if this lasts, "
        "see their logs, because a node that has met an existing cluster does not agree"
    )
    return Propose(tuple(sorted(acceptors)), voters, tuple(sorted(known)) if len(known) > expect else (), reason)


def _finish_search(situation: Situation, expect: int) -> Wait | None:
    """Return the step that waits for nodes which may still be found, or None if a proposer has searched enough."""
    if awaited := _awaited(situation):
        return Wait(f"waiting for an answer from the discovered nodes {names(situation, awaited)}")
    window_s = situation.options.bootstrap_timeout_s
    silent = [peer.peer_id for peer in situation.peers if peer.report is None]
    silent += [one.address for one in situation.silent_places]
    until_s = situation.began_s + window_s
    if len(silent) >= expect and situation.age_s < until_s:
        return Wait(f"nobody has answered at {names(situation, silent)} yet")
    until_s = situation.began_s + min(max((one.minimum_s for one in situation.discoverers), default=0.0), window_s)
    if expect == 1 and situation.age_s < until_s:  # nothing else keeps a late node from overlooking the cluster
        return Wait("waiting for discovery to finish")
    if len(_known(situation)) > expect and situation.age_s < until_s:
        return Wait(f"more than {expect} nodes are starting; waiting for discovery to find all of them")
    return None


def _known(situation: Situation) -> set[str]:
    """Return the nodes that certainly exist or have existed, including this node."""
    return {situation.peer_id, *(peer.peer_id for peer in situation.peers if peer.was_met)}


def _awaited(situation: Situation) -> list[str]:
    """Return the listed peers and addresses that have not been tried yet, and the peers that run but do not answer."""
    heard = {report.peer_id for report in live_undecided(situation)}
    peers = [peer.peer_id for peer in situation.peers if peer.is_awaited and peer.peer_id not in heard]
    return peers + [one.address for one in situation.silent_places if one.is_awaited]


def _without_expect(situation: Situation, own: Voter) -> Step:
    reports = live_undecided(situation)
    age, window = situation.age_s, situation.options.bootstrap_timeout_s
    heard = {report.peer_id for report in reports}
    unheard = [
        peer
        for peer in situation.peers
        if peer.peer_id not in heard and (peer.is_awaited or (peer.report is None and age < window))
    ]
    author = _author(situation, [report for report in reports if report.expect is None])
    needed = founders_needed(situation)
    shortage = too_few(situation, {situation.peer_id, *heard}, needed) if 1 + len(heard) < needed else ""
    if author != situation.peer_id:
        return DeferTo(author, shortage or f"waiting for {names(situation, [author])} to form the cluster")
    if shortage:
        return Wait(shortage)
    minimum_s = max((one.minimum_s for one in situation.discoverers), default=window)
    until_s = situation.began_s + min(minimum_s, window)
    if age < until_s:
        slowest = max(situation.discoverers, key=lambda one: one.minimum_s, default=None)
        what = f"discovery by {slowest.name}" if slowest else "the bootstrap window"
        return Wait(f"waiting for {what} to finish")
    if unheard:
        peer_ids = tuple(sorted(peer.peer_id for peer in unheard))
        return Ask(peer_ids, f"waiting for a first answer from the discovered nodes {names(situation, peer_ids)}")
    unanswered = [one.address for one in situation.silent_addresses if one.is_awaited or age < window]
    if unanswered:
        return Wait(f"nobody has answered at {', '.join(unanswered)} yet")
    # The peers must agree even after the bootstrap window. A live peer that has not agreed might found a cluster too,
    # which would result in two clusters.
    missing = [report.peer_id for report in reports if report.defers_to != situation.peer_id]
    if missing:
        return Wait(f"waiting for {names(situation, missing)} to agree that this node founds the cluster")
    views = {peer.peer_id: peer for peer in situation.peers}
    if age < window and any(views[report.peer_id].agreed_rounds < AGREED_ROUNDS for report in reports):
        return Wait("waiting until all founding nodes know the same peers")
    if not reports:
        return StartAlone(own)
    return WriteGenesis((own,), tuple(report.peer_id for report in reports))


def _author(situation: Situation, reports: list[PeerReport]) -> str:
    by_id = {report.peer_id: report for report in reports}
    promised = by_id.get(situation.defers_to or "")
    if promised is not None:
        # Keep deferring to the same peer, unless it defers to another node itself. If two nodes defer to each other,
        # the one with the lower id founds the cluster.
        is_mutual = promised.defers_to == situation.peer_id
        if promised.defers_to is None or (is_mutual and promised.peer_id < situation.peer_id):
            return promised.peer_id
        if is_mutual:
            return situation.peer_id
    since = {peer.peer_id: peer.since_answer_s for peer in situation.peers}
    ages = {report.peer_id: report.age_s + since[report.peer_id] for report in reports}
    ages[situation.peer_id] = situation.age_s
    for report in reports:
        if report.state is State.DECIDING:
            return report.peer_id
    limit_s = situation.options.bootstrap_threshold * situation.options.bootstrap_timeout_s
    oldest = max(ages.values())
    author = min(peer_id for peer_id, age in ages.items() if oldest - age <= limit_s)
    # Two nodes may disagree about whether one of them started late. If the node that was chosen as the founder defers
    # to another node, follow its choice.
    chain: list[str] = []
    while author not in chain:
        chain.append(author)
        its_report = by_id.get(author)
        if its_report is not None and its_report.defers_to in ages:
            author = its_report.defers_to
    author = min(chain[chain.index(author) :])
    return _rival(situation, reports) or author if author == situation.peer_id else author


def _rival(situation: Situation, reports: list[PeerReport]) -> str | None:
    """If another node also intends to found the cluster, and this node should defer to it, return that node.

    Normally all nodes pick the same founder: the node with the lowest peer id, not counting nodes that started late.
    What counts as late depends on a node's bootstrap timeout. Two nodes with different timeouts may therefore each pick
    themselves, and would wait forever for each other to defer. This function breaks that deadlock.

    The node to which more peers defer becomes the founder. In a tie, the lower peer id wins once the bootstrap timeout
    has passed. Return None if this node need not defer.
    """
    words = Counter(report.defers_to for report in reports)
    own = words[situation.peer_id]
    is_over = situation.age_s >= situation.options.bootstrap_timeout_s
    rivals = [
        (-words[report.peer_id], report.peer_id)
        for report in reports
        if report.defers_to is None
        and (
            words[report.peer_id] > own
            or (is_over and words[report.peer_id] == own and report.peer_id < situation.peer_id)
        )
    ]
    return min(rivals)[1] if rivals else None
