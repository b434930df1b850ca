"""Tests that a suspended plugin runs nothing, and later learns of each event that it missed exactly once."""

from __future__ import annotations

import pytest

from tauraft.errors import PluginSuspended
from tauraft.fsm import FSM, Context, Table, session_ended
from tauraft.fsm.holds import PORTION
from tauraft.protocol.system import Resume, Retire, Suspend
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import LOCKS, Acquire, AcquireAll, ListLocks
from tests.primitives.harness import Harness
from tests.server.state_machine.upgrades.desks import activate

ENDS = "test.ends"
MANY_LOCKS = AcquireAll(tuple(map(str, range(PORTION + 1))))


class Ends(FSM, name=ENDS):
    calls: Table[int, int]

    @session_ended
    def count(self, session: int, context: Context) -> None:
        self.calls[session] = self.calls.get(session, 0) + 1


@pytest.fixture
def replica() -> Harness:
    return Harness(Locks, Ends)


@pytest.mark.parametrize("event", ["ttl", "withdrawal", "session end"])
def test_a_lock_that_ends_during_a_suspension_goes_to_the_first_live_waiter_afterwards(
    replica: Harness, event: str
) -> None:
    holder, gone, waiter = (replica.open() for _ in range(3))
    grant = holder.run(Acquire("x", ttl=5))
    gone.run(Acquire("x"))
    waiting = waiter.run(Acquire("x"))
    replica.system(Suspend(LOCKS, 1, "test"))
    gone.end()
    if event == "ttl":
        replica.advance(5)
    elif event == "withdrawal":
        holder.withdraw(grant)
    else:
        holder.learn()
        holder.end()
    with pytest.raises(PluginSuspended):
        _ = waiter.run(Acquire("y")).value
    assert not waiting.is_done
    replica.restore()
    replica.system(Resume(LOCKS))
    replica.advance(1)
    assert waiting.value.waited


def test_a_resumed_plugin_releases_every_batch_of_an_ended_session(replica: Harness) -> None:
    holder = replica.open()
    assert holder.run(MANY_LOCKS).value
    holder.learn()
    replica.system(Suspend(LOCKS, 1, "test"))
    holder.end()
    replica.system(Resume(LOCKS))
    assert replica.query(ListLocks()) == ()


def test_a_suspended_plugin_learns_once_of_a_session_that_ended_in_batches(replica: Harness) -> None:
    holder = replica.open()
    holder.run(MANY_LOCKS)
    holder.learn()
    replica.system(Suspend(ENDS, 1, "test"))
    holder.end()
    replica.advance(1)
    for command in (Resume(ENDS), Suspend(ENDS, 1, "again"), Resume(ENDS)):
        replica.system(command)
    assert dict(replica.fsm(Ends).calls) == {holder.id: 1}


def test_a_plugin_that_is_suspended_between_two_batches_releases_the_rest_when_it_resumes(replica: Harness) -> None:
    holder = replica.open()
    holder.run(MANY_LOCKS)
    holder.learn()
    holder.end()
    assert len(replica.query(ListLocks())) == 1
    replica.system(Suspend(LOCKS, 1, "test"))
    replica.advance(1)
    replica.system(Resume(LOCKS))
    assert replica.query(ListLocks()) == ()


def test_a_retired_plugin_forgets_the_events_that_it_missed(replica: Harness) -> None:
    replica.system(Suspend(ENDS, 1, "test"))
    replica.open().end()
    replica.system(Retire(ENDS))
    activate(replica, Ends)
    replica.system(Suspend(ENDS, 1, "again"))
    replica.system(Resume(ENDS))
    assert not replica.fsm(Ends).calls


@pytest.mark.parametrize("level", [3, 6])
def test_the_error_names_resume_plugin_except_at_released_levels(level: int) -> None:
    replica = Harness(Locks, level=level)
    replica.system(Suspend(LOCKS, 1, "test"))
    with pytest.raises(PluginSuspended) as raised:
        _ = replica.open().run(Acquire("x")).value
    assert (f"`tauraft resume-plugin {LOCKS}`" in str(raised.value)) == (level == 6)
