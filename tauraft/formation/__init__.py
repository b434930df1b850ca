"""Cluster formation: decides which of the discovered nodes founds the cluster, and lets the others join it."""

from tauraft.formation.decide import BackupVerdict, Options
from tauraft.formation.driver import Formation, Formed, formation_namespace, formation_protocol
from tauraft.formation.genesis import (
    CLUSTER_ID_BYTES,
    AcceptorRecord,
    Dissolved,
    Genesis,
    Voter,
    decode_acceptor,
    decode_dissolved,
    decode_genesis,
    encode_acceptor,
    encode_dissolved,
    encode_genesis,
)
from tauraft.formation.lineage import began_ns, derived_id, is_derived, is_older_relative
from tauraft.formation.messages import (
    JoinAccepted,
    JoinRefused,
    JoinRequest,
    KnownPeer,
    MemberAddresses,
    NotLeader,
    PeerReport,
    State,
)
from tauraft.formation.rivals import Outcome, Side, meet

__all__ = [
    "AcceptorRecord", "BackupVerdict", "CLUSTER_ID_BYTES", "Dissolved", "Formation", "Formed", "Genesis", "JoinAccepted", "JoinRefused", "JoinRequest",
    "KnownPeer", "MemberAddresses", "NotLeader", "Options", "Outcome", "PeerReport", "Side", "State", "Voter", "decode_acceptor",
    "decode_dissolved", "decode_genesis", "encode_acceptor", "encode_dissolved", "encode_genesis", "formation_namespace",
    "formation_protocol", "meet", "began_ns", "derived_id", "is_derived", "is_older_relative",
]  # fmt: skip
