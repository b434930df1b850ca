"""Decides whether a command fits within the quota on the size of the state (docs/internals/quota.md).

The runner checks the quota after the command's handler has run. If the command does not fit, the runner evicts history
(``eviction.py``), or else rolls the command back. The decision depends only on the replicated rows, so it is the same
on every replica. Changing the rules therefore needs a new cluster level.

Some commands, such as acquiring a lock, may use a *reserve* of extra space above the quota. Their handlers are marked
with ``uses_reserve=True``. The flag is on the handler, not on the command's class, so that each version of a plugin can
set it differently.

Members compare a digest to check that they run the same plugin. For a third-party plugin, that digest includes the
``uses_reserve`` flags.
"""

from __future__ import annotations

from typing import Final

from tauraft.errors import QuotaExceeded
from tauraft.fsm.tables import TableSet
from tauraft.limits import MIB
from tauraft.records import dataclass
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.tables import QuotaRow
from tauraft.util.user_input import format_size

MIN_RESERVE_BYTES: Final = 8 * MIB
# Revisions, times and counters need more bytes as they increase. A row may therefore grow by this much and still count
# as a mere update, which the quota allows.
UPDATE_BYTES: Final = 8


def reserve_bytes(quota: QuotaRow) -> int:
    """Return how many bytes above the quota are set aside for essential commands, such as acquiring a lock."""
    return max(quota.size_bytes // 4, MIN_RESERVE_BYTES)


@dataclass(frozen=True, slots=True)
class Shortfall:
    """Says how many more bytes a command would have to free in order to fit, and which error it gets otherwise.

    ``size_bytes`` is never more than the command has added, because a command may always add as much as it frees.
    """

    size_bytes: int
    error: QuotaExceeded


def shortfall(
    quota: QuotaRow, tables: TableSet, level: int, *, uses_reserve: bool, has_answered: bool
) -> Shortfall | None:
    """Return how much space the current command's uncommitted changes lack, or None if they fit.

    The *reserve* is extra space above the quota, which keeps locks working when the state is full. A command with
    ``uses_reserve`` may add rows until half of the reserve is used.

    ``has_answered`` is true if the command answered a waiting caller, for example by passing a lock to the next waiter.
    If such a command also has ``uses_reserve``, it may use the whole reserve.
    """
    growth = tables.growth()
    used_bytes = tables.size_bytes()
    # ``size_bound`` is an upper bound on the size of the state, even if this command is rolled back. The size is not
    # measured again until the bound exceeds the quota.
    tables.size_bound = used_bytes + max(0, growth.size_bytes)
    if growth.size_bytes <= 0 or tables.size_bound <= quota.size_bytes:
        return None
    adds_rows = growth.added_rows > 0
    why = "and the reserve for locks and claims is used up too"
    if uses_reserve:
        # New holds and waits may use only half of the reserve. The other half lets existing holds be renewed, or passed
        # to the next waiter.
        limit_bytes = quota.base_bytes + reserve_bytes(quota) // (1 if has_answered or not adds_rows else 2)
    elif adds_rows or growth.size_bytes > UPDATE_BYTES * growth.changed_rows:
        limit_bytes, why = quota.size_bytes, "and this command would add to it"
    elif level >= levels.LIMITS_UPDATES:
        # Small updates add up, for example if a program keeps appending to a value. They must stop before they have
        # used the space that new locks need.
        limit_bytes, why = quota.base_bytes + reserve_bytes(quota) // 4, "and this command would add to it"
    else:
        limit_bytes = quota.base_bytes + reserve_bytes(quota) // 2
    if tables.size_bound <= limit_bytes:
        return None
    return Shortfall(min(growth.size_bytes, tables.size_bound - limit_bytes), _error(quota, why))


def _error(quota: QuotaRow, why: str) -> QuotaExceeded:
    # The message must not include the size of the state. If one plugin's rows diverged on a replica, the size would
    # differ there, and the answers of all other plugins would diverge too.
    return QuotaExceeded(
        f"the cluster's state has reached its quota of {format_size(quota.size_bytes)}, {why}; nothing changed. Delete "
        "data, or raise the quota with `tauraft set-quota`; `tauraft quota` shows which tables use the space",
        quota_bytes=quota.size_bytes,
    )
