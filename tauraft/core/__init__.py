"""Raft without I/O: no clocks, no logging, no async, no imports outside this package.

Its driver (``tauraft.replica``) tells a ``Raft`` what happened, by ``tick``, ``step`` and ``propose``, and then does what that says::

    while raft.has_ready():
        ready = raft.ready()
        send(ready.messages_now)
        if ready.must_sync:
            write(ready.snapshot, ready.entries, ready.hard_state)
            raft.persisted(ready.number)
        send(ready.messages_after_persist)
        for entry in ready.committed:
            apply(entry)
            raft.applied(entry.index)

``messages.py`` has all that goes in and out, ``raft.py`` what the roles share, ``roles/`` what each of them does. tests/scenarios shows a
cluster message by message.
"""

from tauraft.core.log import AcknowledgedEntriesLost, Compacted, HardStateLost
from tauraft.core.membership import InvalidChange, MembershipChange, Step, StepKind, apply_change, decode_change
from tauraft.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Index,
    InstallSnapshot,
    Member,
    Membership,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    Ready,
    Role,
    RoleChange,
    SnapshotMeta,
    Term,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tauraft.core.raft import MembershipChangeRefused, ProposalDropped, Raft, RaftConfig

__all__ = [
    "AcknowledgedEntriesLost", "Append", "AppendReply", "Compacted", "Entry", "EntryKind", "HardState", "HardStateLost", "Heartbeat",
    "HeartbeatReply", "Index", "InstallSnapshot", "InvalidChange", "Member", "Membership", "MembershipChange",
    "MembershipChangeRefused", "Message", "ProposalDropped", "Raft", "RaftConfig", "ReadIndexReply", "ReadIndexRequest", "Ready",
    "Role", "RoleChange", "SnapshotMeta", "Step", "StepKind", "Term", "TimeoutNow", "VoteReply", "VoteRequest", "apply_change",
    "decode_change",
]  # fmt: skip
