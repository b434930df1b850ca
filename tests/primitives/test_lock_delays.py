"""Tests that a lock's delay is visible, and that an operator can end it (SAFETY 72)."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tauraft.errors import NotHolder
from tauraft.holds import position_in_words
from tauraft.server.state_machine import levels
from tauraft.types import instant
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import (
    NO_HOLDER,
    Acquire,
    AcquireAll,
    AskStanding,
    Break,
    GiveBack,
    Info,
    ListLocks,
    Release,
)
from tests.primitives.harness import Harness


def lose(replica: Harness) -> tuple[int, int]:
    """Let a holder lose the lock "b" with a delay of 100 s, and return its session id and token."""
    holder = replica.open()
    token = holder.run(Acquire("b", lock_delay=100)).value.token
    holder.end()
    return holder.id, token


def test_a_delay_is_shown_only_to_a_client_that_asks_for_it() -> None:
    replica = Harness(Locks)
    session, _ = lose(replica)
    info = replica.query(Info("b", with_delays=True))
    assert info.delayed_until == instant(replica.machine.state.wall_ns) + timedelta(seconds=100)
    assert info.lost_by is not None
    assert info.lost_by.session == session
    assert replica.query(Info("b")).delayed_until is None
    replica.advance(101)
    assert replica.query(Info("b", with_delays=True)).delayed_until is None
    assert not replica.fsm(Locks).lost_holds


@pytest.mark.parametrize(
    ("level", "words"), [(3, "held by nobody now"), (4, "in its lock_delay, because its last holder lost it")]
)
def test_a_reminder_names_the_delay_from_level_4_on(level: int, words: str) -> None:
    replica = Harness(Locks, level=level)
    lose(replica)
    waiter = replica.open()
    waiter.run(Acquire("b", attempt=1))
    position = replica.query(AskStanding("b", waiter.id, 1))
    assert position is not None
    assert position_in_words(position) == f"{words}; 0 ahead of you"


def test_lock_all_waits_for_the_delay_of_each_of_its_locks() -> None:
    replica = Harness(Locks)
    _, token = lose(replica)
    waiting = replica.open().run(AcquireAll(("a", "b")))
    replica.advance(99)
    assert not waiting.is_done, "a lock was granted during its lock_delay"
    replica.advance(1)
    assert min(waiting.value.tokens) > token


def test_delayed_locks_are_listed_among_the_held_ones() -> None:
    replica = Harness(Locks)
    lose(replica)
    for name in "ac":
        replica.open().run(Acquire(name))
    assert [one.name for one in replica.query(ListLocks(with_delays=True))] == ["a", "b", "c"]
    assert [one.name for one in replica.query(ListLocks())] == ["a", "c"]


@pytest.mark.parametrize("level", [4, levels.NEWEST])
def test_a_break_ends_the_delay_and_is_recorded(level: int) -> None:
    replica = Harness(Locks, level=level)
    _, token = lose(replica)
    waiting = replica.open().run(Acquire("b"))
    assert replica.open().run(Break("b", "it is gone")).value == token
    assert waiting.value.token > token
    last = replica.query(Info("b")).last_break
    assert last is not None
    assert (last.token, last.reason) == (token, "it is gone")


def test_a_delay_that_was_broken_leaves_no_timer() -> None:
    replica = Harness(Locks)
    lose(replica)
    operator = replica.open()
    operator.run(Break("b", "it is gone"))
    operator.end()
    assert replica.machine.state.timers.next_deadline_ns() is None


def test_the_delay_follows_an_acknowledged_grant_whose_session_ends() -> None:
    replica = Harness(Locks)
    holder = replica.open()
    holder.run(Acquire("b", lock_delay=100))
    holder.learn()
    holder.end()
    assert not replica.open().run(Acquire("b")).is_done


def test_no_delay_follows_a_grant_that_its_caller_withdraws() -> None:
    replica = Harness(Locks)
    holder = replica.open()
    holder.withdraw(holder.run(Acquire("b", lock_delay=100)))
    assert replica.open().run(Acquire("b")).value.token


def test_a_break_that_is_aimed_at_a_holder_never_ends_the_delay() -> None:
    replica = Harness(Locks)
    _, token = lose(replica)
    waiting = replica.open().run(Acquire("b"))
    assert replica.open().run(Break("b", "it hangs", token=token)).value is None
    assert not waiting.is_done


def test_a_break_that_is_aimed_at_the_delay_never_breaks_the_next_holder() -> None:
    replica = Harness(Locks)
    lose(replica)
    replica.open().run(Acquire("b"))
    replica.advance(101)
    with pytest.raises(NotHolder):
        _ = replica.open().run(Break("b", "it is gone", token=NO_HOLDER)).value


def test_a_delay_that_began_at_level_3_is_shown_and_can_be_ended_at_level_4() -> None:
    replica = Harness(Locks, level=3)
    lose(replica)
    operator, waiting = replica.open(), replica.open().run(Acquire("b"))
    assert operator.run(Break("b", "it is gone")).value is None
    assert replica.query(Info("b", with_delays=True)).delayed_until is not None
    replica.raise_level(4)
    assert operator.run(Break("b", "it is gone")).value == NO_HOLDER
    assert waiting.is_done


@pytest.mark.parametrize("level", [4, 5])
@pytest.mark.parametrize("names_token", [False, True])
def test_the_delay_follows_a_broken_hold_that_is_given_back_from_level_5_on(level: int, names_token: bool) -> None:
    replica = Harness(Locks, level=level)
    holder, operator = replica.open(), replica.open()
    token = holder.run(Acquire("b", lock_delay=100, attempt=1)).value.token
    waiting = replica.open().run(Acquire("b"))
    operator.run(Break("b", "the holder hangs"))
    holder.run(Release("b", token) if names_token else GiveBack(("b",), 1))
    assert waiting.is_done == (level == 4)
    operator.run(Break("b", "the holder has stopped"))
    assert waiting.value.token > token
