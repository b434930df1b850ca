"""The functions that encode and decode the values of one type."""

from __future__ import annotations

from typing import Any

from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.fsm.scalars import Function
from tauraft.fsm.schema import Schema
from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class ValueCodec:
    """The codec of one schema.

    ``pack`` checks a value and converts it to plain msgpack types, and ``unpack`` converts it back. ``encode`` and
    ``decode`` do the same with bytes.

    ``pack_accepted`` skips the checks, for an immutable value that ``pack`` has accepted before. ``pack_accepted`` is
    None if such a value needs no conversion.

    ``is_exact`` is true if packing and unpacking always returns an equal value with the same types. That is not the
    case where an int is accepted as a float, or a list as a tuple. If a dataclass is inexact only because its tuple
    fields accept lists, ``tuple_fields`` names those fields.
    """

    schema: Schema
    pack: Function
    unpack: Function
    pack_accepted: Function | None
    is_exact: bool = False
    tuple_fields: tuple[str, ...] = ()
    has_exact_items: bool = False  # true for a variable-length tuple whose item codec is exact

    def is_exact_for(self, value: Any) -> bool:
        """Return True if encoding and decoding this validated value is known to give it back unchanged."""
        for name in self.tuple_fields:
            if type(getattr(value, name)) is not tuple:
                return False
        return self.is_exact or bool(self.tuple_fields)

    def encode(self, value: Any) -> bytes:
        """Return the bytes of ``value``. Raises ``TypeError`` if it does not have the codec's type."""
        return pack_bytes(self.pack(value))

    def encode_accepted(self, value: Any) -> bytes:
        """Encode a value like ``encode``, but skip validation because the value has already passed it."""
        return pack_bytes(value if self.pack_accepted is None else self.pack_accepted(value))

    def decode(self, data: bytes) -> Any:
        """Return the value that ``data`` encodes. Raises ``CodecError``."""
        return self.unpack(unpack_bytes(data))
