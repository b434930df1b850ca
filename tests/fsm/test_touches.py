"""Messages declare the names that they touch, and a range of keys is covered by a prefix."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import product
from typing import Any

import pytest

from tauraft.errors import Refused
from tauraft.facade.api_tokens.limits import Limits
from tauraft.fsm import Command, Prefix
from tauraft.fsm.touches import EVERYTHING, touched_by, touched_by_watch
from tauraft_primitives.kv.handle import after_prefix
from tauraft_primitives.queues.messages import ITEMS, items_of


@dataclass(frozen=True, slots=True)
class Move(Command[None], fsm="acme.touches", touches=("source", "targets")):
    source: str
    targets: tuple[str, ...]


def test_touched_by_collects_names_from_string_and_tuple_fields() -> None:
    assert touched_by(Move("a", ("b", "c"))) == ("a", "b", "c")


def test_another_message_does_not_inherit_the_declaration() -> None:
    @dataclass(frozen=True, slots=True)
    class MoveAndLog(Move, fsm="acme.touches"):
        log: str

    assert touched_by(MoveAndLog("a", (), "b")) == (EVERYTHING,)


def test_a_message_may_have_fields_with_the_names_of_the_options() -> None:
    @dataclass(frozen=True, slots=True)
    class Score(Command[None], fsm="acme.touches"):
        touches: int
        only_reads: bool
        player: str

    assert touched_by(Score(1, True, "a")) == (EVERYTHING,)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"fsm": "acme.touches", "touches": "nmae"}, "has no such field"),
        ({"fsm": "acme.touches", "touches": 1}, "must be a field's name"),
        ({"touches": "name"}, "need fsm="),
    ],
)
def test_a_wrong_declaration_is_refused_when_the_class_is_defined(options: dict[str, Any], why: str) -> None:
    with pytest.raises(TypeError, match=why):
        type("Wrong", (Command,), {"__annotations__": {"name": "str"}}, **options)


def test_the_prefix_of_a_range_covers_every_name_in_it() -> None:
    words = ["".join(letters) for size in range(4) for letters in product("abc", repeat=size)]
    for low, high in product(words, words):
        prefix = Prefix.covering(low, high).text
        assert all(name.startswith(prefix) for name in words if low <= name < high), (low, high)


@pytest.mark.parametrize("prefix", ["", "a", "team/", "a\ud7ff"])
def test_the_range_of_a_prefix_gives_that_prefix(prefix: str) -> None:
    assert Prefix.covering(prefix, after_prefix(prefix)) == Prefix(prefix)


def test_a_range_of_tuples_includes_the_name_of_its_upper_bound() -> None:
    assert touched_by_watch(None, ("a/", ""), ("a0", "x")) == Prefix("a")
    assert touched_by_watch(None, ("a", ""), ("a", "x")) == "a"
    assert touched_by_watch(None, ("a", ""), None) == touched_by_watch(7, None, None) == EVERYTHING


def test_a_limited_token_may_watch_the_items_of_its_own_queues_only() -> None:
    limits = Limits(prefixes=("mine/",))
    limits.check_watch(ITEMS, None, *items_of("mine/mail"))
    with pytest.raises(Refused, match="other/mail"):
        limits.check_watch(ITEMS, None, *items_of("other/mail"))
