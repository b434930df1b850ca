"""Brings a replica up to date with the leader's snapshot, when the log cannot do that.

There are three cases. The replica lacks entries that the leader has discarded. Its state is wrong, so it must be replaced
(``Applying.is_resyncing``). Or it lacks a plugin and applies nothing, so it has no snapshots of its own with which to
compact its log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.core import InstallSnapshot, Member
from tauraft.limits import SECOND_NS
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.inbox import Inbox
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.server.replica.result_check import ResultCheck
from tauraft.server.replica.roster import Roster
from tauraft.server.replica.snapshots.compaction import Compaction
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.server.replica.stored_log import StoredLog

WANT_SNAPSHOT_TICKS: Final = 10  # ticks between requests to the leader for a snapshot
# After this many election timeouts without a leader, a replica stops waiting to replace its diverged rows, because it
# may be the only member that can be elected.
LEADERLESS_ELECTIONS: Final = 5


class Repair:
    """Asks the leader for snapshots, and decides what to do with each one that it offers."""

    def __init__(
        self,
        roster: Roster,
        log: StoredLog,
        snapshots: SnapshotMover,
        compaction: Compaction,
        applying: Applying,
        results: ResultCheck,
        proposer: Proposer,
        inbox: Inbox,
        wake: Callable[[], object],
    ) -> None:
        self._roster, self._raft, self._machine, self._log = roster, roster.raft, roster.machine, log
        self._snapshots, self._compaction, self._applying, self._results = snapshots, compaction, applying, results
        self._proposer, self._inbox, self._wake = proposer, inbox, wake
        self._ticks = 0
        snapshots.on_failed = self._snapshot_failed

    def tick(self, now_ns: int) -> None:
        self._ticks += 1
        asks_for_snapshot = self._ticks % WANT_SNAPSHOT_TICKS == 0
        if self._applying.is_resyncing:
            self._tick_resync(now_ns, asks_for_snapshot)
        elif self._applying.missing_plugin is not None and self._compaction.is_log_long and asks_for_snapshot:
            self._compaction.ask_leader(above=self._log.snapshot.index)

    def _tick_resync(self, now_ns: int, asks_for_snapshot: bool) -> None:
        """Ask the leader for its state, or give up if there has been no leader for too long."""
        roster, machine, results = self._roster, self._machine, self._results
        difference = machine.receipts.difference
        leaderless_ns = 0 if roster.noted_leader is not None else now_ns - roster.leaderless_since_ns
        limit_ns = LEADERLESS_ELECTIONS * roster.timing.election_s * SECOND_NS
        if difference is None:
            if leaderless_ns > limit_ns:
                self._applying.stop_resyncing()
                self._wake()
            elif asks_for_snapshot:
                self._compaction.ask_leader(above=machine.applied_index - 1, is_urgent=True)
        elif self._raft.leader is None:
            if results.awaits_skip(difference) and leaderless_ns > limit_ns:
                results.skip()
            elif results.is_from_replay and results.all_reached_for_ns(roster.is_connected, now_ns) > limit_ns:
                self._applying.refuse(difference)
        elif results.wanted is not None:
            for command in results.take_suspensions():
                self._proposer.propose_first(command)
            self._compaction.ask_leader(above=max(machine.applied_index, results.wanted[1]) - 1, is_urgent=True)

    def fetches(self, offer: InstallSnapshot) -> bool:
        """Fetch the files of an offered snapshot if they are needed. If not, return False, and the core must answer."""
        arrived: Callable[[InstallSnapshot], object]
        if self._applying.is_resyncing:
            arrived = self._take_resync_snapshot
        elif offer.meta.index > self._raft.commit:
            arrived = self._pass_to_core
        elif self._applying.missing_plugin is not None:
            arrived = self._keep_snapshot
        else:
            return False
        self._snapshots.fetch(offer, arrived, self._machine)
        return True

    def _pass_to_core(self, message: InstallSnapshot) -> None:
        self._inbox.held.append(message)
        self._wake()

    def _take_resync_snapshot(self, message: InstallSnapshot) -> None:
        if self._applying.take_resync_snapshot(message.meta):
            self._pass_to_core(message)
        self._wake()

    def _keep_snapshot(self, message: InstallSnapshot) -> None:
        # The Raft core reads each committed entry even if nothing is applied, and would fail on a compacted one.
        if self._log.snapshot.index < message.meta.index <= self._raft.log.handed:
            self._compaction.cut(message.meta, 0)

    def _snapshot_failed(self, member: Member) -> None:
        self._raft.report_snapshot(member, False)
        self._wake()
