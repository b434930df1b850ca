"""Keeps the rows of a table that this process's code does not declare, as bytes (SAFETY 116).

Such a table has the same digest and size as on a member that has its classes, and goes into snapshots unchanged. Its
keys are in the order of their bytes, which is not that of their values. Loading a snapshot sorts the keys again.
"""

from __future__ import annotations

from typing import Any

from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.tables import Table


class _AsIs:
    """A pass-through codec for keys and rows that are kept as undecoded bytes."""

    def encode_accepted(self, value: bytes) -> bytes:
        return value

    decode = encode = encode_accepted
    schema = schema_of(bytes, "")


def undeclared_table(name: str) -> Table[bytes, bytes]:
    """Return an empty table whose keys and rows stay encoded. ``name`` is its full name."""
    owner, _, short_name = name.rpartition("/")
    made: Any = Table(owner, short_name, bytes, bytes)
    made.key_codec = made.row_codec = _AsIs()
    made.is_declared = made.is_flat = made.stays_flat = False
    return made  # type: ignore[no-any-return]
