"""Lets the cluster's clock count the time for which a sole member was stopped cleanly.

Without this, a script that opens the cluster for a second in each hour would move its TTLs on by only that second. The
stop stores the cluster time with a reading of the boot clock, and the next start adds the time since that reading.
SAFETY 15 gives the reason for each condition. If one fails, or the file is unreadable, the stop is not counted.
"""

from __future__ import annotations

import math
import posixpath
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import msgpack

from tauraft.fsm.declarations.options import FsmOptions
from tauraft.server.replica import Replica
from tauraft.storage.file_system import FileSystem, read_checked, write_checked
from tauraft.util.names import is_bundled

FILE: Final = "stopped-at"
MAX_DUE_TIMERS: Final = 10_000  # no command runs until the timers that became due have fired


class Downtime:
    """The file in the member's folder ``directory``. ``clock_id`` names the boot clock, or is empty if it is unknown."""

    def __init__(self, files: FileSystem, directory: str, replica: Replica, clock_id: str) -> None:
        self._files, self._path = files, posixpath.join(directory, FILE)
        self._replica, self._clock_id = replica, clock_id

    def begin(self) -> None:
        """Record the time of a clean stop, if that stop may be counted. The replica must append no further entry."""
        replica, raft, machine = self._replica, self._replica.raft, self._replica.machine
        has_caught_up = replica.is_leader and machine.applied_term == raft.term
        is_alone = raft.membership.all_members() == {replica.me}
        if self._clock_id and has_caught_up and is_alone and len(machine.sessions) == 0 and self._may_jump():
            now_ns, _ = replica.cluster_clock.stamp()
            stopped_ns = replica.clock.boottime_ns()  # read second, so that a pause in between is not counted twice
            record = [self._clock_id, replica.cluster_id, raft.term, now_ns, stopped_ns, self._limit_ns()]
            with suppress(OSError):
                write_checked(self._files, self._path, msgpack.packb(record))

    def count(self) -> None:
        """Pass the time since ``begin`` to the cluster's clock. Call this before the replica runs."""
        replica, log = self._replica, self._replica.raft.log
        try:
            record = msgpack.unpackb(read_checked(self._files, self._path))
            clock_id, cluster_id, term, now_ns, stopped_ns, limit_ns = record
        except (OSError, ValueError):
            return
        if clock_id == self._clock_id and cluster_id == replica.cluster_id and term == log.term(log.last_index):
            elapsed_ns = replica.clock.boottime_ns() - stopped_ns
            replica.cluster_clock.saw(term, min(now_ns + elapsed_ns, limit_ns))

    def _may_jump(self) -> bool:
        """Return whether no plugin would be harmed if the cluster's clock jumped at the next start."""
        machine = self._replica.machine
        for fsm in machine.active_fsms():
            fears_jump = FsmOptions(type(fsm)).fears_clock_jump
            if fears_jump is not None and fears_jump(fsm, partial(machine.timers.is_set, fsm.fsm_name)):
                return False
        return True

    def _limit_ns(self) -> float:
        """Return the latest cluster time to which the next start may jump."""
        timers = islice(self._replica.machine.system.timers.items(), MAX_DUE_TIMERS)
        for number, ((deadline_ns, _), timer) in enumerate(timers, 1):
            if number == MAX_DUE_TIMERS or not is_bundled(timer.fsm):
                return deadline_ns
        return math.inf
