"""Tests that a state machine cannot lose its tables, and that it cannot keep state outside them."""

import logging
from collections import defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from http import HTTPStatus
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from tauraft.errors import CommandFailed, InvalidOption
from tauraft.fsm import FSM, Command, Table, answers, applies, session_ended
from tauraft.fsm.declarations.mutations import FIRST_BUDGET, MAX_VALUES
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


def test_below_level_8_an_attribute_that_a_handler_sets_is_reported_once(caplog):
    def constants(self):
        self.limit = 5  # It does not call super().__init__().

    session = Harness(doing(lambda fsm: setattr(fsm, "total", fsm.limit), __init__=constants), level=7).open()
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


def keeping(make, action, is_of_class=False):
    attributes = {"kept": make()} if is_of_class else {"__init__": lambda self: setattr(self, "kept", make())}
    return doing(action, **attributes)


def run_thrice(things, **options):
    session = Harness(things, **options).open()
    assert [session.run(Run()).value for _ in range(3)] == [None] * 3


def errors_of_a_run(replica):
    """Run the command, and return the text of each exception that its handler has raised."""
    raised = []
    replica.machine.diagnostics.on_plugin_error = raised.append
    replica.open().run(Run())
    return [str(error).partition(",")[0] for error in raised]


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
    ],
)
def test_changing_an_attributes_contents_fails_from_level_8_on(make, change, is_of_class, caplog):
    run_thrice(keeping(make, lambda fsm: change(fsm.kept), is_of_class), level=7)
    assert [one.getMessage().split(" while")[0] for one in caplog.records] == [f"{NAME} changes self.kept"]
    things = keeping(make, lambda fsm: change(fsm.kept), is_of_class)
    replica = Harness(things)
    assert errors_of_a_run(replica) == ["Things changes self.kept"]
    assert errors_of_a_run(replica) == [f"Things {'has changed' if is_of_class else 'changes'} self.kept"]
    assert not replica.fsm(things).items


@pytest.mark.parametrize(
    ("action", "verb"),
    [
        (lambda fsm: setattr(fsm, "kept", 1), "assigns to"),
        (lambda fsm: setattr(type(fsm), "kept", 1), "changes"),
        (lambda fsm: vars(fsm).update(kept=1), "changes"),
    ],
)
def test_an_assignment_fails_the_command_and_leaves_the_attribute(action, verb):
    things = doing(action, kept=0)
    replica = Harness(things)
    assert errors_of_a_run(replica) == [f"Things {verb} self.kept"]
    assert (replica.fsm(things).kept, dict(replica.fsm(things).items)) == (0, {})


def test_a_small_cache_is_noticed_at_once_although_large_constants_have_used_up_the_budget():
    def constructor(self):
        self.large, self.kept = list(range(MAX_VALUES)), {}

    steps = iter([{}] * (FIRST_BUDGET // MAX_VALUES + 2) + [{"a": 1}])
    replica = Harness(doing(lambda fsm: fsm.kept.update(next(steps)), __init__=constructor))
    assert not any(errors_of_a_run(replica) for _ in range(FIRST_BUDGET // MAX_VALUES + 2))
    assert errors_of_a_run(replica) == ["Things changes self.kept"]


class Shop(FSM, name=NAME):
    orders: Table[int, int]

    def __init__(self):
        self.cache = {}

    @applies
    def order(self, context, price: int) -> None:
        self.orders[context.revision] = price
        self.cache.clear()

    @answers
    def total(self) -> int:
        return self.cache.setdefault("total", sum(self.orders.values()))

    @answers
    def cached(self) -> int:
        return len(self.cache)

    @session_ended
    def forget(self, session, context):
        self.orders.clear()
        self.last_session = session


def test_a_query_that_fills_a_cache_fails_each_time_and_other_calls_go_on():
    with MemoryCluster(plugins=[Shop]) as cluster:
        for price in (1, 2):
            cluster.submit(Shop.order(price))
            with pytest.raises(CommandFailed, match=r"Shop changes self\.cache, .* keep the value in a table"):
                cluster.query(Shop.total())


def test_a_cache_that_was_filled_below_level_8_is_dropped():
    replica = Harness(Shop, level=7)
    assert (replica.query(Shop.total()), replica.query(Shop.cached())) == (0, 1)
    replica.raise_level(levels.LOGS_EFFECTS)
    assert replica.query(Shop.cached()) == 0


def test_a_handler_of_a_sessions_end_cannot_assign_either():
    replica = Harness(Shop)
    session = replica.open()
    session.run(Shop.order(1))
    session.end()
    assert replica.fsm(Shop).orders and not hasattr(replica.fsm(Shop), "last_session")


@pytest.mark.parametrize(
    "caching",
    [cached_property, lambda method: property(lru_cache(method)), lru_cache],
    ids=["cached", "property", "lru"],
)
def test_a_cache_of_functools_lasts_for_one_call(caching):
    class Sums(FSM, name=NAME):
        orders: Table[int, int]
        amount = caching(lambda self: sum(self.orders.values()))

        @applies
        def order(self, context, price: int) -> None:
            self.orders[context.revision] = price

        @answers
        def total(self) -> int:
            return self.amount() if callable(self.amount) else self.amount

    replica = Harness(Sums)
    for total in (10, 20):
        replica.open().run(Sums.order(10))
        assert replica.query(Sums.total()) == total


def test_a_property_may_write_to_a_table():
    count = property(lambda self: self.items["n"], lambda self, value: self.items.update(n=value))
    run_thrice(doing(lambda fsm: setattr(fsm, "count", 2), count=count))


def test_a_setting_may_change_between_calls():
    things = doing(id, limit=1, prices={"tea": 3})
    replica = Harness(things)
    assert not errors_of_a_run(replica)
    things.limit = things.prices["milk"] = 2
    assert not errors_of_a_run(replica)


@pytest.mark.parametrize(
    ("value", "use"),
    [
        ({"a": [float("nan")]}, lambda kept: kept["a"]),
        (defaultdict(int, a=1), lambda kept: kept["b"]),
        (logging.getLogger("acme"), lambda kept: kept.debug("hello")),
        (Prices(), lambda kept: kept.tea),
        (Random(), Random.random),
    ],
)
def test_a_constant_is_not_reported(value, use, caplog):
    run_thrice(keeping(lambda: value, lambda fsm: use(fsm.kept)))
    assert not caplog.records


def test_an_attribute_that_refers_to_tables_is_not_reported(caplog):
    things = doing(id, __init__=lambda self: setattr(self, "kept", [self.items, self]))
    assert Harness(things).open().run(Run()).value is None and not caplog.records
