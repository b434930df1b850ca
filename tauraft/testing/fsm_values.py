"""Generates the commands and queries that ``check_fsm`` sends, from their schemas.

Purely random values rarely get past a handler's first check, because nobody guesses the id of a reservation. So the
generator also *borrows* values that earlier steps sent, answered or stored. Fresh values come from small sets, so that
different commands often use the same keys.

The generator returns a ``Recipe`` instead of a value. A recipe remembers which step it borrowed from, so it still
builds a matching value after other steps were removed and ids have shifted. That lets ``check_fsm`` shorten a failure.
"""

from __future__ import annotations

import dataclasses
import types
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Flag
from functools import reduce
from operator import or_
from random import Random
from typing import Any, Final, NewType, TypeAlias
from uuid import UUID

from tauraft.fsm.codecs.registrations import registered
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.frozen import OrderedFrozenSet
from tauraft.fsm.methods import functions_of
from tauraft.fsm.schema import (
    Custom,
    Enumeration,
    FixedTuple,
    Map,
    OneOf,
    Record,
    Repeated,
    Scalar,
    ScalarName,
    Schema,
    Union,
    Untyped,
)
from tauraft.records import dataclass

MAX_ITEMS: Final = 3  # the maximum length of a generated collection

# The times are close to the check's wall clock, which starts on 14 November 2023. A value that is listed twice is
# chosen more often.
_SCALARS: Final[Mapping[ScalarName, Sequence[Any]]] = {
    "None": (None,),
    "bool": (False, True),
    "int": (-2, -1, 0, 1, 1, 1, 2, 2, 3, 4, 5, 1_000, 10**12, 10**12),
    "float": (0.0, 0.5, 1.0, 30.0, 30.0),
    "str": ("a", "a", "a", "b", "b", "c", "dd", ""),
    "bytes": (b"", b"x", b"yy"),
    "datetime": tuple(datetime.fromtimestamp(seconds, UTC) for seconds in (0, 1.5, 1_700_000_000, 1_700_000_060)),
    "date": (date(1970, 1, 1), date(2023, 11, 14), date(2023, 11, 15), date(2024, 2, 29)),
    "time": (time.min, time(9, 30), time.max),
    "timedelta": tuple(timedelta(seconds=seconds) for seconds in (-1, 0, 0.5, 30, 30, 86_400)),
    "Decimal": tuple(map(Decimal, ("-1", "0", "0.01", "1", "1.50", "19.99", "1000"))),
    "UUID": (UUID(int=1), UUID(int=1), UUID(int=2), UUID(int=3)),
}
_CONTAINERS: Final = {"tuple": tuple, "Sequence": tuple, "list": list, "frozenset": OrderedFrozenSet}
_PLAIN_VALUE: Final = schema_of(None | bool | int | str | tuple[int, ...] | dict[str, int])


@dataclass(frozen=True, slots=True)
class Fact:
    """A value seen in a message, an answer or a stored row during a test, which later messages can reuse.

    ``name`` is the field that the value was found in, if any.
    """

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
    if custom := registered(type(value)):
        parts = [(name, custom.encode(value))]
    elif dataclasses.is_dataclass(value):
        parts = [(field.name, getattr(value, field.name)) for field in dataclasses.fields(value)]
    elif isinstance(value, Mapping):
        parts = [(name, part) for pair in value.items() for part in pair]
    elif isinstance(value, tuple | list):
        parts = [(name, part) for part in value]
    elif isinstance(value, frozenset):
        parts = [(name, part) for part in sorted(value, key=repr)]  # independent of this process's hash seed
    for inner, part in parts:
        yield from facts_in(part, inner, is_answer=is_answer)


def checked_samples(samples: Mapping[Any, Iterable[Any]]) -> Samples:
    """Validate the ``samples`` argument of ``check_fsm``, and convert its keys to the form that the generator uses."""
    checked = {}
    for key, values in samples.items():
        if isinstance(key, tuple) and len(key) == 2 and dataclasses.is_dataclass(key[0]):
            if key[1] not in [field.name for field in dataclasses.fields(key[0])]:
                raise ValueError(f"samples: the dataclass {key[0]!r} has no field {key[1]!r}")
        # A NewType is refused because it cannot be distinguished from its base type.
        elif isinstance(key, str | tuple | NewType):
            raise TypeError(f"samples: a key must be a class or (dataclass, field name), got {key!r}")
        listed = () if isinstance(values, str | bytes) else tuple(values)
        if not listed:
            raise ValueError(f"samples: {key!r} needs a list of at least one value, got {values!r}")
        checked[key if isinstance(key, tuple | type) else _key_of(schema_of(key))] = listed
    return checked


