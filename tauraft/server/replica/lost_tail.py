"""Keeps a replica from voting while its log may have lost acknowledged entries (SAFETY 23).

The replica votes again once it has caught up with the leader.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft.core import Index, Raft
from tauraft.server.replica.disk_trust import DiskTrust
from tauraft.server.replica.stored_log import StoredLog
from tauraft.storage.log_store import StorageFull


class LostTail:
    def __init__(
        self,
        raft: Raft,
        log: StoredLog,
        trust: DiskTrust,
        read_index: Callable[[Callable[[Index | None], object]], object],
    ) -> None:
        self._raft, self._log, self._trust, self._read_index = raft, log, trust, read_index
        self._is_reading = False
        raft.may_vote = not trust.is_tail_suspect
        raft.may_have_lost_term = trust.is_tail_suspect

    def tick(self) -> None:
        if self._trust.is_tail_suspect and not self._is_reading and self._raft.leader is not None:
            self._is_reading = True
            self._read_index(self._is_read)

    def _is_read(self, index: Index | None) -> None:
        """Allow voting again if the replica has caught up with the leader. Called when a linearizable read completes.

        The replica stopped voting because its disk may have lost entries that it had acknowledged. The read proves only
        that the committed entries are back, and the lost entries may include uncommitted ones. So the replica also
        waits until its commit index has reached the end of the leader's log.
        """
        self._is_reading = False
        if index is None or not self._trust.is_tail_back(self._raft.term, self._raft.commit):
            return
        try:
            self._log.store.confirm_tail()
        except StorageFull:
            return
        self._trust.is_tail_suspect = False
        self._raft.may_vote = True
