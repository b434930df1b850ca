"""Finds *mistakes*: migrations, ``upgrade`` methods and indexes that are declared, but would have no effect (SAFETY 92).

Each mistake is a sentence with its remedy. The trial of an upgrade and ``check_fsm`` refuse a version that has one. The
class itself must stay usable, because released tauraft versions have activated such classes. Unlike a flaw
(``tauraft.fsm.declarations.flaws``), a mistake does not stop a new cluster either, which has no rows to lose.

What a function's body shows depends on the Python version and the source files, so it must decide no replicated result.
"""

from __future__ import annotations

import ast
import dis
import inspect
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from tokenize import TokenError
from types import CodeType, FunctionType
from typing import Any, Final

from tauraft.fsm import FSM, Index
from tauraft.fsm.declarations.attributes import declared_indexes, declared_migrations
from tauraft.fsm.declarations.collisions import is_handler
from tauraft.fsm.declarations.hints import method_hint, parameters_of, signature_of
from tauraft.fsm.declarations.migrations import DeclaredMigration, marks_of, own_classes, written_migrations
from tauraft.fsm.methods import MessageMethod

NEVER_RUNS: Final = (
    "upgrade() is async or a generator, so its body would never run; make it a plain method, and use @migrates to "
    "convert rows in portions"
)


def mistakes_of(new: type[FSM], old: type[FSM] | None = None) -> list[str]:
    """Return the mistakes of the class ``new``. With ``old``, also return those of an upgrade from that version."""
    found = [*_unused_upgrade(new), *_unused_methods(new), *_hidden_migrations(new), *_lost_indexes(new)]
    return found if old is None else [*found, *_misdirected_migrations(new, old)]


def forgotten_returns(new: type[FSM], old: type[FSM], discarded: Collection[str]) -> Iterator[str]:
    """Yield a mistake for each migration that has emptied its table, and could not have done anything else.

    ``discarded`` names the tables of ``old`` that had rows, but whose migrations have written nothing.
    """
    for one in declared_migrations(new):
        is_kept = one.previous.version == old.version and one.target in new.table_hints
        if is_kept and one.source in discarded and has_no_output(one.method, new.table_hints):
            yield (
                f"{one.method.__name__}() never returns a row, so it would discard all of {one.source}; return the new "
                "key and row, or list the table in drops= and remove the method"
            )


def _unused_upgrade(cls: type[FSM]) -> Iterator[str]:
    if is_handler(cls, "upgrade"):
        return
    lazy_kinds = inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction
    if cls.version > 1 and any(is_kind(cls.upgrade) for is_kind in lazy_kinds):
        yield NEVER_RUNS
    for owner in own_classes(cls):
        method = vars(owner).get("upgrade")
        if not inspect.isfunction(method) or is_empty(method):
            continue
        if cls.version == 1 and owner is cls and not is_mentioned("upgrade", cls, in_modules=False):
            yield (
                f"{cls.__name__}.upgrade() never runs, because version 1 has no earlier version; store the first rows "
                "and set the first timers in a command"
            )
        elif cls.version > 1 and cls.upgrade is FSM.upgrade and "upgrade" not in vars(cls):
            yield (
                f"{owner.__name__}.upgrade() would never run, because FSM.upgrade() hides it; list {owner.__name__} "
                f"first among the base classes of {cls.__name__}"
            )


def _unused_methods(cls: type[FSM]) -> Iterator[str]:
    """Find methods that look like an ``upgrade`` method or a migration, but that nothing calls."""
    if cls.version == 1:
        return
    for name in dict.fromkeys(name for owner in own_classes(cls) for name in vars(owner)):
        method = inspect.getattr_static(cls, name, None)
        if not inspect.isfunction(method) or name == "upgrade" or marks_of(method) or is_handler(cls, name):
            continue
        if any(marks_of(vars(base).get(name)) for base in cls.__mro__):
            cure = "an override of a migration needs its own @migrates"
        elif cls.upgrade is FSM.upgrade and _resembles_upgrade(name, parameters_of(method)):
            cure = "name it upgrade if it should run when this version is activated"
        else:
            continue
        if not is_mentioned(name, cls):
            yield f"nothing calls {cls.__name__}.{name}(); {cure}"


