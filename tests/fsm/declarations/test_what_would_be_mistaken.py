"""Tests that ambiguous declarations are rejected when the class is defined or loaded.

With such a declaration, some or all replicas would confuse two keys, messages, tables or versions.
"""

from __future__ import annotations

import random
from dataclasses import InitVar, dataclass, field

import pytest

from tauraft.errors import CommandFailed, InvalidOption, PluginMissing
from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies
from tauraft.fsm.codecs.codec import compile_codec, message_codec
from tauraft.server.state_machine.registry import Registry
from tauraft.testing import MemoryCluster

NAME = "acme.seats"


@dataclass(frozen=True, order=True)
class Seat:
    row: int
    label: str = field(compare=False)


@dataclass(frozen=True, order=True)
class AnyCase:
    text: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AnyCase) and self.text.lower() == other.text.lower()

    def __hash__(self) -> int:
        return hash(self.text.lower())


@pytest.mark.parametrize("kind", [Seat, AnyCase])
def test_key_types_whose_equality_ignores_differences_are_refused(kind: type) -> None:
    """With such keys, a table's digest would no longer match its rows, and no snapshot could be loaded again."""
    with pytest.raises(TypeError, match="which compare all their fields"):
        type(FSM)("Seats", (FSM,), {"__annotations__": {"taken": Table[kind, int]}}, name=NAME)  # type: ignore[valid-type]


@dataclass(frozen=True, slots=True)
class Cancel(Command[int], fsm=NAME):
    seat: int


@dataclass(frozen=True, slots=True)
class CancelAll(Cancel):
    """Inherits the tag of its base class, because it does not pass ``fsm=``."""


@dataclass(frozen=True, slots=True)
class CancelForAFee(Command[int], fsm=NAME, tag="Cancel"):
    """``Cancel`` as the next version would define it in a copy of the module."""

    seat: int
    fee: int = 0


@dataclass(frozen=True, slots=True)
class Cancelled(Query[int], fsm=NAME, tag="Cancel"):
    pass


def test_two_messages_of_one_state_machine_with_one_tag_are_refused() -> None:
    """Otherwise one message would be handled as if it were the other."""
    with pytest.raises(TypeError, match=r"are both sent as acme\.seats/Cancel\. If .* use one class in all versions"):

        class WithCommands(FSM, name=NAME):
            @applies(Cancel)
            def cancel(self, command: Cancel, context: Context) -> int:
                return 1

            @applies(CancelAll)
            def cancel_all(self, command: CancelAll, context: Context) -> int:
                return 2

    with pytest.raises(TypeError, match=r"are both sent as acme\.seats/Cancel\. If .* use one class in all versions"):

        class WithAQuery(FSM, name=NAME):
            @applies(Cancel)
            def cancel(self, command: Cancel, context: Context) -> int:
                return 1

            @answers(Cancelled)
            def cancelled(self, query: Cancelled) -> int:
                return 3


def test_versions_with_different_classes_for_one_tag_are_refused() -> None:
    """Otherwise replicas would diverge during an upgrade.

    A command of the active version would run on members that have only that version, but would find no handler on
    members that also have the new version.
    """

    class Seats(FSM, name=NAME, version=1):
        @applies(Cancel)
        def cancel(self, command: Cancel, context: Context) -> int:
            return 1

    class Seats2(FSM, name=NAME, version=2):
        @applies(CancelForAFee)
        def cancel(self, command: CancelForAFee, context: Context) -> int:
            return 1

    with pytest.raises(InvalidOption, match=r"are both sent as acme\.seats/Cancel"):
        Registry([Seats, Seats2])


def test_a_nondeterministic_default_factory_is_refused() -> None:
    """A field that equals its default is not sent, so each receiver would compute a different value for it."""

    @dataclass(frozen=True, slots=True)
    class Shuffle(Command[int], fsm=NAME):
        side: int = field(default_factory=lambda: random.randrange(3))

    with pytest.raises(
        TypeError, match=r"Shuffle\.side: its default_factory may return a different value in each process"
    ):
        message_codec(Shuffle)


