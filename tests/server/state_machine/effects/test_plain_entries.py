"""Tests that an entry which every member runs cannot reach third-party code. Covers: SAFETY 114."""

import pytest

from tauraft.commands import Put
from tauraft.errors import CommandFailed, decode
from tauraft.fsm import FSM
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.holds import IssuesTokens
from tauraft.protocol.system import KeepAlive, Tick
from tauraft.server.state_machine import Item, Reach, reach_of
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.fencing.messages import CheckHold
from tauraft_primitives.locks.messages import Acquire
from tests.primitives.harness import SECOND_NS
from tests.server.state_machine.effects.harness import Preparing
from tests.server.state_machine.effects.shop import Borrow, Shop


@pytest.fixture
def replica():
    return Preparing(Shop, KeyValue, Locks, is_deterministic=False)


def apply_plain(replica, command, session=0):
    item = Item(session, 99 if session else 0, 0, 0, encode_message(command))
    return replica.append(replica.batch([item], is_plain=True))[0]


def may_be_plain(replica, reach=Reach.BUNDLED):
    return replica.machine.may_be_plain(reach, replica.now_ns, replica.wall_ns)


def test_a_plain_entry_refuses_to_call_a_third_party_handler(replica):
    (outcome,), _ = apply_plain(replica, Shop.add(0, 1), replica.open().id)
    assert isinstance(decode(outcome.data), CommandFailed) and not replica.fsm(Shop).totals
    assert replica.query(Shop.all_codes()) == []


def test_a_plain_entry_leaves_third_party_timers_and_expired_sessions_to_a_later_entry(replica):
    alice, bob = replica.open(), replica.open(ttl_s=1)
    alice.run(Shop.add_later(0, 1))
    alice.run(Borrow(), wait_s=1)
    alice.run(Put("k", b"v", ttl=2))
    replica.now_ns += 3 * SECOND_NS
    assert not may_be_plain(replica)
    apply_plain(replica, KeepAlive(((bob.id, 1),)))
    shop = replica.fsm(Shop)
    assert replica.machine.state.timers.count_of("tauraft.kv") == 0  # it has passed the timers before it
    assert not shop.totals and shop.line and replica.machine.sessions.get(bob.id) is not None
    replica.system(Tick())
    assert shop.totals and not shop.line and list(shop.left) == [bob.id]


def test_the_timers_of_keys_locks_and_renewed_sessions_need_no_prepared_entry(replica):
    alice, bob = replica.open(ttl_s=3), replica.open()
    alice.run(Put("k", b"v", ttl=2))
    alice.run(Acquire("x"))
    bob.run(Acquire("x"), wait_s=3)
    replica.advance(1)
    replica.renew(alice)
    replica.now_ns += int(2.5 * SECOND_NS)
    assert may_be_plain(replica)
    (timed_out,), _ = apply_plain(replica, Tick())
    assert timed_out.session == bob.id and not replica.machine.state.timers.is_any_due(replica.now_ns, replica.wall_ns)


def test_only_a_fenced_write_needs_a_plugin_that_issues_tokens(replica):
    class Tokens(IssuesTokens, FSM, name="acme.tokens"):
        def is_held(self, token):
            return True

    assert may_be_plain(replica, reach_of(CheckHold))
    replica = Preparing(Tokens)
    assert may_be_plain(replica, reach_of(Put)) and not may_be_plain(replica, reach_of(CheckHold))


def test_a_structural_entry_does_not_move_the_clock_past_a_timer_that_it_skips(replica):
    replica.open().run(Shop.add_later(0, 1))
    before_ns = replica.machine.state.now_ns
    replica.now_ns += 2 * SECOND_NS
    replica.append(replica.batch([], skips_timers=True))
    assert replica.machine.state.now_ns == before_ns and not replica.fsm(Shop).totals
