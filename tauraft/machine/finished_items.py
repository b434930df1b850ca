"""Identifies the queue items that a command has finished, so that a recovery finishes no others (SAFETY 68).

An acknowledgement names a token and a pop names a queue, so the log alone does not say which item either has removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from tauraft.fsm.packing import pack_bytes
from tauraft.fsm.tables import ABSENT, row_hash

ITEMS: Final = "tauraft.queues/items"
FINISHED: Final = ("acked", "dead")


def hash_finished(changes: Iterable[tuple[str, Any, Any, Any]]) -> int:
    """Return a hash of the items that these changes acknowledge or dead-letter, or 0 if there are none.

    Bodies are left out, so that an item is still the same after an edited handler has reworded it.
    """
    total = 0
    for table, key, old, new in changes:
        if table == ITEMS and new is not ABSENT and new.state in FINISHED and (old is ABSENT or old.state != new.state):
            total += row_hash(table, b"", pack_bytes([*key, new.order, new.put_ns, new.state]))
    return total % (1 << 63)