@dataclass(frozen=True)
class Node:
    name: str
    children: tuple[Node, ...] = ()


def test_a_recursive_type_is_refused_with_its_field() -> None:
    with pytest.raises(TypeError, match=r"Node\.children: Node is recursive"):
        compile_codec(Node)


@pytest.mark.parametrize("name", ["tags", "tables", "version", "reads", "upgrade"])
def test_a_table_name_that_shadows_an_fsm_attribute_is_refused(name: str) -> None:
    """For example, a table named ``tags`` would hide ``FSM.tags``, and every command would be refused."""
    with pytest.raises(TypeError, match=f"the FSM base class reserves '{name}'"):
        type(FSM)("Seats", (FSM,), {"__annotations__": {name: Table[str, int]}}, name=NAME)


def test_tables_whose_sql_names_collide_are_refused() -> None:
    """Otherwise a single SQL view would contain the rows of both tables."""

    class Seats(FSM, name="acme.seats"):
        by_row: Table[int, int]

    class SeatsBy(FSM, name="acme.seats_by"):
        Row: Table[int, int]

    with pytest.raises(
        InvalidOption, match=r"acme\.seats/by_row and acme\.seats_by/Row would both be acme_seats_by_Row in SQL"
    ):
        Registry([Seats, SeatsBy])


@dataclass(frozen=True, slots=True)
class CancelWithReceipt(Command[str], fsm=NAME, tag="Cancel"):
    """``Cancel`` after an edit that changes its result type."""

    seat: int


def test_changing_the_result_type_of_a_command_changes_the_versions_digest() -> None:
    """Otherwise the old handler would fail on members with the edited class, while other members keep its changes."""

    class Seats(FSM, name=NAME, version=1):
        @applies(Cancel)
        def cancel(self, command: Cancel, context: Context) -> int:
            return 1

    class Edited(FSM, name=NAME, version=1):
        @applies(CancelWithReceipt)
        def cancel(self, command: CancelWithReceipt, context: Context) -> str:
            return "1"

    (_, _, digest) = Registry([Seats]).supported()[0]
    with pytest.raises(PluginMissing, match="that version's tables or commands were changed"):
        Registry([Edited]).must_run(NAME, 1, digest, "acme-seats")


@dataclass(frozen=True)
class Scaled:
    scale: InitVar[int]
    size: int


def test_a_class_with_an_init_parameter_that_is_not_a_field_is_refused() -> None:
    """Such a value could be stored but not decoded, so no snapshot could be loaded again."""
    with pytest.raises(TypeError, match=r"Scaled\.__init__ has a parameter that is not a field"):
        compile_codec(Scaled)


@dataclass(frozen=True)
class Colour:
    code: str

    def __post_init__(self) -> None:
        object.__setattr__(self, "code", f"#{self.code}")


@dataclass(frozen=True)
class Word:
    text: str

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", self.text.strip().lower())


@dataclass(frozen=True, slots=True)
class Paint(Command[None], fsm=NAME):
    colour: str


class Walls(FSM, name=NAME):
    colours: Table[int, Colour]
    words: Table[int, Word]

    @applies(Paint)
    def paint(self, command: Paint, context: Context) -> None:
        self.words[1] = Word(command.colour)
        if command.colour != " Red":
            self.colours[1] = Colour(command.colour)


@pytest.mark.slow
def test_a_row_that_changes_on_each_decoding_is_not_stored() -> None:
    """Otherwise a replica that is restored from a snapshot would have a different row than the other replicas."""
    with MemoryCluster(plugins=[Walls]) as cluster:
        cluster.submit(Paint(" Red"))
        assert cluster.sql("SELECT text FROM acme_seats_words")[0][0] == "red"
        with pytest.raises(CommandFailed):
            cluster.submit(Paint("blue"))
