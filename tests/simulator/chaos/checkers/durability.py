"""Checks at every step that Raft promises only what the disks would keep in a power cut (SAFETY 12).

- A vote, a request for votes and an acknowledgement are on the sender's disk before they are sent.
- A leader commits only an entry of its own term that a majority of the voters has stored.
- Every write and every restart keeps the term, the vote and the committed entries.

The checker keeps its own record of the completed writes, and compares that with the synced bytes of the simulated disk.
A broken rule therefore shows at once, without the crash that would turn it into harm.

The record is an attribute of the disk. If a test puts back an older copy of a disk, the member must therefore keep what
that copy had. If a test flips a bit in a log, the member may lose its last write, but only if it reports that loss.
"""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

from tauraft.core import Entry, Message, SnapshotMeta
from tauraft.core.messages import AppendReply, HardState, Member, VoteReply, VoteRequest
from tauraft.server.replica import Replica
from tauraft.storage.log_store import LogCorrupt
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog


class NotDurable(AssertionError):
    """A member has relied on something that a power cut could undo."""


@dataclass
class Replication:
    """For each term of one cluster, the highest index that was committed, and that each member has ever stored.

    A leader may count an acknowledgement from a disk that has been lost since, so ``ends`` never shrinks.
    """

    commits: dict[int, int] = field(default_factory=dict)
    ends: defaultdict[Member, dict[int, int]] = field(default_factory=lambda: defaultdict(dict))


@dataclass
class Stored:
    """What the completed writes to one log contain. ``ends`` has the highest index that was stored in each term."""

    member: Member
    directory: str
    term: int = 0
    vote: Member | None = None
    last_index: int = 0
    ends: dict[int, int] = field(default_factory=dict)
    is_damaged: bool = False

    def take(self, state: HardState, occasion: str) -> None:
        if state.term < self.term or (state.term == self.term and self.vote not in (None, state.vote)):
            raise NotDurable(f"a term and its vote must be kept, but {self}, and {state} after {occasion}")
        self.term, self.vote = state.term, state.vote

    def __str__(self) -> str:
        return f"{self.member.peer_id} has stored term {self.term}, the vote {self.vote} and entry {self.last_index}"


def note_damage(files: MemoryFileSystem, path: str) -> None:
    for stored in _records(files).values():
        stored.is_damaged |= posixpath.dirname(path) == stored.directory


def _records(files: MemoryFileSystem) -> dict[tuple[str, bytes, Member], Stored]:
    records: dict[tuple[str, bytes, Member], Stored] = vars(files).setdefault("completed_writes", {})
    return records


class Durability:
    """Checks one replica, from the moment at which it has been opened."""

    def __init__(self, replica: Replica, cluster: Replication) -> None:
        log: Any = replica.log.store
        self._log, self._raft, self._cluster = log, replica.raft, cluster
        records, key = _records(log._files), (replica.roster.namespace, replica.roster.cluster_id, replica.roster.me)
        if key not in records or (records[key].is_damaged and replica.trust.is_tail_suspect):
            records[key] = Stored(replica.roster.me, log._directory)
        self._stored = records[key]
        self._rehearsed: object = None  # the term, the vote and the segment at the last rehearsal
        # A write that the crash interrupted may have survived.
        self._stored.take(HardState(replica.raft.term, replica.raft.vote), "a restart")
        self._check_committed_entries("a restart")
        self._ends_at(log.last_index, log.term(log.last_index))
        self.rehearse_power_cut()

    def appended(self, entries: Sequence[Entry], hard_state: HardState | None = None) -> None:
        if entries and entries[0].index <= self._stored.last_index:
            self._check_committed_entries("a write")
        for entry in entries:
            self._ends_at(entry.index, entry.term)
        self._wrote(hard_state)

    def reset(self, snapshot: SnapshotMeta, hard_state: HardState | None = None) -> None:
        self._check_committed_entries("a snapshot")
        self._ends_at(snapshot.index, snapshot.term)
        self._rehearsed = None
        self._wrote(hard_state)

    def sent(self, messages: Sequence[Message]) -> None:
        stored = self._stored
        for message in messages:
            if isinstance(message, AppendReply) and message.ok:
                is_stored = self._has_stored(message.match)
            elif isinstance(message, VoteReply) and message.granted and not message.is_pre_vote:
                is_stored = stored.vote == message.to
            elif isinstance(message, VoteRequest) and not message.is_pre_vote:
                is_stored = stored.vote == message.sender
            else:
                continue
            # A stored later term also binds the member, because it can never return to the message's term.
            if stored.term < message.term or (stored.term == message.term and not is_stored):
                raise NotDurable(f"a promise must be on disk before it is sent, but {stored}, and sends {message}")

    def committed(self) -> None:
        raft = self._raft
        term, index = raft.term, raft.commit
        holders = {member for member, ends in self._cluster.ends.items() if ends.get(term, 0) >= index}
        if raft.log.term(index) != term:
            raise NotDurable(f"the leader of term {term} has committed entry {index} of an earlier term")
        for voters in filter(None, (raft.membership.voters, raft.membership.outgoing)):
            if len(voters & holders) <= len(voters - holders):
                raise NotDurable(
                    f"a committed entry must be on a majority of disks, but only {len(voters & holders)} of "
                    f"{len(voters)} voters have stored entry {index} of term {term}"
                )
        self._cluster.commits[term] = index

    def rehearse_power_cut(self) -> None:
        """Open a copy of the log that has only the synced files and bytes, and compare it with the record."""
        log, stored, copy = self._log, self._stored, MemoryFileSystem()
        self._rehearsed = stored.term, stored.vote, log._current.path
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

    def _ends_at(self, index: int, term: int) -> None:
        self._stored.last_index = index
        for ends in (self._stored.ends, self._cluster.ends[self._stored.member]):
            ends[term] = max(index, ends.get(term, 0))

    def _wrote(self, hard_state: HardState | None) -> None:
        stored, segment = self._stored, self._log._current.path
        if hard_state is not None:
            stored.take(hard_state, "a write")
        # Reading the log back is slow. An ordinary append is complete if it has left no byte unsynced.
        if self._rehearsed != (stored.term, stored.vote, segment) or self._log._files._look_up(segment).dirty:
            self.rehearse_power_cut()

    def _has_stored(self, index: int) -> bool:
        """Return whether the disk has the core's entry at ``index``, and not one that has yet to be overwritten."""
        if index > self._stored.last_index:
            return False
        is_settled = index < self._log.first_index or index <= self._raft.log.applied
        return is_settled or self._raft.log.matches(index, self._log.term(index))

    def _check_committed_entries(self, occasion: str) -> None:
        log = self._log
        for term, end in self._stored.ends.items():
            index = min(end, self._cluster.commits.get(term, 0))
            if index > log.last_index or (index >= log.first_index and log.term(index) != term):
                raise NotDurable(
                    f"a committed entry must stay on disk, but {self._stored.member.peer_id} lacks entry {index} of "
                    f"term {term} after {occasion}"
                )
