"""The decorator with which a plugin declares how its rows reach its next version.

``server.state_machine.upgrades.successor`` runs the migrations.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from tauraft.fsm.declarations.hints import parameters_of
from tauraft.records import dataclass

if TYPE_CHECKING:
    from tauraft.fsm import FSM, QueryContext

M = TypeVar("M", bound="Callable[[Any, Any, Any, QueryContext], tuple[Any, Any] | None]")
_MARK: Final = "__tauraft_migrates__"
_WRITTEN: Final = "__tauraft_written_migrations__"


@dataclass(frozen=True, slots=True)
class DeclaredMigration:
    """Says that ``method`` turns each row of the table ``source`` of ``previous`` into a row of ``target``."""

    previous: type[FSM]
    source: str
    target: str
    method: Callable[..., Any]
    discards: bool = False


def migrates(previous: type[FSM], table: str, *, into: str | None = None, discards: bool = False) -> Callable[[M], M]:
    """Mark a method that converts the rows of a table: ``(self, key, row, context) -> (new key, new row)``.

    ``previous`` is the class of the previous version, and ``table`` is one of its tables. The results are stored in
    this version's table ``into``, which defaults to the table of the same name.

    tauraft calls the method once for each row, in key order, and spreads the calls over many log entries. The plugin's
    callers wait meanwhile, and everything else goes on. If the method raises, or returns the same key twice, the
    previous version stays active with all its rows. With ``discards=True``, it may return None to discard a row.

    Every member runs the method, so it must be deterministic: it may not read a clock, draw random numbers, do I/O or
    depend on the order of a set.

    The method may also write to tables that are new in this version, for example to sum up totals. It can read all old
    tables through ``context.read(previous)``. Migrations run in the order of their declaration, and reading a table
    through ``self`` before it is converted raises ``TypeError``. A new version does not inherit migrations.
    """
    if not isinstance(previous, type) or not hasattr(previous, "table_hints") or type(table) is not str:
        raise TypeError("@migrates takes the previous version's class and a table's name: @migrates(Jobs, \"jobs\")")
    if type(discards) is not bool:
        raise TypeError(f"discards must be True or False, got {discards!r}")

    def mark(method: M) -> M:
        declared = DeclaredMigration(previous, table, table if into is None else into, method, discards)
        setattr(method, _MARK, (*getattr(method, _MARK, ()), declared))
        # A method with the same name, or another decorator, can replace this one before the class exists. Only a note
        # in the class body survives that. It is used to report the mistake, and never to run a migration.
        frame = inspect.currentframe()
        caller, frame = frame and frame.f_back, None
        if caller and not caller.f_code.co_flags & inspect.CO_OPTIMIZED and "__qualname__" in (body := caller.f_locals):
            body[_WRITTEN] = (*body.get(_WRITTEN, ()), declared)
        return method

    return mark


def migrations_of(cls: type[FSM]) -> tuple[DeclaredMigration, ...]:
    """Return the migrations of this version, in the order of their declaration. Raises ``TypeError``."""
    methods = {name: one for owner in own_classes(cls) for name, one in vars(owner).items()}
    found: dict[tuple[int, str], DeclaredMigration] = {}
    for name, method in methods.items():
        for declared in getattr(method, _MARK, ()) if inspect.isfunction(method) else ():
            where = f"{cls.__name__}.{name}"
            _check(where, cls, declared)
            if found.setdefault((declared.previous.version, declared.source), declared) is not declared:
                raise TypeError(
                    f"{where}: the table {declared.source} already has a migration. To split a table, return the row "
                    "for one table, and write to the others in the same method"
                )
    return tuple(found.values())


def own_classes(cls: type[FSM]) -> list[type]:
    """Return the class and those of its bases that no earlier version has, with the bases first."""
    versions = [base for base in cls.__mro__ if isinstance(vars(base).get("table_hints"), dict)]
    earlier = {owner for base in versions if vars(base)["version"] < cls.version for owner in base.__mro__}
    return [owner for owner in reversed(cls.__mro__) if owner not in earlier]


def marks_of(value: object) -> tuple[DeclaredMigration, ...]:
    """Return the migrations with which a class attribute is marked, even if it is not a plain function."""
    inner = value.__func__ if type(value) is staticmethod or type(value) is classmethod else None
    marks: tuple[DeclaredMigration, ...] = inspect.getattr_static(value, _MARK, getattr(inner, _MARK, ()))
    return marks


def written_migrations(cls: type[FSM]) -> list[tuple[str, DeclaredMigration]]:
    """Return each use of ``@migrates`` in this version with its method's name, including those that have no effect.

    A mixin's migration is left out if the version overrides it with another migration of the same table.
    """
    found: dict[int, tuple[str, DeclaredMigration]] = {}
    for owner in own_classes(cls):
        own = {id(one): (getattr(one.method, "__name__", ""), one) for one in vars(owner).get(_WRITTEN, ())}
        own |= {id(one): (name, one) for name, value in vars(owner).items() for one in marks_of(value)}
        overrides = {(name, one.source) for name, one in own.values()}
        found = {key: (name, one) for key, (name, one) in found.items() if (name, one.source) not in overrides} | own
    return list(found.values())


def _check(where: str, cls: type[FSM], declared: DeclaredMigration) -> None:
    previous = declared.previous
    if previous.fsm_name != cls.fsm_name or previous.version >= cls.version:
        raise TypeError(f"{where}: {previous.__name__} is not an earlier version of {cls.fsm_name}")
    if declared.source not in previous.table_hints:
        raise TypeError(f"{where}: {previous.__name__} has no table {declared.source!r}")
    is_discarded = declared.target == declared.source and (declared.discards or declared.source in cls.drops)
    if declared.target not in cls.table_hints and not is_discarded:
        raise TypeError(f"{where}: {cls.__name__} has no table {declared.target!r}; name the new table with into=")
    if inspect.iscoroutinefunction(declared.method) or len(parameters_of(declared.method)) != 4:
        raise TypeError(f"{where}: a @migrates method must take (self, key, row, context), and cannot be async")
