"""Chooses the values with which ``search`` fills messages, so that they fall on both sides of an edited limit."""

from __future__ import annotations

import dis
import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from random import Random
from types import CodeType
from typing import Any, Final

from tauraft.fsm.schema import Repeated, Scalar, Schema
from tauraft.testing.fsm_values import Generator, Recipe, facts_in

MAX_LENGTH: Final = 300  # of a generated string or tuple
_TEXTS: Final[Sequence[Callable[[str], str]]] = (
    str.upper,
    str.title,
    " {}".format,
    "{} ".format,
    "{}/b".format,
    "{}-1".format,
    "{}é".format,
    "{} b".format,
    "1{}".format,
)
_DAYS: Final = tuple(timedelta(days=days) for days in (1, -1, 4, 5, 17, 47))
_STEPS: Final[Mapping[type, Sequence[Any]]] = {
    int: (1, -1),
    float: (0.25, -0.25, 0.1),
    Decimal: tuple(map(Decimal, ("0.01", "-0.01", "0.005", "1"))),
    timedelta: (timedelta(microseconds=1), timedelta(microseconds=-1), timedelta(seconds=1), timedelta(days=1)),
    date: _DAYS,
    datetime: (*_DAYS, timedelta(hours=9), timedelta(seconds=1)),
}


class Literals:
    """The literals in the released and the edited code, with the amounts and durations that each may stand for."""

    def __init__(self, released: Mapping[str, str], edited: Mapping[str, str]) -> None:
        before, after = _literals_in(released), _literals_in(edited)
        self._all = [list(_readings(value)) for _, value in before | after]
        self._edited = [list(_readings(value)) for _, value in (before - after) + (after - before)]

    def choose(self, random: Random) -> list[Any]:
        """Choose a few for one sequence. A small choice makes it likely that several steps use the same value."""
        some = random.sample(self._all, min(len(self._all), random.choice((2, 6, 40))))
        edited = random.sample(self._edited, min(len(self._edited), 3))
        return [value for values in [*some, *edited * (1 + len(some) // 2)] for value in values]


class EdgeGenerator(Generator):
    """Also tries the neighbours of a value, other spellings of a string, and long tuples."""

    __slots__ = ()

    def draw(self, schema: Schema, name: str = "") -> Recipe:
        recipe, random = Generator.draw(self, schema, name), self.random
        if isinstance(schema, Repeated) and schema.spelling != "frozenset" and random.random() < 0.1:
            length = random.choice([6, *(one for one in self.constants if type(one) is int and 0 < one < MAX_LENGTH)])
            items = [self.draw(schema.item, name) for _ in range(length + random.randrange(2))]
            return lambda facts: type(recipe(facts))(item(facts) for item in items)
        if not isinstance(schema, Scalar) or schema.cls in self.samples:
            return recipe
        if schema.cls is str:
            change = random.choice(_TEXTS) if random.random() < 0.08 else str
            return lambda facts: change(recipe(facts))
        if schema.cls not in _STEPS:
            return recipe
        literals = [one for one in self.constants if type(one) is schema.cls]
        if literals and random.random() < 0.15:
            recipe = self._one_of(literals)
        if (chance := random.random()) < 0.2:
            step = random.choice(_STEPS[schema.cls])
            return lambda facts: recipe(facts) + step
        if chance < 0.25 and schema.cls in (int, float, Decimal):
            factor = random.choice((-1, 2, 7, 33, 101))
            return lambda facts: recipe(facts) * factor
        return recipe


def _literals_in(files: Mapping[str, str]) -> Counter[tuple[type, Any]]:
    """Count literals by type and value. Compiling them also computes the likes of ``10**8``."""
    codes = [compile(text, path, "exec", dont_inherit=True) for path, text in files.items()]
    found = Counter[tuple[type, Any]]()
    for code in codes:
        codes += [one for one in code.co_consts if isinstance(one, CodeType)]
        values = [fact.value for one in code.co_consts for fact in facts_in(one)] + list(_small_ints(code))
        for value in values:
            is_text = type(value) in (str, bytes) and len(value) <= 40 and code.co_flags & inspect.CO_NEWLOCALS
            if type(value) in (int, float) or is_text or (type(value) is str and _is_assigned(value, files)):
                found[type(value), value] += 1
    return found


def _small_ints(code: CodeType) -> Iterator[int]:
    """Yield the integers that Python 3.14 and later keep in instructions instead of constants."""
    return (one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_SMALL_INT")


def _is_assigned(text: str, files: Mapping[str, str]) -> bool:
    """Return whether a string outside a function is a literal. The others are names that the compiler has added."""
    return len(text) <= 40 and any(repr(text) in source for source in files.values())


def _readings(value: Any) -> Iterator[Any]:
    yield value
    with suppress(ArithmeticError):
        if (number := Decimal(str(value))).is_finite():
            yield number
    if type(value) is int and 0 < value <= 1_000_000:
        yield float(value)
        yield timedelta(seconds=value)
        yield from (timedelta(**{unit: value}) for unit in ("minutes", "hours", "days") if value <= 400)
        for length in (value, value + 1) if 2 < value < MAX_LENGTH else ():
            yield from ("a" * length, b"x" * length)
