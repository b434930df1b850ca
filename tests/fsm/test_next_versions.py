"""Tests that a new version of a state machine inherits the tables and handlers of the previous version's class.

An invalid new version is rejected with the reason.
"""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm import FSM, Command, Context, Query, QueryContext, Table, answers, applies, session_ended
from tauraft.server.state_machine.registry import Registry
from tauraft.testing import MemoryCluster, check_fsm

NAME = "test.tally"


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm=NAME):
    amount: int


@dataclass(frozen=True, slots=True)
class Clear(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Total(Query[int], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Calls(Query[int], fsm=NAME):
    pass


class Tally(FSM, name=NAME, version=1):
    sums: Table[str, int]
    ended: Table[int, None]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.sums["all"] = self.sums.get("all", 0) + command.amount
        return self.sums["all"]

    @applies(Clear)
    def clear(self, command: Clear, context: Context) -> None:
        self.sums.clear()

    @answers(Total)
    def total(self, query: Total) -> int:
        return self.sums.get("all", 0)

    @session_ended
    def note(self, session: int, context: Context) -> None:
        self.ended[session] = None


class Tally2(Tally, version=2, drops=("ended",)):
    """Adds one table and drops another. It also overrides one handler, removes two, and adds a query."""

    calls: Table[str, int]

    def add(self, command: Add, context: Context) -> int:
        self.calls["add"] = self.calls.get("add", 0) + 1
        return super().add(command, context)

    clear = None  # type: ignore[assignment]
    note = None  # type: ignore[assignment]

    def upgrade(self, from_version: int, context: Context) -> None:
        pass

    @answers(Calls)
    def count_calls(self, query: Calls) -> int:
        return self.calls.get("add", 0)


@pytest.mark.slow
def test_a_subclass_version_inherits_the_tables_and_handlers_that_it_does_not_drop() -> None:
    assert list(Tally2.table_hints) == ["sums", "calls"]
    assert Tally2.tags == {"Add", "Total", "Calls"} and not Tally2.session_ended_handlers()
    assert list(Tally.table_hints) == ["sums", "ended"] and Tally.tags == {"Add", "Clear", "Total"}
    check_fsm(Tally2)
    with MemoryCluster(plugins=[Tally2]) as cluster:
        assert cluster.submit(Add(2)) == 2
        assert (cluster.query(Total()), cluster.query(Calls())) == (2, 1)
        with pytest.raises(InvalidCommand):
            cluster.submit(Clear())


def test_a_subclass_version_has_the_same_digest_as_a_standalone_class() -> None:
    class Short(Tally, version=3):
        pass

    class Long(FSM, name=NAME, version=3):
        sums: Table[str, int]
        ended: Table[int, None]
        add, clear, total, note = Tally.add, Tally.clear, Tally.total, Tally.note

    assert Registry([Short]).supported() == Registry([Long]).supported()


def test_a_new_handler_overrides_the_inherited_one_for_its_command() -> None:
    class Doubled(Tally, version=2):
        @applies(Add)
        def add_twice(self, command: Add, context: Context) -> int:
            return self.add(Add(2 * command.amount), context)

    with MemoryCluster(plugins=[Doubled]) as cluster:
        assert cluster.submit(Add(2)) == 4


def test_an_inherited_upgrade_or_a_changed_or_missing_name_is_refused() -> None:
    with pytest.raises(TypeError, match=r"own upgrade\(\), because the inherited Tally2.* migrates rows to version 2"):

        class Tally3(Tally2, version=3):
            pass

    with pytest.raises(TypeError, match=r"is named 'test\.other', but its base class Tally is named 'test\.tally'"):

        class Other(Tally, name="test.other"):
            pass

    with pytest.raises(TypeError, match="starting with the owner, like"):

        class Nameless(FSM):
            pass


@dataclass(frozen=True, slots=True)
class Half(Query[int], fsm="test.reader"):
    pass


class Reader(FSM, name="test.reader", reads=(Tally,)):
    @answers(Half)
    def half(self, query: Half, context: QueryContext) -> int:
        return context.read(Tally).sums.get("all", 0) // 2


def test_reading_an_upgraded_plugin_is_refused_unless_its_new_class_subclasses_the_old() -> None:
    class Anew(FSM, name=NAME, version=2):
        sums: Table[str, int]
        add = Tally.add

    with MemoryCluster(plugins=[Reader, Tally, Tally2]) as cluster:
        cluster.submit(Add(4))
        assert cluster.query(Half()) == 2
    with (
        MemoryCluster(plugins=[Reader, Tally, Anew]) as cluster,
        pytest.raises(Refused, match=r"test\.tally runs version 2 on this cluster, and test\.reader reads version 1"),
    ):
        cluster.query(Half())
