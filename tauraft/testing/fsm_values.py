"""Generates the commands and queries that ``check_fsm`` sends.

Purely random values rarely get past a handler's first check, because nobody guesses the id of a reservation. So the
generator also *borrows* values that earlier steps sent, answered or stored. Fresh values come from small sets, so that
commands meet on the same keys.

The generator returns a ``Recipe`` instead of a value. A recipe remembers which step it borrowed from, so it still
builds a matching value after other steps were removed and ids have shifted. That lets ``check_fsm`` shorten a failure.
"""

from __future__ import annotations

import dataclasses
import enum
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any, Final, Literal, TypeAlias, Union

from tauraft.fsm.codec import field_codecs
from tauraft.records import dataclass

MAX_ITEMS: Final = 3  # in a generated collection

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SAMPLES: Final[Mapping[Any, Sequence[Any]]] = {
    str: ("a", "a", "a", "b", "b", "c", "dd", ""),
    bool: (False, True),
    int: (-2, -1, 0, 1, 1, 1, 2, 2, 3, 4, 5, 1_000, 10**12, 10**12),
    float: (0.0, 0.5, 1.0, 30.0, 30.0),
    bytes: (b"", b"x", b"yy"),
    datetime: tuple(_EPOCH + timedelta(seconds=seconds) for seconds in (0, 1.5, 1_700_000_000, 1_700_000_060)),
    type(None): (None,),
}


@dataclass(frozen=True, slots=True)
class Fact:
    """A value that a step sent, answered or stored. ``name`` is the field that it was found in, if any."""

    name: str
    value: Any
    is_answer: bool


Facts: TypeAlias = Mapping[int, Sequence[Fact]]  # by the number of the step
Recipe: TypeAlias = Callable[[Facts], Any]
Samples: TypeAlias = Mapping[Any, Sequence[Any]]  # by type, or by (dataclass, field name)


def facts_in(value: Any, name: str = "", *, is_answer: bool = False) -> Iterator[Fact]:
    """Yield ``value`` and every value nested in it."""
    yield Fact(name, value, is_answer)
    parts: Iterable[tuple[str, Any]] = ()
    if dataclasses.is_dataclass(value):
        parts = [(field.name, getattr(value, field.name)) for field in dataclasses.fields(value)]
    elif isinstance(value, Mapping):
        parts = [(name, part) for pair in value.items() for part in pair]
    elif isinstance(value, tuple | list):
        parts = [(name, part) for part in value]
    elif isinstance(value, frozenset):
        parts = [(name, part) for part in sorted(value, key=repr)]  # independent of this process's hash seed
    for inner, part in parts:
        yield from facts_in(part, inner, is_answer=is_answer)


def constants_in(classes: Iterable[type]) -> list[Any]:
    """Return the short strings and the numbers in the methods of ``classes``. Handlers often compare fields to them."""
    codes = [one.__code__ for kind in classes for one in vars(kind).values() if isinstance(one, types.FunctionType)]
    found = []
    for code in codes:
        for constant in code.co_consts:
            if isinstance(constant, types.CodeType):
                codes.append(constant)
                continue
            for fact in facts_in(constant):
                if type(fact.value) in (int, float) or (type(fact.value) in (str, bytes) and len(fact.value) <= 24):
                    found.append(fact.value)
    return found


@dataclass(frozen=True, slots=True)
class Generator:
    """Draws the recipe of one message.

    ``samples`` are the user's own values, and ``constants`` come from ``constants_in``. ``facts`` holds what the
    earlier steps showed. With probability ``fidelity``, a field looks for its value only in the step ``focus``, so
    that the fields belong together, like the name of a lock and its token.
    """

    random: Random
    samples: Samples
    constants: Sequence[Any]
    facts: Facts
    focus: int | None
    fidelity: float

    def draw(self, hint: Any, name: str = "") -> Recipe:
        """Return a recipe for a value of type ``hint``, for a field called ``name``."""
        random = self.random
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        hint = type(None) if hint is None else hint
        if name and (borrowed := self._borrow(hint, name)):
            return borrowed
        if hint in self.samples:
            return self._one_of(self.samples[hint])
        if hint in _SAMPLES:
            constants = [one for one in self.constants if type(one) is hint]
            return self._one_of(constants if constants and random.random() < 0.2 else _SAMPLES[hint])
        if hint is Any:
            return self.draw(None | bool | int | str | tuple[int, ...] | dict[str, int], name)
        if origin in (Union, types.UnionType):
            return self.draw(random.choice(arguments), name)
        if origin is Literal:
            return self._one_of(arguments)
        if origin in (list, Sequence) or (origin is tuple and arguments[-1:] == (Ellipsis,)):
            items = [self.draw(arguments[0], name) for _ in range(random.randint(0, MAX_ITEMS))]
            return _collect(list if origin is list else tuple, items)
        if origin is tuple:
            return _collect(tuple, [self.draw(one, name) for one in arguments])
        if origin in (Mapping, dict):
            count = random.randint(0, MAX_ITEMS)
            return _collect(dict, [_collect(tuple, [self.draw(one, name) for one in arguments]) for _ in range(count)])
        if isinstance(hint, type) and issubclass(hint, enum.Enum):
            return self._one_of(list(hint))
        kind = origin or hint
        fields = {}
        for field, codec in field_codecs(kind, arguments):
            has_default = (field.default, field.default_factory) != (dataclasses.MISSING, dataclasses.MISSING)
            if (kind, field.name) in self.samples:
                fields[field.name] = self._one_of(self.samples[kind, field.name])
            elif not has_default or random.random() < 0.5:
                fields[field.name] = self.draw(codec.hint, field.name)
        return lambda facts: kind(**{field: recipe(facts) for field, recipe in fields.items()})

    def _one_of(self, values: Sequence[Any]) -> Recipe:
        value = self.random.choice(values)
        return lambda facts: value

    def _borrow(self, kind: Any, name: str) -> Recipe | None:
        """Return a recipe for an earlier value of type ``kind``, or None if a fresh value should be used.

        A value from a field of the same name is the best match. An answer is next, because it is often a new id.
        """
        random = self.random
        is_faithful = self.focus is not None and random.random() < self.fidelity
        found = [
            (step, place, fact)
            for step, facts in self.facts.items()
            if step == self.focus or not is_faithful
            for place, fact in enumerate(facts)
            if type(fact.value) is kind
        ]
        namesakes = [one for one in found if one[2].name == name]
        if is_faithful and namesakes:
            found = namesakes
        elif not found or random.random() < (0.3 if is_faithful else 0.7):
            return None
        step, place, original = random.choices(found, [6 if fact.is_answer else 1 for _, _, fact in found])[0]

        def borrow(facts: Facts) -> Any:
            now = facts.get(step, ())
            return now[place].value if place < len(now) and type(now[place].value) is kind else original.value

        return borrow


def _collect(make: Callable[[list[Any]], Any], parts: Sequence[Recipe]) -> Recipe:
    return lambda facts: make([part(facts) for part in parts])
