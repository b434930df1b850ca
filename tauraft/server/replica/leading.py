"""Tracks whether a replica leads, and derives the time of reads, which depends on that."""

from __future__ import annotations

from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import ClusterClock
from tauraft.server.replica.leadership import Leadership
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.server.replica.roster import Roster
from tauraft.server.replica.snapshots.mover import SnapshotMover


class Leading:
    """Creates a ``Leadership`` for each term in which this replica leads."""

    def __init__(
        self, roster: Roster, proposer: Proposer, cluster_clock: ClusterClock, snapshots: SnapshotMover
    ) -> None:
        self.last: Leadership | None = None  # for the last term in which this replica led
        self.read_lag_ns = int(roster.timing.read_lag_s * SECOND_NS)
        self._raft, self._machine, self._clock = roster.raft, roster.machine, roster.clock
        self._proposer, self._cluster_clock, self._snapshots = proposer, cluster_clock, snapshots

    def current(self) -> Leadership | None:
        """Return the ``Leadership`` state of the current term, or None if this replica is not the leader.

        The state is created on first use, not when the ``RoleChange`` arrives. The Raft core becomes leader as soon as
        it gets the deciding vote, so a tick or a proposal may need the state before that notification.
        """
        if not self._raft.is_leader:
            return None
        if self.last is None or self.last.term != self._raft.term:
            self.last = Leadership(self._raft, self._machine, self._proposer, self._clock, self._cluster_clock)
            self.last.begin()
            self._snapshots.offers.clear()
        return self.last

    def now_of_reads_ns(self, seen_now_ns: int) -> int:
        """Return an estimate of the current cluster time, at which stale queries run. A later leader may be behind it.

        ``seen_now_ns`` is the latest time that the reading client has seen.
        """
        now_ns = self._cluster_clock.time_of_read_ns(seen_now_ns, is_leading=self.current() is not None)
        return self._machine.runner.now_of_reads_ns(now_ns)

    def required_now_ns(self) -> int:
        """Return the cluster time up to which a linearizable query must show no data (SAFETY 123)."""
        return self.estimated_now_ns() - self.read_lag_ns

    def estimated_now_ns(self) -> int:
        """Return the leader's cluster time, as this replica last learned it. It may be past an unfired timer."""
        return self._cluster_clock.time_of_read_ns(0, is_leading=self.current() is not None)
