"""A plugin's error reaches the caller with its class, text and attributes."""

from __future__ import annotations

import copy
import enum
import pickle
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import FrozenInstanceError, dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

import msgpack
import pytest

from tauraft import errors
from tauraft.errors import CommandFailed, Refused
from tauraft.fsm import FSM, Command, Context, Query, Ticket, answers, applies, withdraws
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import MAX_ERROR_BYTES
from tauraft.protocol.system import Transaction
from tauraft.testing import MemoryCluster
from tests.primitives.harness import Harness

NAME = "test.own_errors"


class SoldOut(Refused):
    def __init__(self, show: str) -> None:
        super().__init__("no-seats", f"{show} is sold out")
        self.show = show


class Keywords(Refused):
    def __init__(self, *, free: int) -> None:
        super().__init__("keywords", f"{free} are free", free=free)


class OwnNew(Refused):
    def __new__(cls, row: int, seat: int, hall: str) -> OwnNew:
        return super().__new__(cls)

    def __init__(self, row: int, seat: int, hall: str) -> None:
        self.place = (hall, row, seat)


class OwnText(Refused):
    def __init__(self, free: int) -> None:
        self.free = free

    def __str__(self) -> str:
        return f"only {self.free + 0} left"


class Slotted(Refused):
    __slots__ = ("free", "unset")

    def __init__(self, free: int) -> None:
        super().__init__("slotted", "too few")
        self.free = free


@dataclass
class Fields(Refused):
    show: str
    price: Decimal


@dataclass(frozen=True, slots=True)
class Frozen(Refused):
    show: str
    free: int


class Missing(Refused, KeyError):
    pass


class Late(Refused, TimeoutError):
    pass


class Deadlock(Refused):
    """Has the name and the code of one of tauraft's errors."""


class Unavailable(Refused):
    """Has the name and the code of one of tauraft's errors that is not a refusal."""


class Mute(Refused):
    def __str__(self) -> str:
        raise SystemExit


def error_of_a_plugin() -> type[Refused]:
    class Full(Refused):
        pass

    return Full


FULL = error_of_a_plugin(), error_of_a_plugin()
ERRORS: dict[str, Callable[[], Refused]] = {
    "positional": lambda: SoldOut("Hamlet"),
    "keywords": lambda: Keywords(free=1),
    "new": lambda: OwnNew(1, 2, "north"),
    "text": lambda: OwnText(3),
    "slots": lambda: Slotted(4),
    "dataclass": lambda: Fields("Hamlet", Decimal("9.50")),
    "frozen": lambda: Frozen("Hamlet", 0),
    "key error": lambda: Missing("missing", "no such show"),
    "os error": lambda: Late("late", "too late"),
    "our refusal's name": lambda: Deadlock("deadlock", "mine"),
    "our error's name": lambda: Unavailable("unavailable", "mine"),
    "plain": lambda: Refused("few", "too few", free=1, retry_after=2.0),
}
RAISED: dict[str, Callable[[], Refused]] = {
    **ERRORS,
    "first of a name": lambda: FULL[0]("full", "first"),
    "second of a name": lambda: FULL[1]("full", "second"),
}


@dataclass(frozen=True, slots=True)
class Raise(Command[None], fsm=NAME):
    case: str


@dataclass(frozen=True, slots=True)
class Answer(Command[None], fsm=NAME):
    case: str


@dataclass(frozen=True, slots=True)
class Ask(Query[int], fsm=NAME):
    case: str


class Shop(FSM, name=NAME):
    @applies(Raise)
    def refuse(self, command: Raise, context: Context) -> None:
        raise RAISED[command.case]()

    @applies(Answer)
    def refuse_ticket(self, command: Answer, context: Context) -> Ticket[None]:
        ticket = context.wait(Answer)
        context.answer(ticket, RAISED[command.case]())
        return ticket

    @withdraws(Answer)
    def withdraw(self, command: Answer, ticket: Ticket[None], context: Context) -> None:
        pass

    @answers(Ask)
    def refuse_query(self, query: Ask) -> int:
        raise Mute("mute") if query.case == "mute" else RAISED[query.case]()


@pytest.fixture(scope="module")
def shop() -> Iterator[MemoryCluster]:
    with MemoryCluster(plugins=[Shop]) as cluster:
        yield cluster


def assert_same(received: BaseException, sent: Refused) -> None:
    assert type(received) is type(sent)
    assert (str(received), received.args, received.code) == (str(sent), sent.args, sent.code)
    for name in ("show", "free", "place", "price", "retry_after", "outcome", "unset"):
        assert getattr(received, name, "absent") == getattr(sent, name, "absent"), name


def sent_and_received(error: Refused) -> Any:
    return errors.decode(errors.encode(error, with_details=True))


@pytest.mark.parametrize("case", RAISED)
def test_an_error_arrives_whole_from_a_command_a_ticket_and_a_query(shop: MemoryCluster, case: str) -> None:
    for call in (lambda: shop.submit(Raise(case)), lambda: shop.submit(Answer(case)), lambda: shop.query(Ask(case))):
        with pytest.raises(Refused) as raised:
            call()
        assert_same(raised.value, RAISED[case]())


@pytest.mark.parametrize("part", [Raise("dataclass"), Ask("dataclass")])
def test_an_error_arrives_whole_from_a_part_of_a_transaction(part: Raise | Ask) -> None:
    with pytest.raises(Fields) as raised:
        _ = Harness(Shop).open().run(Transaction((encode_message(part),))).value
    assert_same(raised.value, RAISED["dataclass"]())


