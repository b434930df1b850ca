"""Refuses a query that passes a BLOB to a JSON operator or function.

DuckDB converts a BLOB to a JSON string instead of parsing it, so ``value ->> 'status'`` would be NULL for every key.

Only DuckDB knows the type of an expression. This module therefore asks it to describe a copy of the query, in which each
JSON input is wrapped in an expression that cannot be bound for a BLOB. The query that runs is never changed.

Overloading the operators with macros does not work. A macro for ``json_extract`` breaks ``->``, and one for ``->>``
takes the result of ``->`` for a BLOB.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from tauraft.errors import Refused

if TYPE_CHECKING:
    import duckdb

Node = dict[str, Any]  # a part of DuckDB's syntax tree

_MARKER: Final = "tauraft_found_a_blob"
# This expression equals x. For a BLOB, it reads a field that does not exist, and the error names that field.
_WRAPPER: Final = f"SELECT struct_extract({{'x': x}}, CASE WHEN typeof(x) = 'BLOB' THEN '{_MARKER}' ELSE 'x' END)"
_MAY_USE_JSON: Final = re.compile("->|json", re.IGNORECASE)
# The functions that build JSON are left out, because a string is the right form of a BLOB there.
_READS_JSON: Final = re.compile(r"->>|json|from_json\w*|json_(?!array$|object$|quote$|group_)\w+", re.IGNORECASE)


def refuse_blobs_as_json(cursor: duckdb.DuckDBPyConnection, select: str, parameters: list[Any]) -> None:
    """Raise ``Refused`` if the valid statement ``select`` reads a BLOB as JSON."""
    if not _MAY_USE_JSON.search(select):
        return
    tree, inputs = _parse(cursor, select)
    if not inputs or _binds(cursor, tree, inputs, parameters):
        return
    # An input that cannot be wrapped, such as a lambda's parameter before an arrow, must not hide the others.
    for one in inputs:
        _binds(cursor, tree, [one], parameters)


def _parse(cursor: duckdb.DuckDBPyConnection, select: str) -> tuple[Node, list[Node]]:
    """Return the syntax tree of a statement, and the expressions in it that are read as JSON."""
    inputs: list[Node] = []

    def note_inputs(node: Node) -> Node:
        inputs.extend(one for one in _inputs_of(node) if _may_be_blob(one))
        return node

    try:
        return json.loads(_serialized(cursor, select), object_hook=note_inputs), inputs
    except RecursionError as error:
        raise Refused("sql", "the query is nested too deeply; simplify it") from error


def _inputs_of(node: Node) -> Iterator[Node]:
    match node:
        case {"class": "LAMBDA", "lhs": left} if node.get("syntax_type") != "LAMBDA_KEYWORD":  # the operator ->
            yield left
        case {"class": "CAST", "child": child} if _names_json(node.get("type_expr") or node["cast_type"]):
            yield child
        case {"class": "FUNCTION", "function_name": name} if _READS_JSON.fullmatch(name):
            _unchain(node)
            yield from (one["expression"] for one in node["arguments"])


def _names_json(kind: Node) -> bool:
    return '"json"' in json.dumps(kind).lower()  # each version of DuckDB has the type's name in another field


def _may_be_blob(node: Node) -> bool:
    # The wrapper repeats its argument, so wrapping each link of a chain of JSON operators would take exponential time.
    return node["class"] not in ("CONSTANT", "LAMBDA") and not node.get("function_name", "").startswith(("->", "json"))


def _unchain(call: Node) -> None:
    """Rewrite ``value.json_keys()`` as ``json_keys(value)``. The parser takes ``value`` for the name of a schema."""
    names = [name for name in (call.get("catalog"), call.get("schema")) if name]
    if names and names[-1] not in ("main", "system"):
        receiver = {"class": "COLUMN_REF", "type": "COLUMN_REF", "column_names": names}
        call.update(catalog="", schema="")
        call["qualified_name"] = {"path": [call["function_name"]]}
        call["arguments"].insert(0, {"name": "", "expression": receiver})


def _binds(cursor: duckdb.DuckDBPyConnection, tree: Node, inputs: list[Node], parameters: list[Any]) -> bool:
    """Return whether the statement is still valid with ``inputs`` wrapped. Raise ``Refused`` if one is a BLOB."""
    import duckdb

    wrapper = _serialized(cursor, _WRAPPER)
    originals = [dict(one) for one in inputs]
    for one, original in zip(inputs, originals, strict=True):
        _overwrite(one, _wrapped(wrapper, original))
    wrapped = json.dumps(tree)
    for one, original in zip(inputs, originals, strict=True):
        _overwrite(one, original)
    try:
        ((select,),) = cursor.execute("SELECT json_deserialize_sql(CAST(? AS JSON))", [wrapped]).fetchall()
        cursor.execute(f"DESCRIBE FROM ({select}\n)", parameters)
    except (duckdb.BinderException, duckdb.ParserException) as error:
        if _MARKER not in str(error).partition("\n")[0]:  # later lines quote the query
            return False
        raise Refused(
            "sql",
            "a JSON operator or function needs text, but got a BLOB; decode it first, as in decode(value) ->> 'name', "
            "or use text_of(value), which is NULL for bytes that are not UTF-8",
        ) from error
    return True


def _serialized(cursor: duckdb.DuckDBPyConnection, select: str) -> str:
    ((text,),) = cursor.execute("SELECT json_serialize_sql(CAST(? AS VARCHAR))", [select]).fetchall()
    return str(text)


def _wrapped(wrapper: str, expression: Node) -> Node:
    tree = json.loads(wrapper, object_hook=lambda node: expression if node.get("class") == "COLUMN_REF" else node)
    wrapped: Node = tree["statements"][0]["node"]["select_list"][0]
    return wrapped


def _overwrite(node: Node, content: Node) -> None:
    node.clear()
    node.update(content)