def constants_in(classes: Iterable[type]) -> list[Any]:
    """Return the short strings and the numbers in the methods of ``classes``. Handlers often compare fields to them."""
    codes = [one.__code__ for kind in classes for one in functions_of(kind)]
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
    """Generates the field values of one test message.

    Values come from the user's ``samples``, from ``constants`` in the handlers' code, and from ``facts``, the values
    seen in earlier steps of the test.

    Some fields must match each other, like the name of a lock and its token. ``focus`` therefore selects one earlier
    step. With probability ``fidelity``, a field may reuse only the values seen in that step.
    """

    random: Random
    samples: Samples
    constants: Sequence[Any]
    facts: Facts
    focus: int | None
    fidelity: float

    def draw(self, schema: Schema, name: str = "") -> Recipe:
        """Choose how to generate the field ``name`` of type ``schema``, and return that choice as a ``Recipe``."""
        random, key = self.random, _key_of(schema)
        if name and (borrowed := self._borrow(key, name)):
            return borrowed
        if key in self.samples:
            return self._one_of(self.samples[key])
        match schema:
            case Scalar():
                constants = [one for one in self.constants if type(one) is schema.cls]
                return self._one_of(constants if constants and random.random() < 0.2 else _SCALARS[schema.name])
            case Untyped():
                return self.draw(_PLAIN_VALUE, name)
            case OneOf():
                return self._one_of(schema.values)
            case Enumeration():
                members: list[Any] = list(schema.cls.__members__.values())
                if issubclass(schema.cls, Flag):
                    members += [schema.cls(0), reduce(or_, members, schema.cls(0))]
                return self._one_of(members)
            case Union():
                return self.draw(random.choice(schema.parts), name)
            case FixedTuple():
                return _collect(tuple, [self.draw(part, name) for part in schema.parts])
            case Repeated():
                items = [self.draw(schema.item, name) for _ in range(random.randint(0, MAX_ITEMS))]
                return _collect(_CONTAINERS[schema.spelling], items)
            case Map():
                pair = FixedTuple((schema.key, schema.value))
                return _collect(dict, [self.draw(pair, name) for _ in range(random.randint(0, MAX_ITEMS))])
            case Record():
                return self._record(schema)
            case Custom():
                stored, decode = self.draw(schema.stored, name), schema.decode
                return lambda facts: decode(stored(facts))
        raise NotImplementedError(f"check_fsm cannot generate values for {type(schema).__name__}")

    def _record(self, schema: Record) -> Recipe:
        fields = {}
        for field in schema.fields:
            if (schema.cls, field.name) in self.samples:
                fields[field.name] = self._one_of(self.samples[schema.cls, field.name])
            elif not field.has_default or self.random.random() < 0.5:
                fields[field.name] = self.draw(field.schema, field.name)
        return lambda facts: schema.cls(**{name: recipe(facts) for name, recipe in fields.items()})

    def _one_of(self, values: Sequence[Any]) -> Recipe:
        if not values:  # an enum without members
            return _no_value
        value = self.random.choice(values)
        return lambda facts: value

    def _borrow(self, kind: Any, name: str) -> Recipe | None:
        """Return a ``Recipe`` that reuses a value of type ``kind`` from an earlier step, or None to use a fresh value.

        Values from a field called ``name`` are preferred. Values that the state machine returned are also more likely
        to be chosen, because they are often new ids.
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


def _no_value(facts: Facts) -> Any:
    raise ValueError(
        "cannot generate a test message, because one of its fields has no values to choose from, such as an enum "
        "without members"
    )


def _key_of(schema: Schema) -> Any:
    """Return the Python class that ``schema`` describes, or ``schema`` itself for types such as unions and lists.

    ``Generator`` uses the result to look up known values of that type.
    """
    return schema.cls if isinstance(schema, Scalar | Enumeration | Record | Custom) else schema
