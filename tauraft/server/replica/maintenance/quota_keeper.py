"""Adapts the cluster's quota to the members' memory. Evicts history and logs a warning when the state nears the quota.

Every replica reports how much memory it has, and the leader derives the quota from those reports. ``Upkeep`` proposes
the commands that this module returns, and ``server.state_machine.quota`` enforces the quota. See
docs/internals/quota.md.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tauraft.core import Member, Raft
from tauraft.fsm import Message
from tauraft.limits import MIB, QUOTA_URGENT_PERCENT, QUOTA_WARN_PERCENT, SECOND_NS
from tauraft.protocol.system import AdaptQuota, EvictHistory, ReportMemory
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.maintenance import replacement
from tauraft.server.state_machine import Machine, MemoryRow, reserve_bytes
from tauraft.util.logs import get_logger
from tauraft.util.user_input import format_size

# The state may use a quarter of the memory. The rest is for the quota's reserve, and for deleted rows that must stay in
# memory until a snapshot or the history has written them (docs/internals/quota.md).
MEMORY_PER_STATE_BYTE: Final = 4
# On a small node, the fixed cost of the process is significant. The state may use half of the memory that remains after
# this cost.
PROCESS_BYTES: Final = 192 * MIB  # the interpreter, thread stacks, recent changes, and log and network buffers
SPARE_MEMORY_PER_STATE_BYTE: Final = 2
MIN_CAPACITY_BYTES: Final = 8 * MIB
# A larger state is slow to load and to transfer, so only an operator can set a higher quota.
MAX_AUTOMATIC_BYTES: Final = 2048 * MIB
CALM_PERCENT: Final = 70  # the warning is repeated only after the usage has dropped below this percentage
# A node opens and closes its namespaces one after another, so a lower count is reported only after this long.
FEWER_NAMESPACES_NS: Final = 60 * SECOND_NS
# The leader evicts history while the state uses more of the quota than this. The figure is below the first warning, so
# that history alone never causes a warning, and writes rarely have to evict anything themselves.
EVICT_PERCENT: Final = 75
# The leader leaves each plugin this many of its newest records, which a client may be just about to read.
SPARED_RECORDS: Final = 100

_log = get_logger("tauraft.node")


def capacity_bytes(memory: MemoryRow) -> int:
    """Return the size of the largest state that one namespace can safely have on a node with this memory."""
    spare_bytes = memory.limit_bytes - PROCESS_BYTES
    total_bytes = min(memory.limit_bytes // MEMORY_PER_STATE_BYTE, spare_bytes // SPARE_MEMORY_PER_STATE_BYTE)
    return max(total_bytes // memory.namespaces // MIB * MIB, MIN_CAPACITY_BYTES)


class QuotaKeeper:
    """Decides when a replica should report its memory size or adjust the cluster's quota.

    ``own_memory`` returns this node's memory size, or None if it is unknown, as in a simulation.
    """

    def __init__(
        self, namespace: str, raft: Raft, machine: Machine, clock: Clock, own_memory: Callable[[], MemoryRow | None]
    ) -> None:
        self._namespace, self._raft, self._machine, self._clock = namespace, raft, machine, clock
        self.own_memory = own_memory
        self._is_new_cluster = False  # whether this replica has led the cluster before anything was written to it
        self._fewer_since_ns: int | None = None
        self._none_due_at: object = None  # the inputs of the last check that found nothing to propose or log
        self._seen_memory: MemoryRow | None = None
        self._is_pending = False  # a command is not applied yet, or a report is being held back
        self._logged_percent = 0

    def commands(self) -> list[Message[Any]]:
        """Return the quota commands to propose now, and log a warning if the state is close to its size limit."""
        machine, raft, memory = self._machine, self._raft, self.own_memory()
        looked_at = machine.applied_index, raft.is_leader, memory
        if looked_at == self._none_due_at or machine.applied_term != raft.term:
            return []
        self._is_new_cluster |= raft.is_leader and not machine.state.has_data
        self._log_usage()
        due: list[Message[Any]] = [*self._due_report(memory)]
        if raft.is_leader:
            due += [*self._due_adaptation(), *self._due_eviction()]
        self._seen_memory, self._is_pending = memory, bool(due) or self._fewer_since_ns is not None
        self._none_due_at = None if self._is_pending else looked_at
        return due

    @property
    def needs_ticks(self) -> bool:
        """Whether the replica must keep polling this object even while the cluster is idle.

        That is so while a quota update or a memory report is pending, or when this member's memory has changed.
        """
        return self._is_pending or self.own_memory() != self._seen_memory

    @property
    def awaits_first_quota(self) -> bool:
        """Whether this replica leads a new cluster and is about to set the cluster's first quota."""
        return self._is_new_cluster and self._machine.system.quota is None and bool(self.capacities())

    def capacities(self) -> dict[Member, int]:
        """Return the largest safe state size of each member whose memory is known."""
        reported, me = self._machine.system.memory, self._raft.me
        known = {
            member: reported.get(member.peer_id) or (self.own_memory() if member == me else None)
            for member in sorted(self._raft.membership.all_members())
        }
        return {member: capacity_bytes(memory) for member, memory in known.items() if memory is not None}

    def history_budget_bytes(self) -> int | None:
        """Return the memory limit for rows that wait to be written to the history files, or None if it is unknown."""
        memory = self.own_memory()
        return None if memory is None else capacity_bytes(memory) // 2

    def _due_report(self, memory: MemoryRow | None) -> list[ReportMemory]:
        peer_id = self._raft.me.peer_id
        reported = self._machine.system.memory.get(peer_id)
        if memory is not None and reported is not None and memory.namespaces < reported.namespaces:
            now_ns = self._clock.monotonic_ns()
            if self._fewer_since_ns is None:
                self._fewer_since_ns = now_ns
            if now_ns - self._fewer_since_ns < FEWER_NAMESPACES_NS:
                memory = MemoryRow(memory.limit_bytes, reported.namespaces)
        else:
            self._fewer_since_ns = None
        if memory is None or memory == reported:
            return []
        return [ReportMemory(peer_id, memory.limit_bytes, memory.namespaces)]

    def _due_adaptation(self) -> list[AdaptQuota]:
        quota = self._machine.system.quota
        if quota is None:
            first = self.automatic_bytes() if self._is_new_cluster else 0
            return [AdaptQuota(first)] if first else []
        wanted = (self.automatic_bytes() if quota.is_automatic else 0) or quota.size_bytes
        if wanted != quota.size_bytes:
            return [AdaptQuota(wanted)]
        if quota.base_bytes > quota.size_bytes:
            # The quota was set below the size of the state, so the reserve starts at that size instead of at the quota.
            # As the state shrinks, move the start of the reserve down with it.
            used_bytes = self._machine.tables.size_bytes()
            if used_bytes <= max(quota.size_bytes, quota.base_bytes - reserve_bytes(quota)):
                return [AdaptQuota(wanted)]
        return []

    def _due_eviction(self) -> list[EvictHistory]:
        machine, quota = self._machine, self._machine.system.quota
        if quota is None or not quota.size_bytes:
            return []
        allowed_bytes = quota.size_bytes * EVICT_PERCENT // 100
        excess_bytes = machine.tables.size_unless_below(allowed_bytes) - allowed_bytes
        return machine.plan_evictions(excess_bytes, SPARED_RECORDS) if excess_bytes > 0 else []

    def automatic_bytes(self) -> int:
        """Return the quota that fits the member with the least memory, or 0 if no member's memory is known.

        A learner is ignored if it is dead, or if its memory is already too small for the current state. Refusing all
        writes would not help that learner, and the cluster works without it. ``tauraft status`` warns about it.

        Only current members count, so the quota adapts to the new members after ``tauraft restore`` or ``recover``.
        """
        quota, learners = self._machine.system.quota, self._raft.membership.learners
        needed_bytes = 0 if quota is None or not learners else min(quota.size_bytes, self._machine.tables.size_bytes())
        counted = [
            size
            for member, size in self.capacities().items()
            if member not in learners or (size >= needed_bytes and not self._is_dead(member))
        ]
        return min(*counted, MAX_AUTOMATIC_BYTES) if counted else 0

    def _is_dead(self, member: Member) -> bool:
        since_ns = self._machine.system.absent_since_ns(member.peer_id, member.incarnation)
        return since_ns is not None and self._machine.state.now_ns - since_ns >= replacement.DEAD_AFTER_NS

    def is_too_small(self, learner: Member) -> bool:
        """Return whether ``learner`` cannot safely hold the state, and also has less memory than every voter."""
        capacities, voters = self.capacities(), self._raft.membership.voters
        size = capacities.get(learner)
        if size is None or any(size >= other for member, other in capacities.items() if member in voters):
            return False
        return size < self._machine.tables.size_bytes()

    def _log_usage(self) -> None:
        quota, memory = self._machine.system.quota, self.own_memory()
        limits = [(quota.size_bytes, "its quota")] if quota is not None and quota.size_bytes else []
        limits += [] if memory is None else [(capacity_bytes(memory), "what this node's memory can safely hold")]
        if not limits:
            return
        limit_bytes, what = min(limits)
        percent = 100 * self._machine.tables.size_unless_below(limit_bytes * CALM_PERCENT // 100) // limit_bytes
        if any(self._logged_percent < step <= percent for step in (QUOTA_WARN_PERCENT, QUOTA_URGENT_PERCENT)):
            self._logged_percent = percent
            _log.warning(
                "the state of %s uses %d %% of %s (%s); `tauraft quota` shows which tables use the space",
                self._namespace, percent, what, format_size(limit_bytes),
            )  # fmt: skip
        elif percent < CALM_PERCENT:
            self._logged_percent = 0
