"""The Raft algorithm without I/O: this package has no clocks, no logging and no async code.

The *driver* (``server.replica``) reports events to a ``Raft`` object by calling ``tick``, ``step`` and ``propose``. It
then performs the work that the object returns::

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

``messages.py`` defines the inputs and outputs, ``raft.py`` holds the logic that all roles share, and ``roles/`` holds
the follower, candidate and leader. The files in tests/scenarios trace a cluster message by message. "Thesis" in this
package means Diego Ongaro's Raft dissertation (2014).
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
