"""Stores a state machine's tables and indexes on its instance, and warns if a handler keeps state elsewhere."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tauraft.fsm.indexes import DeclaredIndex, IndexWriter, TableIndexes
from tauraft.fsm.legacy import BELOW_LEVEL_3
from tauraft.fsm.migrations import DeclaredMigration
from tauraft.fsm.tables import Table
from tauraft.logs import get_logger

if TYPE_CHECKING:
    from tauraft.fsm import FSM

# Keys in the instance's ``__dict__``. They are not valid identifiers, so they cannot collide with a plugin's
# attributes.
_TABLES: Final = "tauraft.tables"
_INDEXES: Final = "tauraft.indexes"
_WARNED: Final = "tauraft.warned"
# Attributes of the class, for the same reason.
_DECLARED_INDEXES: Final = "tauraft.declared_indexes"
DECLARED_MIGRATIONS: Final = "tauraft.declared_migrations"


def declare(cls: type[FSM], indexes: dict[str, DeclaredIndex], migrations: tuple[DeclaredMigration, ...]) -> None:
    setattr(cls, _DECLARED_INDEXES, indexes)
    setattr(cls, DECLARED_MIGRATIONS, migrations)


def declared_indexes(fsm: FSM | type[FSM]) -> dict[str, DeclaredIndex]:
    return getattr(fsm, _DECLARED_INDEXES, {})


def declared_migrations(fsm: FSM | type[FSM]) -> tuple[DeclaredMigration, ...]:
    return getattr(fsm, DECLARED_MIGRATIONS, ())


def own_tables(fsm: FSM) -> dict[str, Table[Any, Any]]:
    """Return the tables of a state machine by their short names, in the order of their declaration."""
    tables: dict[str, Table[Any, Any]] = vars(fsm).setdefault(_TABLES, {})
    return tables


def use_table(fsm: FSM, name: str, table: Table[Any, Any]) -> None:
    """Install ``table`` as the attribute ``name`` of the state machine ``fsm``."""
    own_tables(fsm)[name] = vars(fsm)[name] = table


def own_indexes(fsm: FSM) -> dict[str, IndexWriter]:
    """Return the indexes of a state machine by their names, in the order of their declaration."""
    indexes: dict[str, IndexWriter] = vars(fsm).get(_INDEXES, {})
    return indexes


def use_index(fsm: FSM, writer: IndexWriter) -> None:
    """Install an index as an attribute of ``fsm``. Its table maintains it only after ``attach_indexes``."""
    vars(fsm).setdefault(_INDEXES, {})[writer.name] = writer
    vars(fsm)[writer.name] = writer.reader()


def attach_indexes(fsm: FSM) -> None:
    """Make each table of ``fsm`` maintain the indexes of this version, in place of those of any other."""
    for table in own_tables(fsm).values():
        writers = [writer for writer in own_indexes(fsm).values() if writer.table is table]
        table.indexes = TableIndexes(writers) if writers else None


def all_tables(fsm: FSM) -> list[Table[Any, Any]]:
    """Return the tables of a state machine, followed by the hidden tables that hold the entries of its indexes."""
    return [*fsm.tables(), *(writer.entries for writer in own_indexes(fsm).values())]


def watch_assignments(fsm: FSM) -> None:
    """From now on, log a warning if the state machine sets an attribute. Call this after its ``__init__``."""
    vars(fsm)[_WARNED] = set()


def check_assignment(fsm: FSM, name: str, value: Any) -> None:
    """Check an assignment to an attribute of a running state machine.

    Raise ``AttributeError`` if the assignment would replace a table. For any other attribute, log one warning, because
    the value is not replicated.
    """
    kind, table = type(fsm), own_tables(fsm).get(name)
    if table is not None and value is not table and not BELOW_LEVEL_3.get():
        raise AttributeError(
            f"{kind.__name__}.{name} is a table and cannot be replaced or deleted; change its rows instead, for example "
            f"with self.{name}.clear() or self.{name}.update(...)"
        )
    if name in own_indexes(fsm):
        raise AttributeError(f"{kind.__name__}.{name} is an index and cannot be replaced or deleted")
    warned = vars(fsm).get(_WARNED)
    if warned is not None and name not in warned:
        warned.add(name)
        get_logger("tauraft.plugins").warning(
            "%s assigns to self.%s while it runs. Such a value is not replicated, is not undone when a command fails, "
            "and is lost at a restart; keep all state in tables",
            kind.fsm_name,
            name,
        )
