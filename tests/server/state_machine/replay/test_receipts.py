"""Tests which differences a replay with receipts keeps inside a plugin, and which it reports (SAFETY 99)."""

from dataclasses import dataclass
from datetime import timedelta

import pytest

from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Table, applies, session_ended
from tauraft.fsm.holds import IssuesTokens
from tauraft.server.state_machine import REVISIONS, levels
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.transaction import Transaction
from tests.primitives.harness import Harness
from tests.server.state_machine.replay.stock import STOCK, StampLater, Stock, Take

SHOP = "test.shop"
LEVEL = levels.LOGS_EFFECTS - 1  # the last one with receipts


@dataclass(frozen=True)
class Order(Command[None], fsm=SHOP):
    pass


@dataclass(frozen=True)
class OrderLater(Command[None], fsm=SHOP):
    pass


def shop(*mixins, tokens=0, takes=0, refuses=False):
    class Shop(*mixins, FSM, name=SHOP):
        issued: Table[int, bool]

        @applies(Order)
        def order(self, command: Order, context: Context) -> None:
            if takes:
                context.run(Take(takes))
            for _ in range(tokens):
                self.issued[context.new_revision()] = True
            if refuses:
                raise Refused("sold out")

        @applies(OrderLater)
        def order_later(self, command: OrderLater, context: Context) -> None:
            context.schedule("order", timedelta(seconds=1), Order())

        def is_held(self, token: int) -> bool:
            return token in self.issued

    return Shop


def run_and_replay(command, before, after):
    """Return the machine that ran ``command`` with one plugin, and the one that replayed it with the other."""
    first, second = Harness(KeyValue, Stock, before, level=LEVEL), Harness(KeyValue, Stock, after, level=LEVEL)
    first.open().run(command)
    first.advance(1)
    second.machine.receipts.expect(first.machine.receipts.unlogged.values(), second.machine.applied_index)
    second.open().run(command)
    second.advance(1)
    return first.machine, second.machine


@pytest.mark.parametrize("tokens", [0, 3])
def test_a_command_ends_at_its_original_revision(tokens):
    first, replay = run_and_replay(Order(), shop(tokens=1), shop(tokens=tokens))
    assert (replay.state.revision, replay.receipts.difference) == (first.state.revision, None)


def test_revisions_are_never_taken_back_from_a_plugin_that_issues_tokens():
    first, replay = run_and_replay(Order(), shop(IssuesTokens, tokens=1), shop(IssuesTokens, tokens=3))
    assert replay.state.revision == first.state.revision + 2
    assert (replay.receipts.difference.what, replay.receipts.difference.suspects) == (REVISIONS, {SHOP})


def test_revisions_are_never_taken_back_from_tokens_that_the_end_of_a_session_issues():
    class OrdersAtTheEnd(IssuesTokens):
        @session_ended
        def order_again(self, session: int, context: Context) -> None:
            self.order(Order(), context)

    first, replay = (Harness(shop(OrdersAtTheEnd, tokens=tokens), level=LEVEL) for tokens in (1, 3))
    first.open().end()
    replay.machine.receipts.expect(first.machine.receipts.unlogged.values(), replay.machine.applied_index)
    replay.open().end()
    assert replay.machine.state.revision == first.machine.state.revision + 2
    assert replay.machine.receipts.difference.suspects == {SHOP}


def test_a_plugin_that_issues_fewer_tokens_skips_the_unused_revisions():
    first, replay = run_and_replay(Order(), shop(IssuesTokens, tokens=3), shop(IssuesTokens, tokens=1))
    assert (replay.state.revision, replay.receipts.difference) == (first.state.revision, None)


@pytest.mark.parametrize(("before", "after"), [(0, 1), (1, 0), (1, 2)])
def test_another_nested_command_for_a_second_plugin_is_a_difference(before, after):
    _, replay = run_and_replay(Order(), shop(takes=before), shop(takes=after))
    assert replay.receipts.difference.what == f"the rows of {STOCK}"


def test_another_command_that_a_timer_runs_in_a_second_plugin_is_a_difference():
    def shop_that_schedules(amount):
        class Shop(FSM, name=SHOP):
            @applies(OrderLater)
            def order_later(self, command: OrderLater, context: Context) -> None:
                context.schedule("take", timedelta(seconds=1), Take(amount))

        return Shop

    _, replay = run_and_replay(OrderLater(), shop_that_schedules(1), shop_that_schedules(2))
    assert replay.receipts.difference.what == f"the rows of {STOCK}"
    assert SHOP in replay.receipts.difference.suspects


def test_the_same_nested_command_for_a_second_plugin_is_no_difference():
    first, replay = run_and_replay(Order(), shop(takes=1), shop(takes=1, tokens=2))
    assert (replay.state.revision, replay.receipts.difference) == (first.state.revision, None)


@pytest.mark.parametrize("parts", [(Order(), Take(1)), (Take(1), Order())], ids=["first", "last"])
@pytest.mark.parametrize("refused", [False, True])
def test_another_outcome_of_a_transaction_with_a_second_plugin_is_a_difference(parts, refused):
    _, replay = run_and_replay(Transaction((), parts).command, shop(refuses=refused), shop(refuses=not refused))
    assert SHOP in replay.receipts.difference.suspects


def test_a_nested_command_is_compared_even_if_its_plugin_comes_first_in_the_transaction():
    _, replay = run_and_replay(Transaction((), (Take(1), Order())).command, shop(takes=1), shop(takes=2))
    assert STOCK in replay.receipts.difference.what


def test_a_shifted_revision_in_a_second_plugins_timer_is_not_missed():
    first, replay = run_and_replay(Transaction((), (OrderLater(), StampLater())).command, shop(tokens=1), shop())
    assert replay.receipts.difference or replay.row_digests()[STOCK] == first.row_digests()[STOCK]