def _resembles_upgrade(name: str, parameters: tuple[str, ...]) -> bool:
    if len(parameters) != 3:
        return False
    # One wrong, missing or added letter, or two swapped ones, leave the same word when a letter is removed.
    return parameters[1].lstrip("_") == "from_version" or bool(_shortened(name) & _shortened("upgrade"))


def _shortened(word: str) -> set[str]:
    return {word[:place] + word[place + 1 :] for place in range(len(word) + 1)}


def _hidden_migrations(cls: type[FSM]) -> Iterator[str]:
    used = {(one.previous.version, one.source) for one in declared_migrations(cls)}
    for name, one in written_migrations(cls):
        is_removed = getattr(cls, name, one) is None
        if (one.previous.version, one.source) not in used and not is_removed:
            yield (
                f"the migration of {one.source} in {cls.__name__}.{name}() would never run; make it a plain method "
                "with a name of its own, and with @migrates as its first decorator"
            )


def _lost_indexes(cls: type[FSM]) -> Iterator[str]:
    """Find the inherited indexes that ``drops=`` removes, although their table stays.

    They cannot simply be kept, because the indexes of a version are part of its digest.
    """
    targets = {one.target for one in declared_migrations(cls)}
    for name, (table, indexed_hints) in dict(_inherited_indexes(cls)).items():
        hints = cls.table_hints.get(table)
        stays = hints is not None and (indexed_hints in (None, hints) or table in targets)
        if stays and table in cls.drops and name not in (*cls.drops, *declared_indexes(cls)):
            yield (
                f"drops= removes the index {name}, although {cls.__name__} keeps the table {table}; to discard "
                "some rows, use @migrates(..., discards=True) instead. Otherwise declare the index again, or list it "
                "in drops= too"
            )


def _inherited_indexes(cls: type[FSM]) -> Iterator[tuple[str, tuple[str, object]]]:
    """Yield the name of each index with its table and that table's types, which a mixin has not resolved."""
    for owner in own_classes(cls):
        for name, value in vars(owner).items():
            if type(value) is Index:
                yield name, (value._table_name, None)
    for base in cls.__bases__:
        for name, index in declared_indexes(base).items():
            yield name, (index.table, index.table_hints)


def _misdirected_migrations(new: type[FSM], old: type[FSM]) -> Iterator[str]:
    """Find the tables of ``old`` whose only migrations name other versions."""
    migrations = declared_migrations(new)
    migrated = {one.source for one in migrations if one.previous.version == old.version}
    filled = {*old.table_hints, *(one.target for one in migrations if one.previous.version == old.version)}
    for one in migrations:
        is_emptied = one.target in new.drops and one.target in new.table_hints and one.target in old.table_hints
        table = one.target if is_emptied else one.source
        if migrated & {table, one.source}:
            continue
        # ``old`` cannot have done the work for a table that it lacks, so the rows would be lost with a dropped table.
        stays_empty = one.target in new.table_hints.keys() - filled and new.upgrade is FSM.upgrade
        lost = [name for name in new.drops if stays_empty and name in old.table_hints and name not in migrated]
        if lost or (table in old.table_hints and (is_emptied or not _is_already_done(one, old))):
            table = table if table in old.table_hints else lost[0]
            yield (
                f"{one.method.__name__}() would never run, because it migrates from version {one.previous.version} and "
                f"the upgrade is from version {old.version}; declare what becomes of the rows with "
                f"@migrates({old.__name__}, {table!r})"
            )


