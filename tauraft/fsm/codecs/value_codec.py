"""The functions that encode and decode the values of one type."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from tauraft.fsm.codecs.scalars import Function
from tauraft.fsm.legacy import BELOW_LEVEL_4
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.fsm.schema import Schema
from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class ValueCodec:
    """Holds the functions that convert the values of one type to msgpack and back.

    ``pack`` checks a value and converts it to plain msgpack types, and ``unpack`` converts it back. ``encode`` and
    ``decode`` do the same with bytes.

    ``pack_accepted`` is a faster ``pack`` without the checks, for an immutable value that has passed them before.
    ``pack_accepted`` is None for a type that msgpack can store as it is, such as str.

    ``is_exact`` is true if every value comes back from ``unpack(pack(value))`` unchanged. The codec of float, for
    example, is not exact, because 1 comes back as 1.0.

    Some dataclasses are exact except that a list in a tuple field comes back as a tuple. For such a dataclass,
    ``tuple_fields`` has the dotted paths of the tuple fields, which ``is_exact_for`` checks in a given value.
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
            # Below level 4, a row with a nested tuple must be copied, because rows are compared by identity.
            if type(attrgetter(name)(value)) is not tuple or ("." in name and BELOW_LEVEL_4.get()):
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
