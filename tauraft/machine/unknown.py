"""A plugin whose code this process lacks, while a state becomes that of a new cluster (``node.new_cluster``).

The command line restores a backup of a program that gives its plugins as ``plugins=[...]``, and need not have them. Their rows are kept as the
bytes that they are. Commands of theirs cannot run. What they would be told, of sessions that end for instance, is noted as for a suspended
plugin, which they then are; the new cluster's first leader resumes them (``Upkeep``).
"""

from __future__ import annotations

from typing import Any, Final

from sortedcontainers import SortedDict

from tauraft.fsm import FSM, Table
from tauraft.fsm.attributes import own_tables
from tauraft.fsm.tables import MODULUS, LoadedRows, row_hash

AWAITED: Final = "its state was restored, and waits for its code"


class _Every(frozenset[str]):
    def __contains__(self, tag: object) -> bool:
        return True


class _AsIs:
    """The codec of what is not decoded."""

    def encode_accepted(self, value: bytes) -> bytes:
        return value


class Unknown(FSM, name="tauraft.unknown"):
    def __init__(self, name: str, version: int) -> None:
        super().__init__()
        self.fsm_name, self.version = name, version  # type: ignore[misc]
        self.tags = _Every()  # type: ignore[misc]

    def add(self, loaded: LoadedRows, table: str, key: bytes, row: bytes) -> None:
        """A row of ``table``, by its full name."""
        if table not in own_tables(self):
            made: Any = Table(self.fsm_name, table.rpartition("/")[2], bytes, bytes)
            made.key_codec = made.row_codec = _AsIs()
            own_tables(self)[table] = made
            loaded.rows[table], loaded.digests[table] = SortedDict(), 0
        loaded.rows[table][key] = row
        loaded.digests[table] = (loaded.digests[table] + row_hash(table, key, row)) % MODULUS
