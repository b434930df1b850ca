"""Types beyond the primitives: how they are stored, and how the unsupported ones are refused."""

import copy
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal, localcontext
from enum import Enum, Flag
from ipaddress import IPv4Address
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypeAliasType, TypeVar
from uuid import UUID

import msgpack
import pydantic
import pytest

from tauraft.errors import CommandFailed, InvalidArgument
from tauraft.fsm import Command, register_type
from tauraft.fsm.checks import Checked, Name
from tauraft.fsm.codecs.codec import CodecError, compile_codec
from tauraft.fsm.codecs.payloads import decode_answer, encode_answer, encode_message
from tauraft.testing import MemoryCluster
from tauraft.util.arrow import table_of
from tests.fsm.plugins_of import message, plugin_of, record
from tests.primitives.harness import Harness

T = TypeVar("T")
ID = UUID(int=7)


class Colour(Enum):
    RED = "red"


class Size(Enum):
    RED = "red"


class Access(Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Card:
    number: str


@dataclass(frozen=True)
class Voucher:
    number: str


@dataclass(frozen=True)
class Box(Generic[T]):
    content: T


@dataclass(frozen=True)
class DayBox(Box[date]):
    pass


class Address(pydantic.BaseModel, frozen=True):
    city: str
    floor: int = 0


register_type(
    Address,
    name="acme.Address",
    stored_as=tuple[str, int],
    encode=lambda address: (address.city, address.floor),
    decode=lambda stored: Address(city=stored[0], floor=stored[1]),
)


@pytest.mark.parametrize(
    ("hint", "value", "stored"),
    [
        (Decimal, Decimal("1.50"), "1.50"),
        (Decimal, Decimal("-1E+30"), "-1E+30"),
        (UUID, ID, ID.bytes),
        (date, date(1, 1, 2), 2),
        (time, time(0, 0, 1, 5), 1_000_005),
        (timedelta, timedelta(microseconds=-1), [-1, 86_399_999_999]),
        (timedelta, timedelta.max, [999_999_999, 86_399_999_999]),
        (NewType("UserId", int), 5, 5),
        (TypeAliasType("Pair", tuple[T, T], type_params=(T,))[date], (date.min, date.min), [1, 1]),
        (Annotated[int, "a note"], 5, 5),
        (Colour | None, Colour.RED, "red"),
        (Access | None, Access.READ | Access.WRITE, 3),
        (Literal[Colour.RED], Colour.RED, "red"),
        (Sequence[int] | None, (1, 2), [1, 2]),
        (Card | Voucher | None, Voucher("v"), ["Voucher", ["v"]]),
        (Card | Voucher | None, None, None),
        (Colour | Size, Size.RED, ["Size", "red"]),
        (date | datetime, datetime(1970, 1, 1, tzinfo=UTC), ["datetime", 0]),
        (Decimal | str, "1", ["str", "1"]),
        (frozenset[str], frozenset("ba"), ["a", "b"]),
        (Mapping[str, int], {"a": 2, "b": 1}, {"a": 2, "b": 1}),
        (Mapping[int, Card], {2: Card("x"), 10: Card("y")}, [[2, ["x"]], [10, ["y"]]]),
        (Box[Box[int]], Box(Box(1)), [[1]]),
        (DayBox, DayBox(date.min), [1]),
        (Address | None, Address(city="Oslo"), ["Oslo", 0]),
    ],
)
def test_a_value_has_its_documented_stored_form_and_survives_a_snapshot(hint, value, stored):
    assert msgpack.unpackb(compile_codec(hint).encode(value)) == stored
    plugin = plugin_of(hint)
    replica = Harness(plugin.Things)
    answer = replica.open().run(plugin.Put(value)).value
    replica.restore()
    assert answer == value == replica.query(plugin.Get())
    assert isinstance(answer, type(value)) and isinstance(replica.query(plugin.Get()), type(value))


@pytest.mark.slow
def test_everyday_types_have_their_own_types_in_sql():
    cells = {
        "price": (Decimal, Decimal("19.99"), "DECIMAL(38,18)", Decimal("19.99")),
        "huge": (Decimal, Decimal("1E+30"), "DECIMAL(38,18)", None),
        "id": (UUID, ID, "UUID", ID),
        "day": (date, date(2026, 2, 28), "DATE", date(2026, 2, 28)),
        "opens": (time, time(9, 30, 0, 1), "TIME", time(9, 30, 0, 1)),
        "lasts": (timedelta, timedelta(days=-40, microseconds=1), "INTERVAL", timedelta(days=-40, microseconds=1)),
        "colour": (Colour | None, Colour.RED, "VARCHAR", "red"),
        "tags": (frozenset[str], {"b", "a"}, "VARCHAR[]", ["a", "b"]),
        "stock": (Mapping[UUID, int], {ID: 3}, "MAP(UUID, BIGINT)", {ID: 3}),
        "paid": (Card | Voucher, Card("1"), "JSON", '{"type":"Card","value":{"number":"1"}}'),
        "home": (Address, Address(city="Oslo"), 'STRUCT("_0" VARCHAR, "_1" BIGINT)', {"_0": "Oslo", "_1": 0}),
    }
    row = record("Row", *[(name, cell[0]) for name, cell in cells.items()])
    plugin = plugin_of(row)
    with MemoryCluster(plugins=[plugin.Things]) as cluster:
        cluster.submit(plugin.Put(row(*[cell[1] for cell in cells.values()])))
        for name, (_, _, sql_type, in_sql) in cells.items():
            assert tuple(cluster.sql(f"SELECT typeof({name}), {name} FROM acme_things_rows")[0]) == (sql_type, in_sql)


def test_mappings_and_sets_in_a_row_are_ordered_and_cannot_be_changed():
    plugin = plugin_of(tuple[Mapping[str, int], frozenset[str]])
    replica, words = Harness(plugin.Things), [f"w{number:02}" for number in range(30)]
    replica.open().run(plugin.Put((dict.fromkeys(reversed(words), 1), set(words))))
    mapping, members = replica.query(plugin.Get())
    assert list(mapping) == list(members) == words
    for change in (mapping.clear, lambda: mapping.update(a=1), lambda: mapping.__setitem__("a", 1)):
        with pytest.raises(TypeError, match="cannot be modified"):
            change()
    assert pickle.loads(pickle.dumps((mapping, members))) == copy.deepcopy((mapping, members)) == (mapping, members)


def test_the_bytes_of_a_decimal_do_not_depend_on_the_decimal_context():
    with localcontext(capitals=0, prec=2):
        assert compile_codec(Decimal).pack(Decimal("1.2345E+30")) == "1.2345E+30"


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Decimal, 1.5), (Decimal, Decimal("NaN")), (date, datetime.now(UTC)), (time, time(tzinfo=UTC)), (UUID, str(ID))],
)
def test_a_value_that_would_not_come_back_unchanged_is_refused(hint, value):
    with pytest.raises(TypeError, match="expected"):
        compile_codec(hint).pack(value)


