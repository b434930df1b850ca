"""Generates two releases of a row type that may run side by side, and values of either."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import field, make_dataclass
from itertools import count
from random import Random
from typing import Any, Literal, NamedTuple

from tauraft.fsm import register_type
from tauraft.fsm.frozen import FrozenMap

_numbers = count()


class Release(NamedTuple):
    hint: Any
    make: Callable[[Random], Any]


Pair = tuple[Release, Release]
_INT = Release(int, lambda random: random.randrange(3))
_STR = Release(str, lambda random: random.choice(["", "a", "B"]))


def edited_type(random: Random, depth: int = 3) -> Pair:
    """Return a type before and after some random edits."""
    if depth == 3 and random.random() < 0.8:
        return _record(random, depth)
    if depth and random.random() < 0.6:
        return random.choice([_record, _record, _container, _container, _tagged])(random, depth)
    return random.choice([_unchanged, _unchanged, _unchanged, _enum, _literal, _widened, _registered])(random)


def _unchanged(random):
    one = random.choice([_INT, _STR, Release(float, lambda random: random.choice([0.0, -0.0, 1.5]))])
    return one, one


def _one_of(hint, values):
    return Release(hint, lambda random: random.choice(values))


def _enum(random):
    base = random.choice([enum.Enum, enum.Flag, enum.IntFlag])
    options = {"boundary": enum.CONFORM} if base is enum.Flag and random.random() < 0.5 else {}
    kinds = [base("Colour", names, **options) for names in ("RED GREEN", "RED GREEN BLUE")]
    return tuple(_one_of(kind, [*kind, *([] if base is enum.Enum else [~kind.RED])]) for kind in kinds)


def _literal(random):
    return _one_of(Literal["open"], ["open"]), _one_of(Literal["open", "held"], ["open", "held"])


def _widened(random):
    return _INT, random.choice([_one_of(int | None, [0, 1, None]), _one_of(int | str, [0, 1, "a"])])


def _registered(random):
    name = f"acme{next(_numbers)}.Code"

    def release(decode, texts):
        kind = type("Code", (str,), {})
        register_type(kind, name=name, stored_as=str, encode=str, decode=lambda text: kind(decode(text)))
        return _one_of(kind, list(map(kind, texts)))

    return release(str, ["a", "B"]), release(str.upper, ["A", "B"])


def _container(random, depth):
    def some(make, random):
        return [make(random) for _ in range(random.randrange(4))]

    wrap = random.choice([
        lambda hint, make: Release(tuple[hint, ...], lambda random: tuple(some(make, random))),
        lambda hint, make: Release(tuple[int, hint], lambda random: (1, make(random))),
        lambda hint, make: Release(Mapping[str, hint], lambda random: FrozenMap(a=make(random), b=make(random))),
        lambda hint, make: Release(Mapping[int, hint], lambda random: FrozenMap(enumerate(some(make, random)))),
        lambda hint, make: Release(frozenset[hint], lambda random: frozenset(some(make, random))),
    ])  # fmt: skip
    pair = edited_type(random, depth - 1)
    return tuple(wrap(*release) for release in pair)


def _tagged(random, depth):
    first, second, third = (_record(random, depth, name) for name in ("Card", "Cash", "Voucher"))

    def union(*members):
        hint = members[0].hint | members[1].hint | members[-1].hint
        return Release(hint, lambda random: random.choice(members).make(random))

    return union(first[0], second[0]), union(first[1], second[1], third[1])


def _record(random, depth, name="Row"):
    parts = [edited_type(random, depth - 1) for _ in range(random.randrange(1, 3))]
    has_defaults = random.choice([(False, False), (True, True), (True, True), (False, True), (True, False)])
    added = [(f"added{place}", int, field(default=0)) for place in range(random.randrange(3))]
    post_init = random.choice([None, None, None, None, _upper_case, _refuse_lower_case])
    slots = random.random() < 0.5

    def release(side):
        fields = [(f"part{place}", pair[side].hint) for place, pair in enumerate(parts)]
        fields += [("text", str, field(default="")) if has_defaults[side] else ("text", str), *added * side]
        members = {"__post_init__": post_init} if side and post_init else {}
        kind = make_dataclass(name, fields, frozen=True, slots=slots, namespace=members)

        def make(random):
            text = _STR.make(random)
            values = [pair[side].make(random) for pair in parts]
            return kind(*values, text.upper() if members else text, *(_INT.make(random) for _ in added * side))

        return Release(kind, make)

    return release(0), release(1)


def _upper_case(self):
    object.__setattr__(self, "text", self.text.upper())


def _refuse_lower_case(self):
    if self.text.islower():
        raise ValueError("the text must be in upper case")
