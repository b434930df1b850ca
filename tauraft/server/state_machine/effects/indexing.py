"""Decides which indexes are local to a member, builds them, and counts their memory in the quota (SAFETY 116).

Members with different code have different local indexes, but each of them checks the quota in a plain entry. The quota
therefore counts the sizes that the leader has last logged in ``System.index_sizes``, and not a member's own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tauraft.fsm import FSM, Table
from tauraft.fsm.declarations.attributes import attach_indexes, declared_indexes, own_indexes, use_index
from tauraft.fsm.local_indexes import LocalIndex
from tauraft.fsm.schema import Scalar, walk
from tauraft.fsm.tables import LoadedRows
from tauraft.server.state_machine.handlers.interpreter import standard_decimals
from tauraft.server.state_machine.upgrades.plugin_schemas import is_editable

if TYPE_CHECKING:
    from tauraft.server.state_machine.runner import Runner

# The leader logs a new size once the logged one is wrong by this much, and by this fraction.
DRIFT_BYTES: Final = 16 << 10
DRIFT_DIVISOR: Final = 256


def with_indexes_of_level(fsm: FSM, level: int) -> FSM:
    """Give a state machine empty local indexes if it has them at this cluster level, and return it."""
    if is_editable(fsm.fsm_name, level) and own_indexes(fsm):
        for name in own_indexes(fsm):
            use_index(fsm, _empty_index(fsm, name))
        attach_indexes(fsm)
    return fsm


def local_indexes(fsms: Iterable[FSM]) -> list[LocalIndex]:
    """Return the local indexes of ``fsms``. An index that two versions of a plugin share is listed once."""
    found = (index for fsm in fsms for index in own_indexes(fsm).values() if isinstance(index, LocalIndex))
    return list(dict.fromkeys(found))


def local_bytes(fsms: Iterable[FSM]) -> int:
    return sum([index.entries.size_bytes for index in local_indexes(fsms)])


def build_from_snapshot(fsms: Iterable[FSM], loaded: LoadedRows) -> None:
    for index in local_indexes(fsms):
        index.build(loaded.rows[index.table.name])


def is_replaced_by_local_index(table: str, level: int) -> bool:
    """Return whether a table with this full name has the stored entries of an index that is local at ``level``."""
    owner, _, name = table.rpartition("/")
    return "." in name and is_editable(owner, level)


def make_indexes_local(runner: Runner) -> list[Table[Any, Any]]:
    """Replace the stored indexes when the cluster level rises to 8, and return the tables of their entries."""
    tables, sizes = runner.state.tables, Counter[str]()
    tables.fold(tables.stale_rows)
    dropped = {table.name: table for table in tables if is_replaced_by_local_index(table.name, runner.state.level)}
    for table in dropped.values():
        sizes[table.owner] += table.size_bytes
    tables.consist_of([table for table in tables if table.name not in dropped])
    for index in local_indexes([with_indexes_of_level(fsm, runner.state.level) for fsm in runner.state.fsms.values()]):
        index.build(index.table.rows, tables.report_progress)
    runner.in_own_scope(partial(runner.state.system.index_sizes.update, sorted((+sizes).items())))
    runner.state.count_index_sizes()
    return list(dropped.values())


def log_index_sizes(runner: Runner, third_party: Iterable[FSM]) -> None:
    """Update the logged sizes that have drifted. Call this only while the leader prepares an entry."""
    logged = runner.state.system.index_sizes
    for fsm in third_party:
        size_bytes = 0
        for index in own_indexes(fsm).values():
            size_bytes += index.entries.size_bytes
        before_bytes = logged.rows.get(fsm.fsm_name, 0)
        if before_bytes and not size_bytes:
            runner.in_own_scope(partial(logged.pop, fsm.fsm_name))
        elif abs(size_bytes - before_bytes) > max(DRIFT_BYTES, before_bytes // DRIFT_DIVISOR):
            runner.in_own_scope(partial(logged.__setitem__, fsm.fsm_name, size_bytes))


def index_warnings(fsms: Iterable[FSM]) -> Iterator[str]:
    return (index.problem for index in local_indexes(fsms) if index.faults)


def _empty_index(fsm: FSM, name: str) -> LocalIndex:
    index, table = declared_indexes(fsm)[name], own_indexes(fsm)[name].table
    function = index.function
    schemas = table.key_codec.schema, table.row_codec.schema, index.value_schema
    if any(isinstance(node, Scalar) and node.name == "Decimal" for one in schemas for _, node in walk(one, "")):
        function = partial(_with_standard_decimals, function)  # rows are also indexed outside handlers (SAFETY 53)
    return LocalIndex(name, index, table, function)


def _with_standard_decimals(function: Callable[[Any, Any], Any], key: Any, row: Any) -> Any:
    with standard_decimals():
        return function(key, row)