def _takes_earlier_types(migration: DeclaredMigration, old: type[FSM]) -> bool:
    """Return whether the method's annotations show that it is meant for a key or a row that ``old`` no longer has."""
    method, previous, table = migration.method, migration.previous, migration.source
    parameters = list(signature_of(method).parameters.values())[1:3]
    try:
        return any(
            was != now and method_hint(previous, method, parameter.annotation) == was
            for parameter, was, now in zip(parameters, previous.table_hints[table], old.table_hints[table], strict=True)
        )
    except Exception:  # evaluating an annotation runs plugin code, which may use names that only a type checker has
        return False


def _is_already_done(migration: DeclaredMigration, old: type[FSM]) -> bool:
    """Return whether ``old`` is past this migration, which then only serves clusters that skip versions."""
    table = migration.source
    if migration.previous.version > old.version:
        return False
    return _takes_earlier_types(migration, old) or any(
        one.target != table or has_same_body(one.method, migration.method)
        for base in old.__mro__
        for one in declared_migrations(base)
        if one.source == table and one.previous.version >= migration.previous.version
    )


def is_mentioned(name: str, cls: type, *, in_modules: bool = True) -> bool:
    """Return whether ``name`` is used by a method of the class or its bases, or by a function in their modules."""
    owners = [owner for owner in cls.__mro__ if owner.__module__ not in ("builtins", "tauraft.fsm")]
    spaces = [*owners, *filter(None, {sys.modules.get(owner.__module__) for owner in owners if in_modules})]
    values = [value for space in spaces for key, value in vars(space).copy().items() if key != name]
    return any(name in code.co_names or name in code.co_consts for code in _code_in(values))


def _code_in(values: Iterable[Any]) -> Iterator[CodeType]:
    """Yield the code of the functions among ``values``, and of the functions that they contain or wrap."""
    waiting, seen = list(values), set()
    while waiting:
        value = waiting.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        kind = type(value)  # ``isinstance`` would evaluate a lazy proxy, such as Django's settings
        if kind is CodeType:
            yield value
            waiting += value.co_consts
        elif kind is FunctionType:
            waiting.append(value.__code__)
            for cell in value.__closure__ or ():
                with suppress(ValueError):  # the variable has no value yet
                    waiting.append(cell.cell_contents)
        elif kind is MessageMethod:
            waiting.append(value.function)
        elif kind is property:
            waiting += value.fget, value.fset
        elif kind in (staticmethod, classmethod):
            waiting.append(value.__func__)


def is_empty(function: FunctionType) -> bool:
    """Return whether the function uses no name or attribute, as when its body is ``pass``."""
    return not function.__code__.co_names and not function.__code__.co_freevars


def has_same_body(one: Any, other: Any) -> bool:
    """Return whether two functions are the same, or one is a copy of the other."""
    try:
        return one is other or _body(one) == _body(other)
    except Exception:  # a closure may hold values that cannot be compared, such as arrays
        return False


def _body(function: FunctionType) -> object:
    return _instructions(function.__code__), function.__closure__, function.__defaults__


def _instructions(code: CodeType) -> list[object]:
    return [
        (one.opname, _instructions(one.argval) if isinstance(one.argval, CodeType) else one.argval)
        for one in dis.get_instructions(code)
    ]


def has_no_output(function: Any, tables: Collection[str]) -> bool:
    """Return whether the function's source shows that it returns only None, and stores no row in ``tables`` either."""
    try:
        # The enclosing block allows a method's indentation, which ``dedent`` cannot remove around multi-line strings.
        source = inspect.getsource(function)
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except OSError, TypeError, SyntaxError, TokenError:
        return False
    is_found = False  # the function may be a lambda, or its file may have changed since the import
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) if name == function.__name__:
                is_found = True
            case ast.Return(value=value) if value and ast.unparse(value) != "None":
                return False
            case (
                ast.Subscript(value=ast.Attribute(attr=name), ctx=ast.Store())
                | ast.Attribute(value=ast.Attribute(attr=name), attr="update" | "setdefault")
            ) if name in tables:
                return False
    return is_found
