"""The settings and dependencies that a node, the simulator or a test passes to a replica when opening it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field
from random import Random
from typing import Protocol

from tauraft.limits import HISTORY_BYTES, SQL_MEMORY_BYTES
from tauraft.records import dataclass
from tauraft.server.replica.authority import Authority
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.idle.coalescer import Coalescer
from tauraft.server.replica.pacer import Timing
from tauraft.server.replica.roster import Whereabouts
from tauraft.server.state_machine import MemoryRow, Registry, RunInWorker


class EngineTurns(Protocol):
    """The engine methods that a replica calls around each unit of work.

    ``tauraft.engine.engine.Engine`` documents them.
    """

    def begin_turn(self) -> None: ...

    def end_turn(self) -> None: ...

    def linger(self) -> None: ...

    def give_way(self) -> None: ...


class NoEngine:
    """A no-op implementation of ``EngineTurns``, for a replica that has no callers on other threads."""

    def begin_turn(self) -> None: ...

    def end_turn(self) -> None: ...

    def linger(self) -> None: ...

    def give_way(self) -> None: ...


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """The settings and dependencies of a replica.

    ``mark_halted`` is called with a reason, and must durably record that the replica may never run again (see
    ``tauraft.storage.member_record.save_halted``).
    """

    namespace: str
    clock: Clock
    random: Random
    registry: Registry
    timing: Timing
    whereabouts: Whereabouts
    mark_halted: Callable[[str], object]
    max_voters: int = 5
    expect: int | None = None  # see ``MembershipUpkeep``
    forget_after_s: float = 0.0  # see ``MembershipUpkeep``
    max_level: int | None = None
    max_versions: tuple[tuple[str, int], ...] = ()
    snapshot_commands: int = 10_000  # see ``Compaction``; applying this many takes 0.2 s
    history_directory: str | None = None  # for SQL history; if None, history is kept in memory from the first query on
    history_bytes: int = HISTORY_BYTES
    sql_memory_bytes: int = SQL_MEMORY_BYTES
    memory: Callable[[], MemoryRow | None] = lambda: None  # the node's memory if it is known; see ``QuotaKeeper``
    authority: Authority | None = None  # asks plugins whether a command is allowed
    engine: EngineTurns = field(default_factory=NoEngine)
    run_trial: RunInWorker | None = None  # runs the trial of a plugin upgrade; if None, the snapshot worker is used
    coalescer: Coalescer | None = None  # shared by the node's replicas; if None, the replica is never quiescent
