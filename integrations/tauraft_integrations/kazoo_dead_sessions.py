"""Ends the ZooKeeper sessions of dead processes on the host of a cluster's only voter (SAFETY 96).

There, each start of a program can be an election, which restarts the timeout of every session. A program that exits
because its old ephemeral znode exists would keep that znode alive for ever. The clients therefore stamp their renewals
with the host's clock, which keeps running between the programs. This module proves the death, and ``znodes`` checks the
time. After a reboot, the first client restarts the timeout on the new clock.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import tauraft
from tauraft_integrations.clusters import AnyCluster
from tauraft_integrations.znodes import EndDeadSession, ListDeadlines, MoveDeadline, Stamp


class DeadSessions:
    """Serves one connection. ``clock`` is ``time.monotonic``, and each ``timeout_s`` returns the timeout for a call."""

    def __init__(self, cluster: tauraft.Cluster, clock_name: str, clock: Callable[[], float]) -> None:
        self._cluster, self._clock_name, self._clock = cluster, clock_name, clock
        self._host = cluster.peer_id
        self._dead: list[tuple[int, Stamp]] = []  # sessions and their deadlines, with the earliest at the end

    @classmethod
    def of(cls, cluster: AnyCluster, clock: Callable[[], float], timeout_s: float) -> DeadSessions | None:
        """Return None unless this process uses the data directory of the only voter, and can prove deaths there."""
        if isinstance(cluster, tauraft.Cluster) and cluster._presence:
            with suppress(tauraft.Refused):
                if (clock_name := _name_monotonic_clock()) and cluster._is_only_voter(timeout_s):
                    return cls(cluster, clock_name, clock)
        return None

    def stamp(self) -> Stamp:
        return Stamp(self._host, self._cluster._presence, int(self._clock() * 1e9), self._clock_name)

    def find(self, timeout_s: Callable[[], float]) -> None:
        """Look up the sessions of the processes that have died so far. The next client to connect finds later ones."""
        with suppress(tauraft.Refused):
            for session, due in self._list_dead(timeout_s()):
                if due.clock != self._clock_name:
                    self._cluster.submit(MoveDeadline(session, due, self.stamp()), timeout=timeout_s())
            dead = [(session, due) for session, due in self._list_dead(timeout_s()) if due.clock == self._clock_name]
            self._dead = sorted(dead, key=lambda pair: -pair[1].at_ns)

    def end_due(self, timeout_s: Callable[[], float]) -> None:
        """End each session that ``find`` has found, and whose timeout has passed."""
        while self._dead and (now_ns := int(self._clock() * 1e9)) >= self._dead[-1][1].at_ns:
            session, due = self._dead.pop()
            with suppress(tauraft.Refused):  # the session's timer remains
                if self._cluster._is_only_voter(timeout_s()):
                    self._cluster.submit(EndDeadSession(session, replace(due, at_ns=now_ns)), timeout=timeout_s())

    def _list_dead(self, timeout_s: float) -> list[tuple[int, Stamp]]:
        deadlines = self._cluster.query(ListDeadlines(self._host), timeout=timeout_s)
        return [(session, due) for session, due in deadlines if self._cluster._has_exited(due.process)]


def _name_monotonic_clock() -> str:
    """Return a name that only processes with the same ``time.monotonic`` share, or "" if the system has none."""
    try:
        name = Path("/proc/sys/kernel/random/boot_id").read_text()
        with suppress(FileNotFoundError):  # the kernel has no time namespaces
            name += Path("/proc/self/timens_offsets").read_text()
    except OSError:
        return ""
    return " ".join(name.split())
