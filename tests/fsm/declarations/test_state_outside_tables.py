"""Tests that a state machine cannot lose its tables, and that state outside of tables is reported."""

import logging
from collections import defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from functools import cached_property
from http import HTTPStatus
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from tauraft.errors import CommandFailed, InvalidOption
from tauraft.fsm import FSM, Command, Table, answers, applies
from tauraft.protocol.system import Activate
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.registry import Registry
from tauraft.testing import MemoryCluster
from tauraft.util.names import SYSTEM
from tests.fsm.plugins_of import NAME, message, plugin_of, record
from tests.primitives.harness import Harness

Run = message("Run", Command[None])


def doing(action, **attributes):
    class Things(FSM, name=NAME):
        items: Table[str, int]
        vars().update(attributes)

        @applies(Run)
        def run(self, command, context):
            self.items["k"] = 1
            action(self)

    return Things


@pytest.mark.parametrize("action", [lambda fsm: setattr(fsm, "items", {}), lambda fsm: delattr(fsm, "items")])
def test_replacing_a_table_fails_the_command(action):
    things = doing(action)
    replica = Harness(things)
    with pytest.raises(CommandFailed, match="AttributeError"):
        _ = replica.open().run(Run()).value
    assert isinstance(replica.fsm(things).items, Table) and not replica.fsm(things).items


def test_an_old_log_that_replaced_a_table_replays_and_level_3_restores_the_table():
    things = doing(lambda fsm: setattr(fsm, "items", {}))
    replica = Harness(things, level=2)
    assert replica.open().run(Run()).value is None and replica.fsm(things).items == {}
    replica.system(Activate(SYSTEM, 3, levels.DIGEST))
    assert dict(replica.fsm(things).items) == {"k": 1}


def test_an_attribute_that_a_handler_sets_is_reported_once(caplog):
    def constants(self):
        self.limit = 5  # It does not call super().__init__().

    session = Harness(doing(lambda fsm: setattr(fsm, "total", fsm.limit), __init__=constants)).open()
    with caplog.at_level(logging.WARNING):
        assert [session.run(Run()).value for _ in range(2)] == [None, None]
    assert [one.getMessage().split(" while")[0] for one in caplog.records] == [f"{NAME} assigns to self.total"]


@pytest.mark.parametrize(
    ("attributes", "why"),
    [
        ({"__init__": lambda self, limit: None}, "__init__ must work without arguments"),
        ({"__init__": lambda self: setattr(self, "items", {})}, "is a table and cannot be replaced"),
        ({"tables": lambda self: []}, "hides a method of FSM"),
        ({"messages": lambda self: []}, "give the method another name"),
    ],
)
def test_a_class_that_could_not_be_activated_is_refused_at_registration(attributes, why):
    with pytest.raises((TypeError, InvalidOption), match=why):
        Registry([doing(print, **attributes)])


def handling(kind):
    return type("Things", (FSM,), {"run": applies(kind)(lambda self, command, context: None)}, name=NAME)


Colour = Enum("Colour", {"RED": "red"})


@pytest.mark.parametrize(
    ("fsm", "why"),
    [
        (plugin_of(record("Car", ("paint", Colour | str))).Things, r"rows\.paint: .* wrap one of the types"),
        (plugin_of(Enum("Huge", {"A": 1 << 70})).Things, "does not fit 64 bits"),
        (handling(message("Label", Command[None], ("tag", str))), r"Label\.tag: .* another name"),
        (doing(print, version=lambda self: 1), r"Things\.version: .* another name"),
    ],
)
def test_a_new_plugin_that_would_lose_data_is_refused_at_the_start(fsm, why):
    with pytest.raises(InvalidOption, match=why), MemoryCluster(plugins=[fsm]):
        pass


@dataclass(slots=True)
class Totals:
    calls: int = 0


class Prices:
    @cached_property
    def tea(self):
        return 3


def run_with(value, action, is_of_class=False):
    attributes = {"kept": value} if is_of_class else {"__init__": lambda self: setattr(self, "kept", value)}
    session = Harness(doing(action, **attributes)).open()
    assert [session.run(Run()).value for _ in range(3)] == [None] * 3


@pytest.mark.parametrize("is_of_class", [False, True])
@pytest.mark.parametrize(
    ("make", "change"),
    [
        (dict, lambda kept: kept.update(a=1)),
        (set, lambda kept: kept.add(1)),
        (deque, lambda kept: kept.append(1)),
        (lambda: {"a": 0}, lambda kept: kept.update(a=1)),
        (lambda: ({"a": []},), lambda kept: kept[0]["a"].append(kept)),
        (lambda: defaultdict(list), lambda kept: kept["a"].append(1)),
        (lambda: [0] * 50_000, lambda kept: kept.append(0)),
        (Totals, lambda kept: setattr(kept, "calls", 1)),
        (Prices, lambda kept: setattr(kept, "milk", 1)),
        (SimpleNamespace, lambda kept: setattr(kept, "calls", 1)),
        (lambda: {"a": Decimal(0)}, lambda kept: kept.update(a=Decimal(1))),
        (lambda: {"a": HTTPStatus.OK}, lambda kept: kept.update(a=HTTPStatus.GONE)),
        (count, next),
        (Random, Random.random),
    ],
)
def test_an_attribute_whose_contents_change_is_reported_once(make, change, is_of_class, caplog):
    run_with(make(), lambda fsm: change(fsm.kept), is_of_class)
    assert [one.getMessage().split(" while")[0] for one in caplog.records] == [f"{NAME} changes self.kept"]


def test_a_counter_on_the_class_is_reported(caplog):
    run_with(0, lambda fsm: setattr(type(fsm), "kept", fsm.kept + 1), is_of_class=True)
    assert caplog.text.count("changes self.kept") == 1


def test_a_query_that_changes_an_attribute_is_reported(caplog):
    class Visits(FSM, name=NAME):
        def __init__(self):
            self.seen = []

        @answers
        def visit(self) -> None:
            self.seen.append(1)

    Harness(Visits).query(Visits.visit())
    assert "changes self.seen" in caplog.text


@pytest.mark.parametrize(
    ("value", "use"),
    [
        ({"a": [float("nan")]}, lambda kept: kept["a"]),
        (defaultdict(int, a=1), lambda kept: kept["b"]),
        (logging.getLogger("acme"), lambda kept: kept.debug("hello")),
        (Prices(), lambda kept: kept.tea),
    ],
)
def test_a_constant_is_not_reported(value, use, caplog):
    run_with(value, lambda fsm: use(fsm.kept))
    assert not caplog.records


def test_an_attribute_that_refers_to_tables_is_not_reported(caplog):
    things = doing(id, __init__=lambda self: setattr(self, "kept", [self.items, self]))
    assert Harness(things).open().run(Run()).value is None and not caplog.records
