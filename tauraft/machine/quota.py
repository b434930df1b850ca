"""Decides whether a command fits within the quota on the size of the state (docs/internals/quota.md).

The runner checks the quota after the command's handler has run, and rolls the command back if it is refused. The
decision depends only on the replicated rows, so it is the same on every replica. Changing the rules, or the text of a
refusal, therefore needs a new cluster level.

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
from tauraft.machine.tables import QuotaRow
from tauraft.user_input import format_size

MIN_RESERVE_BYTES: Final = 8 * MIB
# Revisions, times and counters need more bytes as they increase. A row may therefore grow by this much and still count
# as a mere update, which the quota allows.
UPDATE_BYTES: Final = 8


def reserve_bytes(quota: QuotaRow) -> int:
    """Return how many bytes above the quota are set aside for essential commands, such as acquiring a lock."""
    return max(quota.size_bytes // 4, MIN_RESERVE_BYTES)


def refusal(quota: QuotaRow, tables: TableSet, *, uses_reserve: bool, has_answered: bool) -> QuotaExceeded | None:
    """Return ``QuotaExceeded`` if there is no space for the current command's uncommitted changes, and None otherwise.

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
    if not uses_reserve and (adds_rows or growth.size_bytes > UPDATE_BYTES * growth.changed_rows):
        return _error(quota, "and this command would add to it")
    # New holds and waits may use only half of the reserve. The other half lets existing holds be renewed, or passed to
    # the next waiter.
    is_continuation = uses_reserve and (has_answered or not adds_rows)
    if tables.size_bound <= quota.base_bytes + reserve_bytes(quota) // (1 if is_continuation else 2):
        return None
    return _error(quota, "and the reserve for locks and claims is used up too")


def _error(quota: QuotaRow, why: str) -> QuotaExceeded:
    # The message must not include the size of the state. If one plugin's rows diverged on a replica, the size would
    # differ there, and the answers of all other plugins would diverge too.
    return QuotaExceeded(
        f"the cluster's state has reached its quota of {format_size(quota.size_bytes)}, {why}; nothing changed. Delete "
        "data, or raise the quota with `tauraft set-quota`; `tauraft quota` shows which tables use the space",
        quota_bytes=quota.size_bytes,
    )
