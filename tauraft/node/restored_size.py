"""Decides whether a restored or recovered state is too large for its quota, or for the memory of its new host."""

from __future__ import annotations

from tauraft.server.replica import MAX_AUTOMATIC_BYTES, capacity_bytes
from tauraft.server.state_machine import Machine, MemoryRow
from tauraft.util.user_input import format_size


def size_warnings(machine: Machine, memory_limit_bytes: int | None) -> list[str]:
    """Return the warnings for an operator who begins a new cluster from ``machine``, on a node with this much memory."""
    used_bytes, quota = machine.tables.size_bytes(), machine.system.quota
    safe_bytes = None if memory_limit_bytes is None else capacity_bytes(MemoryRow(memory_limit_bytes, 1))
    quota_bytes = 0 if quota is None else quota.size_bytes
    if quota is not None and quota.is_automatic and safe_bytes is not None:
        quota_bytes = min(safe_bytes, MAX_AUTOMATIC_BYTES)  # the new leader adapts the quota to its own memory
    size, warnings = format_size(used_bytes), []
    if 0 < quota_bytes < used_bytes:
        warnings.append(
            f"the state has {size}, which is more than its quota of {format_size(quota_bytes)} on this host. All "
            "data is kept, but writes that add data may be refused until you delete some, or raise the quota with "
            "`tauraft set-quota`."
        )
    if safe_bytes is not None and safe_bytes < used_bytes:
        warnings.append(
            f"the state has {size}, but the memory of this host or container can safely hold only "
            f"{format_size(safe_bytes)}. Give the node more memory."
        )
    return warnings
