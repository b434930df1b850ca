"""Keeps a third-party state machine from holding state outside its tables (SAFETY 113).

Followers run no handlers, and the leader may undo an attempt, so such state would be wrong. A call that changes an
attribute therefore fails, and the attribute is put back. The caches of ``functools`` are emptied around each call
instead, because they may hold constants. Below cluster level 8, every member runs the handlers and must get the results of
earlier releases, so a change only causes a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, cached_property
from typing import Any, Final, TypeVar

from tauraft.fsm.declarations.mutations import MutationWatch, Sample
from tauraft.util.logs import get_logger

R = TypeVar("R")
_CACHED_FUNCTION: Final = type(cache(id))


class StateOutsideTables(TypeError):
    """A plugin's code has changed an attribute of its state machine."""

    def __init__(self, fsm: object, verb: str, name: str) -> None:
        super().__init__(
            f"{type(fsm).__name__} {verb} self.{name}, but other members never see that, and a rollback does not undo "
            "it; keep the value in a table, compute it in each call, or set a constant in __init__"
        )


class StateGuard:
    """Guards the attributes of ``fsm``, except for those that the class ``base`` defines. Create it after ``__init__``.

    It keeps no reference to ``fsm``, because a cycle would keep the tables of a replaced state in memory.
    """

    def __init__(self, fsm: object, base: type) -> None:
        self._base = base
        self._is_strict = False  # whether a call is running in which a change is an error
        self._is_undoing = False
        self._tolerated: Sample = []  # the attributes that were changed with only a warning
        self._warned: set[str] = set()
        self._spoiled = ""  # an attribute that could not be put back
        declared = {name: one for owner in reversed(type(fsm).__mro__) for name, one in vars(owner).items()}
        self._properties = {name for name, one in declared.items() if issubclass(type(one), property)}
        self._cached_properties = {name for name, one in declared.items() if issubclass(type(one), cached_property)}
        self._declared_caches = list(_caches_among(declared))
        self._note_attributes(fsm)

    def guarding(self, handler: Callable[..., R], is_strict: Callable[[], bool]) -> Callable[..., R]:
        """Wrap a function whose first argument is the state machine. ``is_strict`` says if a change is an error now."""

        def guarded(fsm: object, *arguments: Any) -> R:
            outer, self._is_strict = self._is_strict, is_strict()
            try:
                if self._is_strict and (self._tolerated or self._spoiled or self._has_caches):
                    self._begin_strictly(fsm)
                before = self._watch.sample(fsm)
                try:
                    return handler(fsm, *arguments)
                finally:
                    if before or self._has_caches or len(vars(fsm)) != len(self._names):
                        self._end(fsm, before)
            finally:
                self._is_strict = outer

        return guarded

    def check_assignment(self, fsm: object, name: str) -> None:
        """Refuse an assignment to an attribute or its deletion, or warn of it."""
        if self._is_undoing or name in self._properties or name in self._cached_properties:
            return  # a property's setter may write to a table
        if self._is_strict:
            raise StateOutsideTables(fsm, "assigns to", name)
        self._tolerate(fsm, "assigns to", [(None, name, None, None)])

    def _note_attributes(self, fsm: object) -> None:
        self._names = set(vars(fsm))
        self._caches = [*self._declared_caches, *_caches_among(vars(fsm))]
        self._has_caches = bool(self._caches or self._cached_properties)
        self._watch = MutationWatch(fsm, self._base)

    def _begin_strictly(self, fsm: object) -> None:
        if self._tolerated:
            self._undo(fsm, self._tolerated)
            self._tolerated = []
        if self._spoiled:
            error = StateOutsideTables(fsm, "has changed", self._spoiled)
            error.add_note("the change cannot be undone, so this member cannot run the plugin until it restarts")
            raise error
        self._empty_caches(fsm)

    def _end(self, fsm: object, before: Sample) -> None:
        if self._is_strict:
            self._empty_caches(fsm)
        changed = self._watch.changed(fsm, before)
        if len(vars(fsm)) != len(self._names):  # something has bypassed ``check_assignment``
            added = sorted(vars(fsm).keys() - self._names - self._cached_properties)
            self._names = set(vars(fsm))
            changed += [(None, one, None, None) for one in added if one.isidentifier() and not hasattr(self._base, one)]
        if changed and self._is_strict:
            self._undo(fsm, changed)
            raise StateOutsideTables(fsm, "changes", changed[0][1])
        if changed:
            self._tolerate(fsm, "changes", changed)

    def _tolerate(self, fsm: object, verb: str, changed: Sample) -> None:
        for one in changed:
            if not any(one[:2] == earlier[:2] for earlier in self._tolerated):
                self._tolerated.append(one)
            if one[1] not in self._warned:
                self._warned.add(one[1])
                warn_of_state(fsm, verb, one[1])

    def _empty_caches(self, fsm: object) -> None:
        for name in self._cached_properties:
            vars(fsm).pop(name, None)
        for cached in self._caches:
            cached.cache_clear()

    def _undo(self, fsm: object, changed: Sample) -> None:
        """Put back the attributes of classes, and give those of the instance the values that a new instance has."""
        for owner, name, value, _ in changed:
            if owner is None:
                vars(fsm).pop(name, None)
            else:
                setattr(owner, name, value)
        self._is_undoing = True
        try:
            with suppress(Exception):  # it has worked once, and a missing attribute fails the calls that need it
                type(fsm).__init__(fsm)
        finally:
            self._is_undoing = False
        for _, name, _, _ in self._watch.changed_in_place(
            fsm, changed
        ):  # a container that ``__init__`` does not create
            self._spoiled = name
        self._note_attributes(fsm)


def _caches_among(attributes: dict[str, Any]) -> Iterator[Any]:
    """Yield the methods that ``lru_cache`` or ``cache`` has wrapped, also inside a property."""
    for one in attributes.values():
        function = one.fget if issubclass(type(one), property) else one
        if type(function) is _CACHED_FUNCTION:
            yield function


def warn_of_state(fsm: Any, verb: str, name: str) -> None:
    get_logger("tauraft.plugins").warning(
        "%s %s self.%s while it runs. Such a value is not replicated, and from cluster level 8 on, a handler that does "
        "this fails; keep all state in tables",
        fsm.fsm_name,
        verb,
        name,
    )
