"""Reports the size of one replica's state against the quota and the members' memory, and checks a new quota.

The status, the metrics, `tauraft doctor` and `tauraft quota` all take their figures from here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm import Table
from tauraft.limits import MAX_QUOTA_BYTES, QUOTA_WARN_PERCENT
from tauraft.protocol.system import SetQuota
from tauraft.server.replica import QuotaKeeper, Roster
from tauraft.server.state_machine import Machine, reserve_bytes
from tauraft.types import Sample
from tauraft.util.user_input import format_size


def quota_bytes(machine: Machine) -> int | None:
    quota = machine.system.quota
    return None if quota is None else quota.size_bytes or None


def usage(machine: Machine, quota_keeper: QuotaKeeper) -> dict[str, Any]:
    """Return the fields of ``tauraft.types.Quota`` as plain values."""
    machine, quota = machine, machine.system.quota
    used_bytes = machine.tables.size_bytes()
    tables = sorted(filter(len, _tables_and_indexes(machine)), key=lambda one: (-one.size_bytes, one.name))
    return {
        "used_bytes": used_bytes,
        "quota_bytes": quota_bytes(machine),
        "is_automatic": quota is not None and quota.is_automatic,
        "reserve_bytes": reserve_bytes(quota) if quota is not None and quota.size_bytes else 0,
        "capacity_bytes": min(quota_keeper.capacities().values(), default=None),
        "tables": [
            {"fsm": one.owner, "table": one.name.rpartition("/")[2], "rows": len(one), "size_bytes": one.size_bytes}
            for one in tables
        ],
    }


def _tables_and_indexes(machine: Machine) -> list[Table[Any, Any]]:
    tables = machine.tables
    return [*tables, *(index.entries for table in tables for index in table.local_indexes)]


def facts(machine: Machine, quota_keeper: QuotaKeeper) -> dict[str, Any]:
    """Return what `tauraft doctor` needs to know about the quota."""
    return {
        "used_bytes": machine.tables.size_bytes(),
        "quota_bytes": quota_bytes(machine),
        "capacity_bytes": min(quota_keeper.capacities().values(), default=None),
        "was_chosen": machine.system.quota is not None,
    }


def warnings(roster: Roster, quota_keeper: QuotaKeeper) -> dict[str, str]:
    """Return warnings about the size of the state, keyed by topic (see ``report.topics``).

    There is a warning if the state is close to the quota. There is also a warning for each member whose memory the
    state has nearly filled. That warning is omitted if the quota will stop the state from outgrowing the member's
    memory.
    """
    tables, limit_bytes = roster.machine.tables, quota_bytes(roster.machine)
    used_bytes, said = tables.size_bytes(), {}
    if limit_bytes is not None and 100 * used_bytes >= QUOTA_WARN_PERCENT * limit_bytes:
        largest = max(_tables_and_indexes(roster.machine), key=lambda table: table.size_bytes)
        said["quota"] = (
            f"the state uses {100 * used_bytes // limit_bytes} % of its memory quota of {format_size(limit_bytes)}, and "
            f"its largest table is {largest.name}; commands that would exceed the quota are refused: delete data, or "
            "raise the quota with `tauraft set-quota`"
        )
    for member, capacity_bytes in quota_keeper.capacities().items():
        if 100 * used_bytes >= QUOTA_WARN_PERCENT * capacity_bytes and (
            limit_bytes is None or limit_bytes > capacity_bytes
        ):
            said[f"memory {member.peer_id}"] = (
                f"the state uses {100 * used_bytes // capacity_bytes} % of the {format_size(capacity_bytes)} that the "
                f"memory of {roster.name_of(member)} can safely hold, and "
                f"{'there is no quota' if limit_bytes is None else 'the quota allows more'}: give that member more "
                "memory, delete data, or limit the state with `tauraft set-quota`"
            )
    return said


def measurements(roster: Roster, quota_keeper: QuotaKeeper) -> Iterator[Sample]:
    machine, labels = roster.machine, (("namespace", roster.namespace),)
    for name, value in {
        "used": machine.tables.size_bytes(),
        "limit": quota_bytes(roster.machine),
        "capacity": quota_keeper.capacities().get(roster.me),
    }.items():
        if value is not None:
            yield Sample(f"tauraft_quota_{name}_bytes", "gauge", float(value), labels)
    yield Sample("tauraft_quota_refusals_total", "counter", float(machine.counts.quota_refusals), labels)
    by_plugin = Counter[str]()
    for table in _tables_and_indexes(roster.machine):
        by_plugin[table.owner] += table.size_bytes
    for plugin, size_bytes in sorted((+by_plugin).items()):
        yield Sample("tauraft_plugin_used_bytes", "gauge", float(size_bytes), (*labels, ("plugin", plugin)))


def command_for(quota_keeper: QuotaKeeper, size: object) -> SetQuota:
    """Return the command that sets the quota to ``size``: a number of bytes, "auto", or None for no quota."""
    if size is None:
        return SetQuota(0, False)
    if type(size) is int and 0 < size <= MAX_QUOTA_BYTES:
        return SetQuota(size, False)
    if size != "auto":
        raise InvalidCommand(f'a quota must be a number of bytes, "auto" or None, got {size!r:.50}; nothing was done')
    automatic_bytes = quota_keeper.automatic_bytes()
    if not automatic_bytes:
        raise Refused(
            "memory-unknown",
            "cannot choose a quota automatically, because no member knows how much memory it has; nothing was done. "
            "Pass the quota as a number of bytes",
        )
    return SetQuota(automatic_bytes, True)
