"""Tests the command that renews many locks, and the timer that they then share."""

from __future__ import annotations

from random import Random

import pytest

from tauraft.errors import InvalidArgument, NotHolder, TooLarge
from tauraft.facade.hold_tracking.hold_renewals import MAX_TOGETHER
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import MAX_RENEWED, Acquire, Break, Release, Renew, RenewAll
from tests.primitives.harness import Harness


def test_each_lock_expires_one_ttl_after_its_own_last_renewal() -> None:
    """Covers: SAFETY 98."""
    replica, random = Harness(Locks), Random(0)
    session, ttls = replica.open(), {"a": 3, "b": 3, "c": 3, "d": 5, "e": 5}
    tokens, deadlines = dict[str, int](), dict[str, int]()
    for now in range(120):
        deadlines = {name: deadline for name, deadline in deadlines.items() if deadline > now}
        assert set(replica.fsm(Locks).holds) == set(deadlines)
        chosen = [name for name in ttls if random.random() < 0.45]
        for name in chosen:
            if name not in deadlines:
                tokens[name] = session.run(Acquire(name, ttl=ttls[name])).value.token
            deadlines[name] = now + ttls[name]
        renewals = [Renew(name, tokens[name]) for name in chosen]
        session.run(renewals[0] if len(renewals) == 1 else Renew._merge_renewals(renewals))
        if chosen and random.random() < 0.1:
            session.run(Release(chosen[0], tokens[chosen[0]]))
            del deadlines[chosen[0]]
        if now % 40 == 0:
            replica.restore()
        replica.advance(1)


def test_locks_that_are_renewed_together_keep_one_timer() -> None:
    replica = Harness(Locks)
    session = replica.open()
    before = len(replica.machine.system.timers)
    renewals = [Renew(name, session.run(Acquire(name, ttl=5)).value.token) for name in "abc"]
    for order in (renewals, renewals[::-1]):
        replica.advance(1)
        session.run(Renew._merge_renewals(order))
    assert len(replica.machine.system.timers) == before + 1


def test_a_lock_that_is_named_twice_is_freed_once() -> None:
    replica = Harness(Locks)
    alice, bob = replica.open(), replica.open()
    assert alice.run(RenewAll(("a", "a"), 2 * alice.run(Acquire("a", ttl=1)).value.tokens)).value is None
    waiting = bob.run(Acquire("a"))
    replica.advance(2)
    assert replica.fsm(Locks).is_held(waiting.value.token)


def test_a_shared_timer_begins_the_lock_delay() -> None:
    replica = Harness(Locks)
    session = replica.open()
    session.run(RenewAll(("a",), session.run(Acquire("a", ttl=1, lock_delay=5)).value.tokens))
    replica.advance(2)
    assert list(replica.fsm(Locks).cooling) == ["a"]


@pytest.mark.parametrize("is_foreign", [False, True])
def test_a_broken_or_foreign_lock_keeps_all_from_being_renewed(is_foreign: bool) -> None:
    replica = Harness(Locks)
    alice, bob = replica.open(), replica.open()
    first = alice.run(Acquire("a", ttl=5)).value.token
    second = (bob if is_foreign else alice).run(Acquire("b", ttl=5)).value.token
    if not is_foreign:
        bob.run(Break("b", "stuck"))
    replica.advance(3)
    with pytest.raises(NotHolder):
        _ = alice.run(RenewAll(("a", "b"), (first, second))).value
    replica.advance(3)
    assert not replica.fsm(Locks).holds


def test_a_renewal_needs_a_token_for_each_of_a_limited_number_of_names() -> None:
    with pytest.raises(InvalidArgument, match="one token for each"):
        RenewAll(("a", "b"), (1,))
    with pytest.raises(TooLarge):
        Renew._merge_renewals([Renew("a", 1)] * (MAX_RENEWED + 1))


def test_one_command_renews_as_many_locks_as_a_client_merges() -> None:
    assert MAX_TOGETHER <= MAX_RENEWED
