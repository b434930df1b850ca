"""Notices, when a snapshot is loaded, that the function of an index no longer gives the stored entries (SAFETY 63).

The result is a warning and not an error, because a cluster may already run the edited function and must keep loading.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from typing import Final

from tauraft.fsm import FSM
from tauraft.fsm.declarations.attributes import own_indexes
from tauraft.fsm.indexes import IndexWriter
from tauraft.fsm.tables import LoadedRows
from tauraft.server.state_machine.handlers.interpreter import standard_decimals

MAX_CHECKED_ROWS: Final = 10_000  # larger tables are sampled, so that the check does not delay a start


def edited_indexes(fsms: Iterable[FSM], loaded: LoadedRows, *, is_sole_member: bool) -> Iterator[str]:
    """Yield a warning for each index whose entries in ``loaded`` do not fit its function.

    A sole member checks every row, because the result decides whether it rebuilds the index (SAFETY 100).
    """
    max_rows = sys.maxsize if is_sole_member else MAX_CHECKED_ROWS
    for fsm in fsms:
        for name, index in own_indexes(fsm).items():
            if not _fits(index, loaded, max_rows):
                yield (
                    f"the index {name} of {fsm.fsm_name} version {fsm.version} does not fit its stored entries, probably "
                    "because its function was edited. It can miss rows and accept duplicates. Undo the edit, and declare "
                    f"the index again in version {fsm.version + 1}, which rebuilds it"
                )


def _fits(index: IndexWriter, loaded: LoadedRows, max_rows: int) -> bool:
    try:
        with standard_decimals() if "decimal" in sys.modules else nullcontext():
            return index.fits(loaded.rows[index.table.name], loaded.rows[index.entries.name], max_rows)
    except MemoryError:
        raise
    except BaseException:  # the function is plugin code, and it raised nothing when the row was stored
        return False
