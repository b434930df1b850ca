from __future__ import annotations

import dataclasses
import functools
import inspect
import typing
from typing import Annotated, ClassVar, Generic, TypeVar

import pytest

from tauraft.fsm.declarations.hints import hint_of, parameters_of
from tauraft.server.state_machine.registry import load_plugins

T = TypeVar("T")
Name = Annotated[str, "a name"]
Alias = int | None
Later = tuple["Above", ...]


class Above(Generic[T]):
    number: int
    Number = int


class Odd(Above[str]):
    bytes: bytes = b""
    kind: Number  # noqa: F821 - defined in the base class, where ``typing`` does not look either
    own: Own
    name: Name
    names: tuple[Name, ...]
    alias: Alias
    nothing: None
    text: "str"  # noqa: UP037
    shared: ClassVar[int] = 0
    free: T
    maybe: Name | None
    later: Later
    parts: tuple[int, None]
    nested: dict[str, tuple[Own, ...]] | None

    class Own:
        pass


def test_hint_of_matches_get_type_hints():
    for name in Odd.__annotations__:
        alone = type("Alone", Odd.__mro__[1:], {**vars(Odd), "__annotations__": {name: Odd.__annotations__[name]}})
        try:
            expected = typing.get_type_hints(alone)[name]
        except NameError:
            with pytest.raises(NameError):
                hint_of(Odd, name)
        else:
            assert hint_of(Odd, name) == expected, name
    assert hint_of(Odd, "number") is int


def test_hint_of_matches_get_type_hints_for_bundled_messages_and_state_machines():
    registry = load_plugins()
    machines = [registry.class_of(name, version) for name, version, _ in registry.supported()]
    messages = {kind for machine in machines for kind in machine.messages()}
    assert len(messages) > 100
    for kind in [*machines, *messages]:
        hints = typing.get_type_hints(kind)
        names = [field.name for field in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else hints
        assert {name: hint_of(kind, name) for name in names} == {name: hints[name] for name in names}


def plain(self, one, two=1, *, three):
    yield from (one, two, three)


def test_parameters_of_matches_inspect_signature():
    @functools.wraps(plain)
    def wrapped(*arguments, **named):
        return plain(*arguments, **named)

    def many(self, *others, last=1):
        return others

    for function in (plain, wrapped, many, functools.partial(plain, 1), len, Odd().__init__):
        assert parameters_of(function) == tuple(inspect.signature(function).parameters)
