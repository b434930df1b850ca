"""Defines the genesis of a cluster, and the single-decree Paxos with which nodes that have ``expect`` choose one.

A ``Genesis`` holds the cluster's id and its first voters. It is written once and never changes. Its encoding has a
format number, and unknown formats are rejected, because a node must never misread which cluster it belongs to.

Each node is an ``Acceptor``, and may also be a ``Proposer``. Neither class does I/O. An acceptor updates its
``AcceptorRecord`` as it answers, and **the record must be on disk before the answer is sent**.

These rules ensure that only one genesis is ever chosen:

- A ballot is a pair (round, peer id), so two proposers never use the same ballot.
- After a restart, a node proposes in a higher round than any that it has promised as an acceptor.
- If acceptors have already accepted a genesis, the proposer drops its own and proposes the accepted genesis with the
  highest ballot.
- A choice needs promises and acceptances from a quorum, and any two quorums share an acceptor.

``decide.py`` determines the quorum, and which node proposes when. ``driver.py`` handles the files and messages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from tauraft.core import Member
from tauraft.fsm.codecs.codec import CodecError, compile_codec
from tauraft.records import dataclass
from tauraft.util.addresses import Contacts

FORMAT = 1
CLUSTER_ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class Voter:
    peer_id: str
    incarnation: int

    @property
    def member(self) -> Member:
        return Member(self.peer_id, self.incarnation)


@dataclass(frozen=True, slots=True)
class Genesis:
    cluster_id: bytes
    namespace: str
    voters: tuple[Voter, ...]
    created_by: str

    def __post_init__(self) -> None:
        if len(self.cluster_id) != CLUSTER_ID_BYTES:
            raise ValueError(f"a cluster id must have {CLUSTER_ID_BYTES} bytes, got {len(self.cluster_id)}")
        if not self.voters or len({voter.peer_id for voter in self.voters}) != len(self.voters):
            raise ValueError("a cluster's genesis record must list at least one voter, and must not list a peer twice")

    @property
    def members(self) -> tuple[Member, ...]:
        return tuple(voter.member for voter in self.voters)


@dataclass(frozen=True, slots=True)
class Dissolved:
    """A former cluster of this node. That cluster was dissolved, and its nodes were sent to the cluster ``into``.

    ``had_data`` is True if the dissolved cluster had been written to. ``contacts`` lists the members of ``into`` with
    their addresses at that time. See docs/internals/forming.md.
    """

    cluster_id: bytes
    into: bytes
    had_data: bool
    contacts: Contacts = ()


@dataclass(frozen=True, slots=True, order=True)
class Ballot:
    round: int
    peer_id: str


@dataclass(frozen=True, slots=True)
class AcceptedGenesis:
    ballot: Ballot
    genesis: Genesis


@dataclass(frozen=True, slots=True)
class AcceptorRecord:
    """The state that a Paxos acceptor must remember across a crash."""

    promised: Ballot | None = None
    accepted: AcceptedGenesis | None = None


@dataclass(frozen=True, slots=True)
class _GenesisFile:
    format: int
    genesis: Genesis


@dataclass(frozen=True, slots=True)
class _AcceptorFile:
    format: int
    record: AcceptorRecord


@dataclass(frozen=True, slots=True)
class _DissolvedFile:
    format: int
    clusters: tuple[Dissolved, ...]


_GENESIS = compile_codec(_GenesisFile)
_ACCEPTOR = compile_codec(_AcceptorFile)
_DISSOLVED = compile_codec(_DissolvedFile)


def encode_genesis(genesis: Genesis) -> bytes:
    return _GENESIS.encode(_GenesisFile(FORMAT, genesis))


def decode_genesis(data: bytes) -> Genesis:
    """Decode a stored genesis record. Raises ``CodecError`` if it is damaged or has an unknown format."""
    file: _GenesisFile = _decode(_GENESIS.decode, data)
    _check_format(file.format)
    return file.genesis


def encode_acceptor(record: AcceptorRecord) -> bytes:
    return _ACCEPTOR.encode(_AcceptorFile(FORMAT, record))


def decode_acceptor(data: bytes) -> AcceptorRecord:
    """Decode a stored Paxos acceptor record. Raises ``CodecError`` if it is damaged or has an unknown format."""
    file: _AcceptorFile = _decode(_ACCEPTOR.decode, data)
    _check_format(file.format)
    return file.record


def encode_dissolved(clusters: Sequence[Dissolved]) -> bytes:
    return _DISSOLVED.encode(_DissolvedFile(FORMAT, tuple(clusters)))


def decode_dissolved(data: bytes) -> tuple[Dissolved, ...]:
    """Decode the stored list of dissolved clusters. Raises ``CodecError`` if it is damaged or has an unknown format."""
    file: _DissolvedFile = _decode(_DISSOLVED.decode, data)
    _check_format(file.format)
    return file.clusters


def _decode(decode: Callable[[bytes], Any], data: bytes) -> Any:
    try:
        return decode(data)
    except CodecError:
        raise
    except ValueError as error:
        raise CodecError(str(error)) from error


def _check_format(found: int) -> None:
    if found != FORMAT:
        raise CodecError(
            f"a cluster formation record has format {found}, but this version of tauraft reads only format {FORMAT}; "
            "run the version that wrote it"
        )


def choose_voters(candidates: Sequence[Voter], max_voters: int) -> tuple[Voter, ...]:
    """Choose the first voters: an odd number of candidates, at most ``max_voters``, with the lowest peer ids."""
    count = min(len(candidates), max_voters)
    if count % 2 == 0:
        count -= 1
    return tuple(sorted(candidates, key=lambda voter: voter.peer_id)[: max(count, 1)])


NEVER_ASKED = AcceptorRecord()


class Acceptor:
    """The Paxos acceptor of one node. After each call, write ``record`` to disk before sending the answer."""

    def __init__(self, record: AcceptorRecord = NEVER_ASKED) -> None:
        self.record = record

    def prepare(self, ballot: Ballot) -> AcceptedGenesis | Ballot | None:
        """Handle a Paxos prepare request.

        If a higher ballot was already promised, refuse by returning that ``Ballot``. Otherwise promise ``ballot``, and
        return the previously accepted genesis or None.
        """
        if self.record.promised is not None and ballot < self.record.promised:
            return self.record.promised
        self.record = replace(self.record, promised=ballot)
        return self.record.accepted

    def accept(self, ballot: Ballot, genesis: Genesis) -> Ballot | None:
        """Handle a Paxos accept request.

        Return None if it is accepted, or else the higher ``Ballot`` already promised.
        """
        if self.record.promised is not None and ballot < self.record.promised:
            return self.record.promised
        self.record = AcceptorRecord(ballot, AcceptedGenesis(ballot, genesis))
        return None


class Proposer:
    """The Paxos proposer for one ballot. It collects promises, then acceptances, and then sets ``chosen``."""

    def __init__(self, ballot: Ballot, own: Genesis, quorum: int) -> None:
        self.ballot = ballot
        self.proposal: Genesis | None = None
        self.chosen: Genesis | None = None
        self._own = own
        self._quorum = quorum
        self._promises: dict[str, AcceptedGenesis | None] = {}
        self._acceptances: set[str] = set()

    def promised(self, sender: str, ballot: Ballot, accepted: AcceptedGenesis | None) -> bool:
        """Record a promise from an acceptor.

        Return True exactly once, when a quorum has promised. The caller must then send ``proposal`` to all acceptors.
        """
        if ballot != self.ballot or self.proposal is not None:
            return False
        self._promises[sender] = accepted
        if len(self._promises) < self._quorum:
            return False
        before = [promise for promise in self._promises.values() if promise is not None]
        # An accepted genesis may already have been chosen without this node's knowledge. If so, it is the one with the
        # highest ballot.
        self.proposal = max(before, key=lambda one: one.ballot).genesis if before else self._own
        return True

    def accepted(self, sender: str, ballot: Ballot) -> bool:
        """Record that ``sender`` has accepted the proposal. Once a quorum has, set ``chosen`` and return True."""
        if ballot != self.ballot or self.proposal is None:
            return False
        self._acceptances.add(sender)
        if len(self._acceptances) >= self._quorum:
            self.chosen = self.proposal
        return self.chosen is not None
