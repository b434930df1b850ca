"""Tests that ``tauraft.records.dataclass`` builds the same classes as the standard library's ``dataclass``."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import pickle
from dataclasses import InitVar, field
from typing import ClassVar, Generic, TypeVar

import pytest

from tauraft import records

T = TypeVar("T")
ABOVE = {"__annotations__": {"text": "str"}}


@records.dataclass(frozen=True, slots=True)
class Row:
    name: str
    count: int = 0


def made_by(dataclass):
    class Empty:
        pass

    class Plain:
        name: str
        count: int
        values: tuple[int, ...] = ()
        assign: bytes = b""
        a0: int = 7
        limit: ClassVar[int] = 3

        def twice(self):
            return 2 * self.count

    class Checked(Generic[T]):
        """A class with its own docstring."""

        count: int

        def __post_init__(self):
            if self.count < 0:
                raise ValueError("less than nothing")

    class OwnEquality:
        count: int

        def __eq__(self, other):
            return True

        __hash__ = None

    class OwnText:
        secret: str

        def __repr__(self):
            return "hidden"

    class WithFunction:
        call: object = made_by

    class WithFactory:
        values: list[int] = field(default_factory=list)

    class WithMetadata:
        name: str = field(metadata={"level": 3})
        count: int = field(default=2, metadata={"level": 4})
        factories: tuple[int, ...] = field(default_factory=tuple)

    class BelowFactory(
        dataclass(frozen=True, slots=True)(type("Above", (), dict(ABOVE, text=field(default_factory=str))))
    ):
        count: int = 0

    class NotCompared:
        count: int = field(default=0, compare=False)

    class NotShown:
        count: int = field(default=0, repr=False)

    class WithInitVar:
        count: int
        start: InitVar[int] = 3

    class WithSelf:
        self: int

    class Below(dataclass(frozen=True, slots=True)(type("Above", (), {"__annotations__": {"name": "str"}}))):
        count: int = 0

    class Again(Row):
        count: int = 5

    return [dataclass(frozen=True, slots=True)(one) for one in list(locals().values())[1:] if isinstance(one, type)]


ARGUMENTS = {
    "Empty": [()],
    "Plain": [("a", 1), ("a", 2), ("a", 1, (2,), b"x", 9), ("a", 1, (), b"", 8)],
    "Checked": [(0,), (1,)],
    "OwnEquality": [(0,), (1,)],
    "OwnText": [("a",), ("b",)],
    "WithFunction": [(), (made_by,), (len,)],
    "WithFactory": [(), ([1],)],
    "WithMetadata": [("a",), ("a", 2, ()), ("a", 3, (1,))],
    "BelowFactory": [(), ("", 0), ("a", 1)],
    "NotCompared": [(1,), (2,)],
    "NotShown": [(1,), (2,)],
    "WithInitVar": [(1,)],
    "WithSelf": [(1,)],
    "Below": [("a",), ("a", 1), ("b", 1)],
    "Again": [("a",), ("a", 1)],
}
PAIRS = [
    pytest.param(ours, theirs, id=ours.__name__)
    for ours, theirs in zip(made_by(records.dataclass), made_by(dataclasses.dataclass), strict=True)
]


@pytest.mark.parametrize(("ours", "theirs"), PAIRS)
def test_a_record_class_has_the_metadata_of_a_standard_dataclass(ours, theirs):
    assert inspect.signature(ours) == inspect.signature(theirs)
    assert str(dataclasses.fields(ours)) == str(dataclasses.fields(theirs))
    assert repr(ours.__dataclass_params__) == repr(theirs.__dataclass_params__)
    of_annotations = {"__annotations__", "__annotate_func__", "__annotations_cache__"}  # reading them may create these
    assert vars(ours).keys() - of_annotations == vars(theirs).keys() - of_annotations
    assert (ours.__slots__, ours.__match_args__) == (theirs.__slots__, theirs.__match_args__)
    assert ours.__init__.__qualname__ == theirs.__init__.__qualname__


@pytest.mark.parametrize(("ours", "theirs"), PAIRS)
def test_records_print_compare_and_hash_like_standard_dataclasses(ours, theirs):
    some, others = ([kind(*given) for given in ARGUMENTS[kind.__name__]] for kind in (ours, theirs))
    assert list(map(repr, some)) == list(map(repr, others))
    assert [one == two for one in some for two in some] == [one == two for one in others for two in others]
    assert some[0] != others[0] or ours.__name__ == "OwnEquality"
    assert (ours.__hash__ is None) == (theirs.__hash__ is None)
    if ours.__name__ not in ("OwnEquality", "WithFactory"):
        assert list(map(hash, some)) == list(map(hash, others))
        assert {some[0]: 1}[copy.copy(some[0])] == 1


def test_a_frozen_record_refuses_assignment_and_deletion():
    made = Row("a", 1)
    with pytest.raises(dataclasses.FrozenInstanceError, match="cannot assign to field 'name'"):
        made.name = "b"
    with pytest.raises(dataclasses.FrozenInstanceError, match="cannot assign to field 'other'"):
        made.other = "b"
    with pytest.raises(dataclasses.FrozenInstanceError, match="cannot delete field 'name'"):
        del made.name
    assert made == Row("a", 1)


def test_default_factory_runs_for_each_instance_without_the_standard_decorator():
    @records.dataclass(frozen=True, slots=True)
    class Basket:
        items: list[int] = field(default_factory=list, metadata={"level": 4})

    assert Basket.__repr__ is Row.__repr__  # the standard decorator generates one for each class
    assert Basket().items == []
    assert Basket().items is not Basket().items


def test_field_without_an_annotation_is_refused():
    with pytest.raises(TypeError, match="'count' is a field but has no type annotation"):

        @records.dataclass(frozen=True, slots=True)
        class Wrong:
            count = field(default=0)


def test_a_field_without_a_default_cannot_follow_one_that_has_it():
    with pytest.raises(TypeError, match="Wrong: a field without a default must not follow a field with a default"):

        @records.dataclass(frozen=True, slots=True)
        class Wrong:
            first: int = 0
            second: int


@dataclasses.dataclass(frozen=True)
class Wider(Row):
    more: int = 0


class WithNotes(Row):
    """A subclass that is not a dataclass, so its instances have a ``__dict__``."""


def test_a_record_supports_copying_pickling_and_pattern_matching():
    row = Row("a", 1)
    assert pickle.loads(pickle.dumps(row)) == copy.deepcopy(row) == row
    assert dataclasses.replace(row, count=2) == Row("a", 2)
    assert dataclasses.asdict(row) == {"name": "a", "count": 1}
    match row:
        case Row(name, count):
            assert (name, count) == ("a", 1)


def test_a_subclass_can_add_fields_and_attributes():
    assert repr(Wider("a", 1, 2)) == "Wider(name='a', count=1, more=2)"
    noted = WithNotes("a")
    noted.note = "b"
    assert noted.note == "b"
    del noted.note
    with pytest.raises(dataclasses.FrozenInstanceError):
        noted.name = "b"
