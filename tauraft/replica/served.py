"""What the services for clients' sessions and watches need of a replica (``ServedReplica``).

All of it is called in the engine's loop and never blocks; what takes time is reported later to a listener.
``replica.Replica`` implements it, and tests have one in memory. An implementation calls its listeners after a whole
entry is applied, so that they only see the state between entries (SAFETY 31).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from tauraft.errors import Suspended
from tauraft.fsm import Message, Query
from tauraft.machine import ChangeLog, Item, Outcome, SessionEvent, StoredState
from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    peer_id: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Suspension:
    """Why a replica accepts no commands at present. It ends by itself."""

    reason: str
    serves_stale: bool

    @classmethod
    def of_full_disk(cls, path: str) -> Suspension:
        return cls(f"the disk of this replica is full; it accepts no new commands until there is space in {path}", True)

    @classmethod
    def of_split_state(cls) -> Suspension:
        return cls(
            "the replicas hold different states, and no majority of them agrees: nothing is served until one does: start "
            "those that are away", False,
        )  # fmt: skip

    def error(self) -> Suspended:
        return Suspended(f"{self.reason}; nothing was taken", retry_after=1.0)


class ReplicaListener(Protocol):
    def applied(self, index: int, outcomes: Sequence[Outcome], events: Sequence[SessionEvent]) -> None: ...

    def leader_changed(self, leader: LeaderInfo | None) -> None: ...


class ServedReplica(Protocol):
    peer_id: str
    namespace: str
    cluster_id: bytes

    @property
    def applied_index(self) -> int: ...

    @property
    def change_log(self) -> ChangeLog:
        """The newest changes, from which watches are served."""

    @property
    def leader(self) -> LeaderInfo | None: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def suspension(self) -> Suspension | None:
        """Not None while nothing may be proposed and nothing read, except stale if ``serves_stale``."""

    @property
    def unavailable_reason(self) -> str:
        """In a clause, why there has been no leader for a while. Empty while there is one, and during an election."""

    def propose(self, items: Sequence[Item]) -> None:
        """Queue the commands for the log, or forward them to the leader. They may be lost without notice if the leader
        changes.

        Raises ``Overloaded`` if the queue is full, ``InvalidCommand`` if a payload cannot be decoded, and ``NoLeader``
        if there is none. Then none of the commands was taken.
        """

    def stored(self, session: int, sequence: int) -> Outcome | StoredState:
        """The stored answer of this command, or its state. Raises ``SessionLost`` if there is no such session."""

    def may_attach(self, session: int, secret: bytes, peer_id: str) -> bool:
        """False: wrong secret, another peer than the one that opened it, or no such session here (yet) (SAFETY 34)."""

    def presences(self) -> Mapping[int, str]:
        """For each session of a process that shares this replica's data directory: that process's presence
        (``storage.presence``).
        """

    def read_index(self, done: Callable[[int | None], object]) -> None:
        """Call ``done(index)`` once a quorum has confirmed the read *and* this replica has applied ``index``; ``done(None)`` if there is no
        leader.
        """

    def when_applied(self, index: int, done: Callable[[], object]) -> None:
        """Call ``done`` once ``applied_index >= index``; at once if it is."""

    def attend(self) -> None:
        """Somebody watches, waits or reads stale here: the leader is not to let this replica lag. It holds until the next heartbeat."""

    def now_of_reads_ns(self, seen_now_ns: int) -> int:
        """The cluster's time for a read at this moment. ``seen_now_ns``: the latest time that the client has seen."""

    def answer(self, query: Query[Any], now_ns: int) -> Any:
        """Run a query's handler on the applied state, at time ``now_ns``. Raises what the handler raises."""

    def decode(self, payload: bytes) -> Message[Any]:
        """The message in ``payload``. Raises ``InvalidCommand``."""

    def add_listener(self, listener: ReplicaListener) -> None: ...

    def remove_listener(self, listener: ReplicaListener) -> None: ...