def test_a_query_whose_error_cannot_be_printed_fails_alone(shop: MemoryCluster) -> None:
    with pytest.raises(CommandFailed, match="SystemExit"):
        shop.query(Ask("mute"))
    shop.kv.put("still", b"serving")


@pytest.mark.parametrize("case", ERRORS)
def test_errors_can_be_pickled_and_copied(case: str) -> None:
    sent = ERRORS[case]()
    for error in (sent, sent_and_received(sent)):
        for clone in (pickle.loads(pickle.dumps(error)), copy.copy(error), copy.deepcopy(error)):
            assert_same(clone, sent)


def test_a_frozen_error_passes_through_a_context_manager_and_stays_frozen() -> None:
    @contextmanager
    def block() -> Iterator[None]:
        yield

    with pytest.raises(Frozen) as raised, block():
        raise sent_and_received(Frozen("Hamlet", 0))
    with pytest.raises(FrozenInstanceError):
        raised.value.free = 1  # type: ignore[misc]


class Colour(enum.StrEnum):
    RED = "red"


class Place(NamedTuple):
    row: int
    seat: int


@dataclass(frozen=True, slots=True)
class Price:
    cents: int
    colour: Colour


@pytest.mark.parametrize(
    "value",
    [
        True, 1 << 80, -1.5, "\ud800", b"\0", Decimal("1.10"), UUID(int=7), date(2026, 1, 2), time(3, 4),
        datetime(2026, 1, 2, 3, tzinfo=UTC), datetime(2026, 1, 2), timedelta(-1, 2, 3), Colour.RED, Place(1, 2), (),
        ["decimal", "x"], ("a", (1, [2])), {1: {"a": None}}, {"a", "b"}, frozenset({Colour.RED}), Price(5, Colour.RED),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_an_attribute_keeps_its_type(value: object) -> None:
    received = sent_and_received(Refused("no", value=value)).value
    assert (type(received), received) == (type(value), value)
    assert isinstance(value, set) or repr(received) == repr(value)


def test_an_attribute_that_cannot_be_sent_is_none_and_the_rest_arrives() -> None:
    cycle: list[object] = []
    cycle += [cycle, cycle]
    sent = Refused("no", "text", cycle=cycle, huge=bytes(MAX_ERROR_BYTES), socket=object(), free=1)
    assert len(errors.encode(sent, with_details=True)) <= MAX_ERROR_BYTES
    received = sent_and_received(sent)
    assert (received.cycle, received.huge, received.socket, received.free) == (None, None, None, 1)


def test_an_errors_text_arrives_even_if_built_from_an_unsendable_attribute() -> None:
    received = sent_and_received(OwnText(1j))  # type: ignore[arg-type]
    assert (type(received), str(received)) == (OwnText, "only 1j left")


def test_a_client_without_the_classes_gets_the_nearest_base_and_imports_nothing() -> None:
    class Sub(SoldOut):
        pass

    sent = Sub("Hamlet")
    sent.price = Price(5, Colour.RED)  # type: ignore[attr-defined]
    data = errors.encode(sent, with_details=True)
    for name, unknown in ((b"Sub", b"Xub"), (b"Price", b"Xrice"), (b"Colour", b"turtle")):
        data = data.replace(name, unknown)
    received: Any = errors.decode(data)
    assert (type(received), received.price) == (SoldOut, {"cents": 5, "colour": "red"})
    received = errors.decode(data.replace(b"SoldOut", b"XoldOut"))
    assert (type(received), received.code, received.show) == (Refused, "no-seats", "Hamlet")
    assert "turtle" not in sys.modules


def test_unreadable_details_leave_the_refusal_intact() -> None:
    received = errors.decode(msgpack.packb(["no", "text", "not-applied", {".details": 7}]))
    assert (type(received), str(received), received.outcome) == (Refused, "text", "not-applied")


def stored(case: str, level: int) -> bytes:
    outcome = Harness(Shop, level=level).open().run(Raise(case)).outcome
    assert outcome is not None
    return outcome.data


def test_below_level_3_the_stored_answer_is_what_released_members_store() -> None:
    assert stored("positional", 2) == msgpack.packb(["no-seats", "Hamlet is sold out", "not-applied", {}])
    assert stored("plain", 2) == msgpack.packb(["few", "too few", "not-applied", {}])


@pytest.mark.parametrize("case", ["keywords", "new", "text", "slots", "dataclass", "frozen"])
def test_below_level_3_the_class_is_found_by_its_code_and_the_text_is_kept(case: str) -> None:
    sent, received = RAISED[case](), errors.decode(stored(case, 2))
    assert (type(received), str(received)) == (type(sent), str(sent))


@pytest.mark.parametrize("case", RAISED)
def test_released_clients_see_the_same_error_at_level_3(case: str) -> None:
    # Unpack it as released clients do.
    *head, attributes = msgpack.unpackb(stored(case, 3), strict_map_key=True, max_ext_len=0)
    del attributes[".details"]  # released clients read only the attributes that the class lists
    assert [*head, attributes] == msgpack.unpackb(stored(case, 2))


def test_members_that_import_the_plugin_under_different_names_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = Harness(Shop), Harness(Shop)
    first.open().run(Raise("positional"))
    with monkeypatch.context() as patch:
        patch.setattr(SoldOut, "__module__", "__main__")
        reply = second.open().run(Raise("positional"))
    assert first.machine.fingerprint() == second.machine.fingerprint()
    with pytest.raises(SoldOut):
        _ = reply.value
