"""A message is recognized as new exactly if its previous class could not decode it (SAFETY 94)."""

from collections.abc import Mapping
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, timedelta
from enum import Flag, IntEnum
from types import new_class
from typing import Literal

import pytest

from tauraft.fsm import Command
from tauraft.fsm.codecs.codec import message_schema, pack_bytes
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.declarations.compatibility import describe_message
from tauraft.server.state_machine import beyond_schema
from tauraft.server.state_machine.tables import StoredSchema

OldSize, Size = IntEnum("Size", "S M"), IntEnum("Size", "S M L")
OldMode, Mode = Flag("Mode", "R W"), Flag("Mode", "R W X")
OldPart, Part = (make_dataclass("Part", [("a", int), *more], frozen=True) for more in ([], [("b", int, 0)]))
Other = make_dataclass("Other", [], frozen=True)
Times = tuple[datetime, timedelta, float]


def command(hint):
    body = {"__annotations__": {"value": hint}}
    return dataclass(frozen=True)(new_class("Put", (Command[None],), {"fsm": "test.any"}, lambda one: one.update(body)))


@pytest.mark.parametrize(
    ("old", "new", "known", "added"),
    [
        (OldSize, Size, Size.M, Size.L),
        (OldMode, Mode, Mode.R | Mode.W, Mode.R | Mode.X),
        (Literal["a"], Literal["a", "b"], "a", "b"),
        (Times, Times | None, (datetime(2026, 1, 1, tzinfo=UTC), timedelta(1), 1), None),
        (tuple[OldPart | None, ...], tuple[Part | None, ...], (Part(1), None), (Part(1, 2),)),
        (Mapping[int, OldSize], Mapping[int, Size], {1: Size.S}, {1: Size.L}),
        (
            Mapping[str, OldPart | Other | None],
            Mapping[str, Part | Other | None],
            {"a": Part(1), "b": None},
            {"a": Part(1, 2)},
        ),
    ],
)
def test_only_a_value_that_uses_an_addition_is_beyond_the_stored_schema(old, new, known, added):
    stored = StoredSchema(1, pack_bytes({"command Put": describe_message(message_schema(command(old)))}))
    kind = command(new)
    assert beyond_schema(stored, kind, encode_message(kind(known))) == ""
    assert "Put.value" in beyond_schema(stored, kind, encode_message(kind(added)))
