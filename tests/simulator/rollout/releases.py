"""Releases of one plugin, as its author would edit it, and the steps of a deployment on a simulated cluster."""

import sys
from functools import cache
from types import ModuleType

from tauraft.testing.rolling_upgrade import restart_with
from tests.simulator.helpers import started

NAME = "acme.orders"
SOURCE = """
from dataclasses import dataclass
from datetime import timedelta
from tauraft.fsm import FSM, Context, Table, answers, applies

@dataclass(frozen=True)
class Order:
    price: int
    # fields

class Orders(FSM, name="acme.orders"):
    orders: Table[str, Order]
    reminded: Table[str, int]
    # tables

    @applies
    def order(self, context: Context, name: str, price: int = 100) -> int:
        self.orders[name] = Order(price)
        return price

    @applies
    def remind_later(self, context: Context, name: str) -> None:
        context.schedule(name, timedelta(seconds=20), Orders.remind(name))

    @applies
    def remind(self, context: Context, name: str) -> None:
        self.reminded[name] = self.reminded.get(name, 0) + 1

    @applies
    def forget(self, context: Context, name: str) -> None:
        context.cancel(name)

    @answers
    def reminders(self) -> dict[str, int]:
        return dict(self.reminded.items())
    # methods
"""


def _method(text):
    return [("    # methods", f"\n    @{text}\n    # methods")]


# Each edit is a list of replacements in the source.
EDITS = {
    "discount": _method(
        "applies\n    def discount(self, context: Context, name: str) -> int:\n"
        "        self.orders[name] = Order(self.orders[name].price - 10)\n        return self.orders[name].price"
    ),
    "refund": _method("applies\n    def refund(self, context: Context, name: str) -> None:\n        pass"),
    "total": _method(
        "answers\n    def total(self) -> int:\n        return sum(one.price for one in self.orders.values())"
    ),
    "tip": [("price: int = 100)", "price: int = 100, tip: int = 0)"), ("return price", "return price + tip")],
    "politely": [
        ("def remind(self, context: Context, name: str", "def remind(self, context: Context, name: str, politely: bool = False"),
        ("Orders.remind(name)", "Orders.remind(name, True)"),
    ],
    "nudge": [
        ("Orders.remind(name)", "Orders.nudge(name)"),
        *_method("applies\n    def nudge(self, context: Context, name: str) -> None:\n        context.run(Orders.remind(name))"),
    ],
    "note": [("    # fields", "    note: str = ''")],
    "weight": [("    # fields", "    weight: int = 0")],
    "tip or label": [("    # fields", "    extra: int | str = 0")],
    "tip and note": [("    # fields", "    extra: int = 0\n    note: str = ''")],
    "other field": [("price: int = 100", "cost: int = 100")],
    "other default": [("price: int = 100", "price: int = 200")],
    "new name": [("orders: Table", "sales: Table"), ("self.orders[name] =", "self.sales[name] =")],
    "unrelated table": [("orders: Table[str, Order]", "coupons: Table[str, str | None]")],
    "sales": [("    # tables", "    sales: Table[str, Order]")],
    "other timer": [
        ("def remind(self, context: Context, name: str", "def remind(self, context: Context, name: str, times: int"),
        ("Orders.remind(name)", "Orders.remind(name, 1)"),
    ],
    "other answer": [("= 100) -> int", "= 100) -> str"), ("return price", "return str(price)")],
}  # fmt: skip


@cache
def release(*edits):
    """Return the plugin's class with these edits."""
    source = SOURCE
    for before, after in (pair for edit in edits for pair in EDITS[edit]):
        assert source.count(before) == 1
        source = source.replace(before, after)
    module = sys.modules.setdefault(name := "_".join(("orders", *edits)).replace(" ", "_"), ModuleType(name))
    exec(source, vars(module))
    return module.Orders


async def start(world, *edits):
    """Start a cluster with this release, and return its nodes with the leader first."""
    world.plugins = [release(*edits)]
    world.calm_links()
    return await started(world)


async def deploy(node, *edits):
    await restart_with(node, [release(*edits)])


async def put_in_the_lead(world, node):
    """Transfer leadership as an operator does."""
    await world.wait_until(lambda: world.leader and world.leader.replica.health.failures_tolerated())
    await node.administration.call("transfer_leadership", {"to": node.peer_id})


async def start_with_canary(world, *edits):
    """Return an old leader that an operator has chosen, an old follower, and a follower with these edits."""
    leader, follower, canary = await start(world)
    await deploy(canary, *edits)
    await world.wait_until(lambda: world.leader is canary)
    await put_in_the_lead(world, leader)
    return leader, follower, canary
