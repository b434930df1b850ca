"""Tests that a state machine cannot lose its tables, and that state outside of tables is reported."""

import logging
from enum import Enum

import pytest

from tauraft.errors import CommandFailed, InvalidOption
from tauraft.fsm import FSM, Command, Table, applies
from tauraft.machine import levels
from tauraft.machine.registry import Registry
from tauraft.names import SYSTEM
from tauraft.protocol.system import Activate
from tauraft.testing import MemoryCluster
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
