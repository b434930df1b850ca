"""Defines the messages that nodes exchange while forming a cluster.

Each message is one msgpack frame ``[format, tag, fields]`` and is decoded strictly. A frame does not identify its
sender, because the transport has authenticated the stream's peer id. The receiver rejects a message that claims a
different ``peer_id``. Ages are seconds since the sender's process started, measured by its monotonic clock, so the
clocks of different hosts are never compared (SAFETY 11).
"""

from __future__ import annotations

from enum import Enum
from typing import Any, Final, TypeAlias

import msgpack

from tauraft.formation.genesis import AcceptedGenesis, Ballot, Dissolved, Genesis
from tauraft.fsm.codecs.codec import CodecError, ValueCodec, compile_codec, unpack_bytes
from tauraft.limits import MAX_FORMATION_BYTES
from tauraft.records import dataclass

FORMAT: Final = 1


class State(Enum):
    UNDECIDED = "undecided"
    DECIDING = "deciding"  # the node is writing a genesis, so others should wait for it
    MEMBER = "member"
    ARCHIVED = "archived"  # its cluster was dissolved into the cluster ``cluster_id``, which it is about to join


@dataclass(frozen=True, slots=True)
class KnownPeer:
    peer_id: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PeerReport:
    """A node's description of itself, sent in a ``Hello`` and in the answer to one.

    ``is_pristine`` says whether the node's cluster has never been written to. The field is set only in answers to
    members of other clusters. A majority of the node's own cluster must have just confirmed the value. A node without
    a cluster sets the field to False if it has a ``backup_url``, because a cluster that it founds may begin with data. In
    all other cases, the field is None.

    ``dissolved`` lists the clusters that the node was in before, most recent last.
    """

    peer_id: str
    incarnation: int
    addresses: tuple[str, ...]
    age_s: float
    state: State
    cluster_id: bytes | None = None
    leader: KnownPeer | None = None
    defers_to: str | None = None
    expect: int | None = None
    known: tuple[KnownPeer, ...] = ()
    is_pristine: bool | None = None
    dissolved: tuple[Dissolved, ...] = ()


@dataclass(frozen=True, slots=True)
class Hello:
    report: PeerReport


@dataclass(frozen=True, slots=True)
class HelloAnswer:
    report: PeerReport


@dataclass(frozen=True, slots=True)
class JoinRequest:
    peer_id: str
    incarnation: int
    addresses: tuple[str, ...]
    machine_id: str
    disk_device: int
    # The join token's invitation, and the proof that this node has the token. Both are empty without a token.
    token: bytes = b""
    proof: bytes = b""

    def __post_init__(self) -> None:
        if self.incarnation < 0:
            raise ValueError(f"a node's incarnation number must not be negative, got {self.incarnation}")


@dataclass(frozen=True, slots=True)
class MemberAddresses:
    peer_id: str
    incarnation: int
    addresses: tuple[str, ...]
    is_voter: bool


@dataclass(frozen=True, slots=True)
class JoinAccepted:
    genesis: Genesis
    members: tuple[MemberAddresses, ...]
    keys: tuple[bytes, ...] = ()  # the member keys, sent only to a node that joined with a join token
    predecessors: tuple[str, ...] = ()  # of a recovered cluster that has not claimed its backup folder; from level 6


@dataclass(frozen=True, slots=True)
class JoinRefused:
    code: str
    message: str


@dataclass(frozen=True, slots=True)
class NotLeader:
    leader: KnownPeer | None


@dataclass(frozen=True, slots=True)
class Prepare:
    """The first phase of a Paxos ballot.

    ``known`` lists the nodes that the proposer knows, including itself, if they are more than ``expect``. Otherwise it
    is empty.
    """

    ballot: Ballot
    expect: int
    known: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Promise:
    ballot: Ballot
    accepted: AcceptedGenesis | None


@dataclass(frozen=True, slots=True)
class Accept:
    ballot: Ballot
    genesis: Genesis
    expect: int
    known: tuple[str, ...] = ()  # as in ``Prepare``


@dataclass(frozen=True, slots=True)
class Accepted:
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class BallotRefused:
    """The rejection of a Paxos ``Prepare`` or ``Accept``.

    ``promised`` is the higher ballot that the acceptor has promised. It is None if the request was rejected for another
    reason, such as a node that the proposer does not know.
    """

    ballot: Ballot
    promised: Ballot | None


@dataclass(frozen=True, slots=True)
class Chosen:
    """Notifies a voter that Paxos has chosen ``genesis``, so that it starts its replica.

    The proposer sends it even if it is not one of the voters itself. The reply is a ``HelloAnswer``.
    """

    genesis: Genesis


Message: TypeAlias = (
    Hello | HelloAnswer | JoinRequest | JoinAccepted | JoinRefused | NotLeader
    | Prepare | Promise | Accept | Accepted | BallotRefused | Chosen
)  # fmt: skip

# Never reuse a tag for a different message.
_TAGS: Final[dict[int, type[Any]]] = {
    1: Hello, 2: HelloAnswer, 3: JoinRequest, 4: JoinAccepted, 5: JoinRefused, 6: NotLeader,
    7: Prepare, 8: Promise, 9: Accept, 10: Accepted, 11: BallotRefused, 12: Chosen,
}  # fmt: skip
_TAG_OF: Final = {kind: tag for tag, kind in _TAGS.items()}
_CODECS: Final[dict[int, ValueCodec]] = {tag: compile_codec(kind) for tag, kind in _TAGS.items()}


def encode(message: Message) -> bytes:
    tag = _TAG_OF[type(message)]
    frame: bytes = msgpack.packb([FORMAT, tag, _CODECS[tag].pack(message)])
    return frame


def decode(frame: bytes) -> Message:
    """Decode a formation message. Raises ``CodecError`` if it is too large, malformed or of an unknown type."""
    if len(frame) > MAX_FORMATION_BYTES:
        raise CodecError(f"a cluster formation message has {len(frame)} bytes, but the limit is {MAX_FORMATION_BYTES}")
    parts = unpack_bytes(frame)
    if not isinstance(parts, (list, tuple)) or len(parts) != 3 or parts[0] != FORMAT:
        raise CodecError(f"the frame is not a formation message: expected [format, tag, fields] with format {FORMAT}")
    codec = _CODECS.get(parts[1]) if type(parts[1]) is int else None
    if codec is None:
        raise CodecError(f"unknown formation message type {parts[1]!r}")
    try:
        message: Message = codec.unpack(parts[2])
    except CodecError:
        raise
    except ValueError as error:
        raise CodecError(str(error)) from error
    return message
