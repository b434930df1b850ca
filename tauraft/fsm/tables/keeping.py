"""Reads and writes a table that has kept keys or rows (``tables.kept``, SAFETY 115).

A table changes its class to ``KeepingTable`` when it gets the first of them, so other tables pay for no check. It changes
back when it adopts rows without any, because until then a rollback may restore one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from tauraft.errors import Refused
from tauraft.fsm.codecs.overwriting import WouldErase, has_unknown_fields, pack_over
from tauraft.fsm.codecs.tolerant import tolerant_codec
from tauraft.fsm.codecs.unknown_fields import CARRIERS, with_unknown_fields
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.fsm.schema import MAY_ALTER, Record, walk
from tauraft.fsm.tables import ABSENT, K, Table, V
from tauraft.fsm.tables.kept import FIRST_KEPT_KEY, UNREADABLE, KeptKey, KeptRow, readable


class KeepingTable(Table[K, V]):
    """A table that unwraps kept rows for its readers, and refuses a read whose result would be wrong or incomplete."""

    __slots__ = ()
    is_keeping = True

    def __getitem__(self, key: K) -> V:
        self._check_key(key)
        row: V = self._readable(super().__getitem__(key))
        return row

    def __contains__(self, key: object) -> bool:
        self._check_key(key)
        return key in self.rows

    if not TYPE_CHECKING:

        def get(self, key, /, default=None):
            return self._readable(self.rows[key]) if key in self else default

        def pop(self, key, default=ABSENT):
            if default is not ABSENT and key not in self:
                return default
            row = self[key]
            del self[key]
            return row

    def __iter__(self) -> Iterator[K]:
        self.check_range(None, None)
        return super().__iter__()

    def __setitem__(self, key: K, row: V) -> None:
        self._check_key(key)
        old, schema = self.rows.get(key), self.row_codec.schema
        if type(old) is KeptRow and has_unknown_fields(schema, stored := unpack_bytes(old.data)):
            try:
                row = self.row_codec.decode(pack_bytes(pack_over(schema, row, stored)))
            except WouldErase:
                raise Refused(
                    UNREADABLE,
                    f"a row of {self.name} has items with fields that a newer release of the plugin wrote. This write "
                    "removes such an item and adds another, which may erase those fields, so nothing changed. Deploy the "
                    "newer release, change items with dataclasses.replace(), or remove and add them in separate writes",
                ) from None
        elif schema.traits & MAY_ALTER:  # the row may have stored fields that an edited ``__post_init__`` would change
            row = self.row_codec.decode(tolerant_codec(schema, keeps_unknown=True, freezes=True).encode(row))
        super().__setitem__(key, row)

    def __delitem__(self, key: K) -> None:
        self._check_key(key)
        super().__delitem__(key)

    def clear(self) -> None:
        for key in list(self):
            del self[key]

    def range(self, low: K | None = None, high: K | None = None, *, reverse: bool = False) -> Iterator[tuple[K, V]]:
        self.check_range(low, high)
        pairs = self.stored_range(low, high, reverse=reverse)
        return ((key, self._readable(row)) for key, row in pairs if type(key) is not KeptKey)

    def count(self, low: K | None = None, high: K | None = None) -> int:
        if low is None and high is None:
            return len(self)
        self.check_range(low, high)
        end: Any = FIRST_KEPT_KEY if high is None else high
        return super().count(low, end)

    def first(self) -> tuple[K, V] | None:
        return next(self.range(), None)

    def last(self) -> tuple[K, V] | None:
        return next(self.range(reverse=True), None)

    def check_range(self, low: Any, high: Any) -> None:
        for key in self.rows.irange(FIRST_KEPT_KEY):
            if key.may_lie_between(low, high):
                readable(self.name, key)

    def _check_key(self, key: Any) -> None:
        """Raise ``Refused`` if a missing key may be a kept one, stored with more or fewer trailing fields."""
        if key in self.rows or not any(isinstance(node, Record) for _, node in walk(self.key_codec.schema, "")):
            return
        try:
            packed = tolerant_codec(self.key_codec.schema, keeps_unknown=False).pack(key)
        except TypeError:
            return
        for kept in self.rows.irange(FIRST_KEPT_KEY):
            if _agree(packed, unpack_bytes(kept.data)):
                readable(self.name, kept)

    def _readable(self, row: Any) -> Any:
        # A row without unknown fields says so too. Otherwise it would inherit some if it moved onto another row.
        return with_unknown_fields(row, ()) if type(row) in CARRIERS else readable(self.name, row)

    def _add_plain(self, batch: dict[Any, Any]) -> bool:
        return False

    def differs(self, old: Any, new: Any) -> bool:
        if old is ABSENT or new is ABSENT or KeptRow not in (type(old), type(new)):
            return super().differs(old, new)
        return self.row_codec.encode_accepted(old) != self.row_codec.encode_accepted(new)


def _agree(one: Any, other: Any) -> bool:
    """Return whether two stored forms are equal, apart from the items that only one of two arrays has at its end."""
    return all(map(_agree, one, other)) if type(one) is list and type(other) is list else bool(one == other)
