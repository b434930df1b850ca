"""Checks at every step that Raft promises only what the disks would keep in a power cut (SAFETY 12).

- A vote, a request for votes and an acknowledgement are on the sender's disk before they are sent.
- A leader commits only an entry of its own term that a majority of the voters has stored.
- A restart keeps the term and the vote.

The checker asks neither the Raft core nor the log what is stored. It keeps its own record of the completed writes, and
compares that with the synced bytes of the simulated disk. A broken rule therefore shows at once, without the crash
that would turn it into harm.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, field
from typing import Any

from tauraft.core.messages import AppendReply, HardState, Member, VoteReply, VoteRequest
from tauraft.core.roles.leader import Leader
from tauraft.replica import Replica
from tauraft.storage.log_store import LogCorrupt
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog
from tests.simulator.chaos.reach import Call, Mechanism, counting


class NotDurable(AssertionError):
    """A member has relied on something that a power cut could undo."""


@dataclass
class Stored:
    """What one member's completed writes contain. ``ends`` has the highest index that it has stored in each term."""

    member: Member
    cluster: dict[Member, Stored]
    term: int = 0
    vote: Member | None = None
    last_index: int = 0
    ends: dict[int, int] = field(default_factory=dict)
    segment: str = ""

    def take(self, state: HardState, occasion: str) -> None:
        if state.term < self.term or (state.term == self.term and self.vote not in (None, state.vote)):
            raise NotDurable(f"a term and its vote must be kept, but {self}, and {state} after {occasion}")
        self.term, self.vote = state.term, state.vote

    def __str__(self) -> str:
        return f"{self.member.peer_id} has stored term {self.term}, the vote {self.vote} and entry {self.last_index}"


def checking_durability() -> AbstractContextManager[object]:
    """Check every replica that this process opens during the block."""
    disks = _Disks()
    return counting(
        [
            Mechanism("opened", Replica, "__init__", disks.opened),
            Mechanism("appended", SegmentLog, "append", disks.appended),
            Mechanism("reset", SegmentLog, "reset_at", disks.reset),
            Mechanism("sent", Replica, "_send", disks.sent),
            Mechanism("committed", Leader, "_advance_commit", disks.committed),
        ]
    )


class _Disks:
    def __init__(self) -> None:
        self._clusters: defaultdict[tuple[str, bytes], dict[Member, Stored]] = defaultdict(dict)
        self._of: dict[object, Stored] = {}  # by each log and each Raft core that the member has had

    def opened(self, call: Call) -> None:
        replica = call.arguments[0]
        cluster = self._clusters[replica.namespace, replica.cluster_id]
        stored = cluster.setdefault(replica.me, Stored(replica.me, cluster))
        self._of[replica.log_store] = self._of[replica.raft] = stored
        # A write that the crash interrupted may have survived.
        stored.take(HardState(replica.raft.term, replica.raft.vote), "a restart")
        last_index = replica.log_store.last_index
        self._wrote(replica.log_store, (last_index, replica.log_store.term(last_index)))

    def appended(self, call: Call) -> None:
        log, entries, *hard_state = call.arguments
        self._wrote(log, (entries[-1].index, entries[-1].term) if entries else None, *hard_state)

    def reset(self, call: Call) -> None:
        log, snapshot, *hard_state = call.arguments
        self._wrote(log, (snapshot.index, snapshot.term), *hard_state)

    def _wrote(self, log: Any, last: tuple[int, int] | None, hard_state: HardState | None = None) -> None:
        if (stored := self._of.get(log)) is None:
            return
        before = stored.term, stored.vote, stored.segment
        stored.segment = log._current.path
        if hard_state is not None:
            stored.take(hard_state, "a write")
        if last is not None:
            stored.last_index, term = last
            stored.ends[term] = max(stored.last_index, stored.ends.get(term, 0))
        # Reading the log back is slow. An ordinary append is complete if it has left no byte unsynced.
        if before != (stored.term, stored.vote, stored.segment) or log._files._look_up(stored.segment).dirty:
            _rehearse_power_cut(log, stored)

    def sent(self, call: Call) -> None:
        replica, messages = call.arguments
        stored = self._of[replica.raft]
        for message in messages:
            if isinstance(message, AppendReply) and message.ok:
                is_stored = message.match <= stored.last_index
            elif isinstance(message, VoteReply) and message.granted and not message.is_pre_vote:
                is_stored = stored.vote == message.to
            elif isinstance(message, VoteRequest) and not message.is_pre_vote:
                is_stored = stored.vote == message.sender
            else:
                continue
            # A stored later term also binds the member, because it can never return to the message's term.
            if stored.term < message.term or (stored.term == message.term and not is_stored):
                raise NotDurable(f"a promise must be on disk before it is sent, but {stored}, and sends {message}")

    def committed(self, call: Call) -> None:
        if not call.result:
            return
        raft = call.arguments[0]._raft
        cluster = self._of[raft].cluster
        holders = {member for member, stored in cluster.items() if stored.ends.get(raft.term, 0) >= raft.commit}
        if raft.log.term(raft.commit) != raft.term:
            raise NotDurable(f"the leader of term {raft.term} has committed entry {raft.commit} of an earlier term")
        for voters in filter(None, (raft.membership.voters, raft.membership.outgoing)):
            if len(voters & holders) <= len(voters - holders):
                raise NotDurable(
                    f"a committed entry must be on a majority of disks, but only {len(voters & holders)} of "
                    f"{len(voters)} voters have stored entry {raft.commit} of term {raft.term}"
                )


def _rehearse_power_cut(log: Any, stored: Stored) -> None:
    """Open a copy of the log that has only the synced files and bytes, and compare it with ``stored``."""
    copy = MemoryFileSystem()
    for name, inode in log._files._look_up(log._directory).durable_children.items():
        copy.open(f"/{name}", create=True).write(0, bytes(inode.durable))
    try:
        with closing(SegmentLog("/", files=copy, must_exist=True)) as survivor:
            found = survivor.open()
    except LogCorrupt as error:
        raise NotDurable(f"a completed write must survive a power cut, but {stored}, and then {error}") from error
    state = found.hard_state
    if (state.term, state.vote, found.last_index) != (stored.term, stored.vote, stored.last_index):
        raise NotDurable(
            f"a completed write must survive a power cut, but {stored}, and its disk would keep {state} and entry "
            f"{found.last_index}"
        )