@pytest.mark.parametrize(
    "hint", [Decimal, UUID, date, time, timedelta, Card | Voucher, Mapping[int, int], frozenset[int]]
)
@pytest.mark.parametrize("packed", ["x", b"x", -1, [[]], [2**62, 0], ["Cash", []], {"a": 1}, None])
def test_bytes_of_another_type_are_a_codec_error(hint, packed):
    if (hint, packed) != (frozenset[int], [2**62, 0]):
        with pytest.raises(CodecError):
            compile_codec(hint).unpack(packed)
    else:
        assert compile_codec(hint).unpack(packed) == {0, 2**62}


class Point(NamedTuple):
    x: int


@pytest.mark.parametrize(
    ("hint", "remedy"),
    [
        (set[int], "use frozenset"),
        (list[int], "use tuple instead of list"),
        (dict[str, int], "Mapping instead of dict"),
        (tuple, "does not say what it contains"),
        (complex, "register_type"),
        (Point, "use a frozen dataclass"),
        (Box, "type parameter without a value"),
        (Box[int] | Box[str], "wrap each in a frozen dataclass"),
        (frozenset[Mapping[str, int]], "must be hashable"),
    ],
)
def test_an_unsupported_type_is_refused_with_its_field_and_the_remedy(hint, remedy):
    with pytest.raises(TypeError, match=rf"\.details\b.*{remedy}"):
        plugin_of(record("Row", ("details", hint)))


def test_a_union_with_any_takes_every_plain_value():
    codec = compile_codec(Any | None)
    assert [codec.decode(codec.encode(value)) for value in (None, True, 1, "a", (1,))] == [None, True, 1, "a", (1,)]


