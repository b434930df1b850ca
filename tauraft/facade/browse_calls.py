"""Builds the arguments of the call ``browse``, and reads its answer.

Commands that start no client use this module too, so it must stay quick to import.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from tauraft.errors import InvalidArgument
from tauraft.fsm.checks import check_count
from tauraft.limits import MAX_BROWSED_ROWS, MAX_ROW_BYTES
from tauraft.protocol.sql_values import argument_to_wire, unpack_rows
from tauraft.types import Page


def browse_arguments(
    table: str,
    *,
    under: Sequence[Any] = (),
    prefix: str = "",
    limit: int = 100,
    reverse: bool = False,
    longest: int | None = None,
    cursor: str | None = None,
) -> dict[str, Any]:
    return {
        "table": table,
        "under": argument_to_wire(tuple(under), "under"),
        "prefix": prefix,
        "limit": check_count(limit, "limit", MAX_BROWSED_ROWS),
        "reverse": reverse,
        "longest": None if longest is None else check_count(longest, "longest", MAX_ROW_BYTES),
        "cursor": _cursor_bytes(cursor),
    }


def browsed_page(told: Mapping[str, Any]) -> Page[Mapping[str, Any]]:
    rows = (row for chunk in told["chunks"] for row in unpack_rows(chunk))
    items = tuple(dict(zip(told["columns"], row, strict=True)) for row in rows)
    return Page(items, told["revision"], None if told["cursor"] is None else told["cursor"].hex())


def _cursor_bytes(cursor: str | None) -> bytes | None:
    try:
        return None if cursor is None else bytes.fromhex(cursor)
    except ValueError:
        raise InvalidArgument(f"{cursor!r:.50} is not a cursor that `browse` returned", option="cursor") from None
