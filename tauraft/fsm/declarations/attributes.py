"""Stores a state machine's tables and indexes on its instance, together with the guard of its other attributes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from tauraft.fsm.declarations.hints import BUNDLED_MODULES
from tauraft.fsm.declarations.migrations import DeclaredMigration
from tauraft.fsm.declarations.outside_state import StateGuard
from tauraft.fsm.indexes import DeclaredIndex, IndexWriter, TableIndexes
from tauraft.fsm.legacy import BELOW_LEVEL_3
from tauraft.fsm.tables import Table

if TYPE_CHECKING:
    from tauraft.fsm import FSM
    from tauraft.fsm.local_indexes import LocalIndex

# Keys in the instance's ``__dict__``. They are not valid identifiers, so they cannot collide with a plugin's
# attributes.
_TABLES: Final = "tauraft.tables"
_INDEXES: Final = "tauraft.indexes"
_GUARD: Final = "tauraft.guard"
# Attributes of the class, for the same reason.
_DECLARED_INDEXES: Final = "tauraft.declared_indexes"
DECLARED_MIGRATIONS: Final = "tauraft.declared_migrations"
_REPORTED: Final[WeakKeyDictionary[type, set[str]]] = WeakKeyDictionary()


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


def own_indexes(fsm: FSM) -> dict[str, IndexWriter | LocalIndex]:
    """Return the indexes of a state machine by their names, in the order of their declaration."""
    indexes: dict[str, IndexWriter | LocalIndex] = vars(fsm).get(_INDEXES, {})
    return indexes


def use_index(fsm: FSM, writer: IndexWriter | LocalIndex) -> None:
    """Install an index as an attribute of ``fsm``. Its table maintains it only after ``attach_indexes``."""
    vars(fsm).setdefault(_INDEXES, {})[writer.name] = writer
    vars(fsm)[writer.name] = writer.reader()


def attach_indexes(fsm: FSM) -> None:
    """Make each table of ``fsm`` maintain the indexes of this version, in place of those of any other."""
    for table in own_tables(fsm).values():
        writers = [writer for writer in own_indexes(fsm).values() if writer.table is table]
        stored = [writer for writer in writers if isinstance(writer, IndexWriter)]
        table.indexes = TableIndexes(stored) if stored else None
        table.local_indexes = tuple([writer for writer in writers if not isinstance(writer, IndexWriter)])


def all_tables(fsm: FSM) -> list[Table[Any, Any]]:
    """Return the tables of a state machine, followed by the hidden tables with the entries of its stored indexes."""
    return [*fsm.tables(), *(one.entries for one in own_indexes(fsm).values() if isinstance(one, IndexWriter))]


def watch_assignments(fsm: FSM) -> None:
    """From now on, guard the attributes of a third-party state machine. Call this after its ``__init__``."""
    from tauraft.fsm import FSM

    if not type(fsm).__module__.startswith(BUNDLED_MODULES):
        vars(fsm)[_GUARD] = None  # the guard notes which attributes exist
        vars(fsm)[_GUARD] = StateGuard(fsm, FSM)


def guarding[R](fsm: FSM, handler: Callable[..., R], is_strict: Callable[[], bool]) -> Callable[..., R]:
    """Return ``handler``, wrapped so that it cannot keep state in the attributes of a third-party ``fsm``."""
    guard: StateGuard | None = vars(fsm).get(_GUARD)
    return handler if guard is None else guard.guarding(handler, is_strict)


def check_assignment(fsm: FSM, name: str, value: Any) -> None:
    """Check an assignment to an attribute of a running state machine.

    Raise ``AttributeError`` if the assignment would replace a table. The ``StateGuard`` judges any other attribute.
    """
    kind, table = type(fsm), own_tables(fsm).get(name)
    if table is not None and value is not table and not BELOW_LEVEL_3.get():
        raise AttributeError(
            f"{kind.__name__}.{name} is a table and cannot be replaced or deleted; change its rows instead, for example "
            f"with self.{name}.clear() or self.{name}.update(...)"
        )
    if name in own_indexes(fsm):
        raise AttributeError(f"{kind.__name__}.{name} is an index and cannot be replaced or deleted")
    if table is None and (guard := vars(fsm).get(_GUARD)) is not None:
        guard.check_assignment(fsm, name)


def is_first_report(cls: type[FSM], mistake: str) -> bool:
    """Record a mistake of a state machine, and return whether no replica in this process has reported it before."""
    reported = _REPORTED.setdefault(cls, set())
    is_first = mistake not in reported
    reported.add(mistake)
    return is_first
