"""Separates the data of a stored error from its text, so that the text decides nothing (SAFETY 53).

An error's text differs between releases, and between Python versions if it contains a ``repr``. From cluster level 4
on, it therefore counts neither in the checksums that replicas compare, nor towards a limit. The *text* of an error is
its message, its details (``tauraft.errors``), and each of its ``wire_attributes`` that is a string.

Text still takes memory. A session or the request ledger that is out of space therefore keeps a ``shortened`` error,
which is no larger than it is counted. Only a retry receives that copy.

All functions except ``encode`` take the result of ``errors.encode``.
"""

from __future__ import annotations

from typing import Any, Final

import msgpack

from tauraft import errors
from tauraft.server.state_machine import levels

TEXT_BYTES: Final = 160  # the text of every error counts as this many bytes; changing it needs a new cluster level


def encode(error: errors.TauraftError, level: int) -> bytes:
    """Encode an error that a plugin's handler has raised, in the form that the cluster level stores."""
    return errors.encode(
        error, with_details=level >= levels.DETAILED_ERRORS, data_first=level >= levels.IGNORES_ERROR_TEXTS
    )


def compared_part(data: bytes, level: int) -> bytes:
    """Return the part of an error that replicas compare with each other at this cluster level."""
    if level < levels.IGNORES_ERROR_TEXTS:
        return errors.without_details(data)
    code, _, outcome, _ = msgpack.unpackb(data)
    packed: bytes = msgpack.packb([code, outcome])
    return packed


def counted_bytes(data: bytes) -> int:
    """Return how many bytes an error counts towards a limit. The result does not depend on its text."""
    code, _, outcome, attributes = msgpack.unpackb(data)
    return len(_pack_data(code, "", outcome, attributes)) + TEXT_BYTES


def shortened(data: bytes) -> bytes:
    """Return the error with only as much of its text as it is counted with. ``counted_bytes`` stays the same."""
    if len(data) <= counted_bytes(data):
        return data
    code, message, outcome, attributes = msgpack.unpackb(data)
    start = message.encode()[: TEXT_BYTES - 4].decode(errors="ignore")  # the dots and a longer header take 4 bytes
    return _pack_data(code, message if start == message else f"{start}...", outcome, attributes)


def _pack_data(code: str, message: str, outcome: str, attributes: dict[str, Any]) -> bytes:
    packed: bytes = msgpack.packb([code, message, outcome, errors.data_of(attributes)])
    return packed
