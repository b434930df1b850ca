from __future__ import annotations

import msgpack
import pytest

from tauraft.formation import messages
from tauraft.formation.genesis import AcceptedGenesis, Ballot, Genesis, Voter
from tauraft.fsm.codecs.codec import CodecError

GENESIS = Genesis(b"0" * 16, "/raft/a", (Voter("a", 1),), "a")
REPORT = messages.PeerReport("a", 7, ("/ip4/127.0.0.1/tcp/1",), 1.5, messages.State.MEMBER, b"c" * 16)
BALLOT = Ballot(3, "a")


@pytest.mark.parametrize(
    "message",
    [
        messages.Hello(REPORT),
        messages.HelloAnswer(REPORT),
        messages.JoinRequest("a", 7, (), "machine", 12),
        messages.JoinAccepted(GENESIS, (messages.MemberAddresses("a", 1, (), True),)),
        messages.JoinRefused("incompatible", "no"),
        messages.NotLeader(messages.KnownPeer("b", ())),
        messages.Prepare(BALLOT, 3),
        messages.Prepare(BALLOT, 1, ("a", "b")),
        messages.Promise(BALLOT, AcceptedGenesis(BALLOT, GENESIS)),
        messages.Accept(BALLOT, GENESIS, 3),
        messages.Accepted(BALLOT),
        messages.BallotRefused(BALLOT, None),
    ],
)
def test_every_message_round_trips(message: messages.Message) -> None:
    assert messages.decode(messages.encode(message)) == message


def test_a_ballot_among_the_expected_nodes_has_the_bytes_of_release_0_4_0() -> None:
    assert messages.encode(messages.Prepare(BALLOT, 3)).hex() == "930107929203a16103"


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\x01",
        msgpack.packb([2, 1, []]),
        msgpack.packb([1, 99, []]),
        msgpack.packb([1, 10, [[1]]]),
        msgpack.packb([1, 3, ["a", -7, [], "machine", 12]]),  # an incarnation that no membership could hold
    ],
)
def test_a_malformed_frame_raises_codec_error(frame: bytes) -> None:
    with pytest.raises(CodecError):
        messages.decode(frame)
