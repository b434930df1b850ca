"""Holds the keys and rows that this code would not encode as they were stored (SAFETY 115).

Another release of a third-party plugin may have written any row. ``StoredCodec`` decodes such a row to a ``KeptRow``, and
such a key to a ``KeptKey``, which encode to their stored bytes again. They stand in ``Table.rows`` and in changes, but a
handler never sees one (``tables.keeping``). Code that takes a row from those places passes it to ``readable``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, total_ordering
from typing import Any, Final, final

from tauraft.errors import Refused
from tauraft.fsm.codecs.batch_codec import batch_decoder
from tauraft.fsm.codecs.batch_encoding import encode_plain
from tauraft.fsm.codecs.codec import ValueCodec, codec_of
from tauraft.fsm.codecs.overwriting import has_unknown_fields
from tauraft.fsm.codecs.tolerant import tolerant_codec
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.fsm.schema import HAS_ENUM, RUNS_CODE, FixedTuple, Record, Schema, walk
from tauraft.records import dataclass

UNREADABLE: Final = "unreadable-row"  # the code of the refusal


@final
class KeptRow:
    """A row with its stored bytes. If this code cannot decode it, ``why`` has the reason. Otherwise ``value`` is the row."""

    __slots__ = ("data", "value", "why")

    def __init__(self, data: bytes, value: Any = None, why: str = "") -> None:
        self.data, self.value, self.why = data, value, why

    def __repr__(self) -> str:
        return f"<stored as {unpack_bytes(self.data)!r}>"


@final
@total_ordering
class KeptKey:
    """A key that this code cannot decode. Its true place in the order is unknown, so it sorts after all other keys.

    ``prefix`` has the first parts of a tuple key, as far as they can be decoded.
    """

    __slots__ = ("data", "prefix", "why")

    def __init__(self, data: bytes, prefix: tuple[Any, ...] = (), why: str = "") -> None:
        self.data, self.prefix, self.why = data, prefix, why

    def __eq__(self, other: object) -> bool:
        return type(other) is KeptKey and self.data == other.data

    def __lt__(self, other: object) -> bool:
        return type(other) is KeptKey and self.data < other.data

    def __hash__(self) -> int:
        return hash(self.data)

    def __repr__(self) -> str:
        return f"<stored as {unpack_bytes(self.data)!r}>"

    def may_lie_between(self, low: Any, high: Any) -> bool:
        """Return whether the key may be in this range. None means unbounded."""
        count = len(self.prefix)
        return not count or not (
            (low is not None and self.prefix < low[:count]) or (high is not None and self.prefix > high[:count])
        )


FIRST_KEPT_KEY: Final = KeptKey(b"")  # sorts after all decoded keys, and before all kept ones
KEPT: Final = (KeptRow, KeptKey)


def has_kept(values: Iterable[Any]) -> bool:
    return not set(map(type, values)).isdisjoint(KEPT)


def readable(table: str, row: Any) -> Any:
    """Return a row or key of ``table`` as a handler may see it. Raises ``Refused`` if this code cannot decode it."""
    if type(row) not in KEPT:
        return row
    if row.why:
        raise unreadable(f"a {'row' if type(row) is KeptRow else 'key'} of {table}", row.why)
    return row.value


def readable_pairs(table: str, pairs: Iterable[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
    """Yield the rows of a range as a handler may see them. The caller has checked that no kept key is in the range."""
    return ((key, readable(table, row)) for key, row in pairs if type(key) is not KeptKey)


def unreadable(what: str, why: str) -> Refused:
    """Return the error for a call that needs something which only other code can read."""
    return Refused(
        UNREADABLE,
        f"{what} was written by other code, probably a newer release of the plugin, and this member's code cannot read "
        f"it ({why}). It is kept, and nothing changed. Deploy a release that can read it",
    )


def needs_other_code(error: BaseException) -> bool:
    """Return whether a handler has failed for a reason that another release of its plugin may not have."""
    return type(error) is Refused and error.code in (UNREADABLE, "incomplete-index")


@dataclass(frozen=True, slots=True)
class StoredCodec(ValueCodec):
    """The codec of a third-party table's keys or rows. Decoding never fails, and encoding gives the same bytes again.

    ``pack`` and ``unpack`` are the ordinary ones. ``may_differ`` is false if whatever they decode encodes as it was.
    """

    is_key: bool = False
    may_differ: bool = True

    def encode(self, value: Any) -> bytes:
        return value.data if type(value) in KEPT else pack_bytes(self.pack(value))

    def encode_accepted(self, value: Any) -> bytes:
        if type(value) in KEPT:
            data: bytes = value.data
            return data
        return pack_bytes(value if self.pack_accepted is None else self.pack_accepted(value))

    def decode(self, data: bytes) -> Any:
        try:
            value = self.unpack(unpack_bytes(data))
            # An edited ``__post_init__`` or enum may also give a value of the wrong type, which only ``pack`` notices.
            if not self.may_differ or pack_bytes(self.pack(value)) == data:
                return value
        except MemoryError:
            raise
        except BaseException:  # decoding runs the plugin's code, which may raise anything
            pass
        return self._kept_key(data) if self.is_key else self._kept_row(data)

    def decode_all(self, encoded: Sequence[bytes]) -> Sequence[Any]:
        """Decode a batch like ``decode``. If its values are plain and none has to be kept, this is several times as fast."""
        if not self.schema.traits & (RUNS_CODE | HAS_ENUM):
            with suppress(Exception):
                values = _batch_decoder(self.schema, freezes=not self.is_key)(encoded)
                if not self.may_differ:
                    return values
                if list(encode_plain(self.schema, values) or map(self.encode_accepted, values)) == list(encoded):
                    return values
        return list(map(self.decode, encoded))

    def _kept_row(self, data: bytes) -> KeptRow:
        try:
            return KeptRow(data, tolerant_codec(self.schema, keeps_unknown=True, freezes=True).decode(data))
        except MemoryError:
            raise
        except BaseException as error:
            return KeptRow(data, why=_reason(error))

    def _kept_key(self, data: bytes) -> KeptKey:
        schema, packed, prefix = self.schema, unpack_bytes(data), []
        if isinstance(schema, FixedTuple) and type(packed) is list:
            for part, one in zip(schema.parts, packed, strict=False):
                if isinstance(found := stored_codec(part, is_key=True).decode(pack_bytes(one)), KeptKey):
                    break
                prefix.append(found)
        if has_unknown_fields(schema, packed):
            return KeptKey(data, tuple(prefix), "it has a field that its class lacks here")
        why = self._kept_row(data).why or "a default or the __post_init__ of its class was edited"
        return KeptKey(data, tuple(prefix), why)


@lru_cache(maxsize=8_192)
def stored_codec(schema: Schema, *, is_key: bool) -> StoredCodec:
    """Return the codec for the keys or the rows of a third-party table."""
    codec = codec_of(schema, freezes=not is_key)
    may_differ = bool(schema.traits & (RUNS_CODE | HAS_ENUM)) or any(
        isinstance(node, Record) and (node.has_own_init or any(field.has_default for field in node.fields))
        for _, node in walk(schema, "")
    )
    return StoredCodec(
        schema, codec.pack, codec.unpack, codec.pack_accepted, codec.is_exact, codec.tuple_fields,
        codec.has_exact_items, is_key, may_differ,
    )  # fmt: skip


_batch_decoder: Final = lru_cache(maxsize=4_096)(batch_decoder)


def _reason(error: BaseException) -> str:
    try:
        return f"{error!s:.200}" or type(error).__name__
    except Exception:  # formatting the exception runs the plugin's code
        return type(error).__name__