def test_a_default_that_is_not_finite_is_left_out_like_any_other():
    limit = record("Limit", ("most", float, field(default=float("inf"))))
    assert compile_codec(limit).pack(limit()) == [] and compile_codec(limit).pack(limit(1.0)) == [1.0]


def test_a_registered_type_whose_conversion_loses_something_is_refused():
    class Lossy(pydantic.BaseModel, frozen=True):
        kept: int
        lost: int = 0

    register_type(Lossy, name="acme.Lossy", stored_as=int, encode=lambda one: one.kept, decode=lambda n: Lossy(kept=n))
    assert compile_codec(Lossy).pack(Lossy(kept=1)) == 1
    with pytest.raises(TypeError, match="encoding and then decoding it gives a different value"):
        compile_codec(Lossy).pack(Lossy(kept=1, lost=2))


def test_a_registered_type_that_is_mutable_cannot_be_a_row():
    class Draft(pydantic.BaseModel):
        text: str

    register_type(Draft, name="acme.Draft", stored_as=str, encode=lambda one: one.text, decode=lambda t: Draft(text=t))
    with pytest.raises(TypeError, match="could change after it was stored"):
        plugin_of(Draft)


@pytest.mark.parametrize(
    ("cls", "name", "stored_as", "why"),
    [
        (Address, "acme.Again", str, "already registered"),
        (Decimal, "acme.Decimal", str, "supported without registration"),
        (IPv4Address, "Ip", str, "must have the form .owner.Type."),
        (IPv4Address, "acme.Ip", complex, "stored_as of IPv4Address"),
    ],
)
def test_a_wrong_registration_names_its_cause(cls, name, stored_as, why):
    with pytest.raises(TypeError, match=why):
        register_type(cls, name=name, stored_as=stored_as, encode=str, decode=str)


@dataclass(frozen=True)
class Cents:
    amount: int

    def __post_init__(self):
        object.__setattr__(self, "amount", self.amount * 100)


@dataclass(frozen=True, init=False)
class Swapped:
    low: int
    high: int

    def __init__(self, high, low):
        object.__setattr__(self, "low", low)
        object.__setattr__(self, "high", high)


@pytest.mark.parametrize("value", [Cents(5), Swapped(low=1, high=9)])
def test_a_message_that_would_arrive_with_other_values_is_not_sent(value):
    pay = message("Pay", Command[None], ("values", tuple[type(value), ...]))
    with pytest.raises(TypeError, match=r"would change Pay\.values|Pay\.values: cannot store this Swapped"):
        encode_message(pay((value,)))


def test_an_answer_is_not_converted_a_second_time():
    ask = message("Ask", Command[Cents])()
    assert decode_answer(ask, encode_answer(ask, Cents(5))).amount == 500


@pytest.mark.parametrize("hint", [TypeAliasType("Title", Name), NewType("Title", Name) | None])
def test_the_check_of_a_field_is_found_behind_an_alias(hint):
    rename = record("Rename", ("title", hint), ("count", Annotated[int, "only a note"]), bases=(Checked,))
    assert rename("a", 1).title == "a"
    with pytest.raises(InvalidArgument, match="title must not be empty"):
        rename("", 1)


def test_a_frozen_model_with_a_list_in_it_cannot_be_stored():
    class Tagged(pydantic.BaseModel, frozen=True):
        tags: list[str]

    register_type(
        Tagged,
        name="acme.Tagged",
        stored_as=list[str],
        encode=lambda one: one.tags,
        decode=lambda tags: Tagged(tags=tags),
    )
    plugin = plugin_of(Tagged)
    with pytest.raises(CommandFailed, match="TypeError"):
        _ = Harness(plugin.Things).open().run(plugin.Put(Tagged(tags=["a"]))).value


@pytest.mark.parametrize(("hint", "default"), [(Decimal, 0), (date, None)])
def test_a_default_of_the_wrong_type_is_refused_when_the_plugin_is_defined(hint, default):
    with pytest.raises(TypeError, match="the field 'due' has a default of the wrong type"):
        plugin_of(record("Loan", ("due", hint, field(default=default))))


def test_nested_uuids_reach_arrow_as_text():
    table = table_of(["ids", "stock"], ["UUID[]", "MAP(UUID, BIGINT)"], [([ID], {ID: 1})])
    assert table.to_pylist() == [{"ids": [str(ID)], "stock": [(str(ID), 1)]}]
