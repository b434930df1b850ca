"""Converts SQL result rows to an Arrow table, which any data frame library can read (``Rows.to_arrow``).

The values arrive as Python objects (``tauraft.protocol.sql_values``), together with DuckDB's type name for each column.
Scalar types map to fixed Arrow types, so that an empty result has the same schema as a full one. The types of lists,
structs and maps are inferred from their values.

pyarrow comes with the extra ``arrow``. Only this module imports it, and only when a table is requested. The
client does the conversion, because importing pyarrow would cost each node 55 MB.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

if TYPE_CHECKING:
    import pyarrow

_DECIMAL: Final = re.compile(r"DECIMAL\((\d+),(\d+)\)")
_HUGE: Final = frozenset({"HUGEINT", "UHUGEINT"})
_TYPES: Final[Mapping[str, Callable[[Any], Any]]] = {
    "BOOLEAN": lambda pa: pa.bool_(),
    "TINYINT": lambda pa: pa.int8(),
    "SMALLINT": lambda pa: pa.int16(),
    "INTEGER": lambda pa: pa.int32(),
    "BIGINT": lambda pa: pa.int64(),
    "UTINYINT": lambda pa: pa.uint8(),
    "USMALLINT": lambda pa: pa.uint16(),
    "UINTEGER": lambda pa: pa.uint32(),
    "UBIGINT": lambda pa: pa.uint64(),
    "HUGEINT": lambda pa: pa.decimal256(39, 0),
    "UHUGEINT": lambda pa: pa.decimal256(39, 0),
    "FLOAT": lambda pa: pa.float32(),
    "DOUBLE": lambda pa: pa.float64(),
    "VARCHAR": lambda pa: pa.string(),
    "JSON": lambda pa: pa.string(),
    "UUID": lambda pa: pa.string(),
    "BLOB": lambda pa: pa.binary(),
    "DATE": lambda pa: pa.date32(),
    "TIME": lambda pa: pa.time64("us"),
    "TIMESTAMP": lambda pa: pa.timestamp("us"),
    "TIMESTAMP WITH TIME ZONE": lambda pa: pa.timestamp("us", "UTC"),
    "INTERVAL": lambda pa: pa.duration("us"),
}


def table_of(columns: Sequence[str], types: Sequence[str], rows: Sequence[Sequence[Any]]) -> pyarrow.Table:
    """Build an Arrow table from SQL rows. Raises ``ModuleNotFoundError`` if pyarrow is not installed."""
    try:
        import pyarrow
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "an Arrow table needs pyarrow, which is not installed: pip install pyarrow", name="pyarrow"
        ) from error
    kinds = types or [""] * len(columns)  # a program may build ``Rows`` without types
    arrays = [
        _array(pyarrow, kind, [row[place] for row in rows])
        for place, kind in zip(range(len(columns)), kinds, strict=True)
    ]
    # Avoid from_pydict, because two columns may have the same name.
    return pyarrow.Table.from_arrays(arrays, names=list(columns))


def _array(pa: Any, kind: str, values: list[Any]) -> Any:
    if kind in _HUGE:
        values = [None if value is None else Decimal(value) for value in values]
    elif "UUID" in kind:
        values = list(map(_uuids_as_text, values))
    if kind.startswith("MAP(") and not kind.endswith("]"):
        return _map(pa, values)
    if decimal := _DECIMAL.fullmatch(kind):
        return pa.array(values, pa.decimal128(int(decimal[1]), int(decimal[2])))
    made = _TYPES.get(kind)
    return pa.array(values) if made is None else pa.array(values, made(pa))


def _uuids_as_text(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_uuids_as_text, value))
    if isinstance(value, dict):
        return {_uuids_as_text(key): _uuids_as_text(item) for key, item in value.items()}
    return str(value) if isinstance(value, UUID) else value


def _map(pa: Any, values: list[Any]) -> Any:
    """Build an Arrow map array. Without an explicit type, Arrow would infer a struct with a field for each key."""
    items = [item for value in values if value is not None for item in value.items()]
    keys, held = pa.array([key for key, _ in items]), pa.array([value for _, value in items])
    if not items:
        keys = pa.array([], pa.string())  # Arrow requires a key type, even for an empty map
    pairs = [None if value is None else list(value.items()) for value in values]
    return pa.array(pairs, pa.map_(keys.type, held.type))
