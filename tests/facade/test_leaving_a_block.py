"""Tests that leaving a ``with`` block does not wait for the cluster.

The engine releases the hold in the background, and orders the release before whatever this process does next.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from tauraft import errors
from tauraft.facade._blocking.primitives import Primitives
from tauraft.server.state_machine.batch import Item
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import Release
from tests.facade.concurrency import InThread
from tests.facade.facades import blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost, MachineReplica


class SlowReplica(MachineReplica):
    """Holds back every ``Release`` while ``keeps`` is true, so that all other commands overtake it."""

    keeps = False
    kept: list[Item]

    def propose(self, items: Sequence[Item]) -> None:
        releases = [item for item in items if self.keeps and isinstance(self.decode(item.payload), Release)]
        self.kept = [*getattr(self, "kept", []), *releases]
        super().propose([item for item in items if item not in releases])

    def go_on(self, _: Any = None) -> None:
        self.keeps, kept, self.kept = False, self.kept, []
        super().propose(kept)


@pytest.fixture
def host() -> MachineHost:
    host = MachineHost([Locks, Elections])
    host.make_replica = SlowReplica
    return host


@pytest.fixture
def cluster(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


def test_block_exit_returns_before_the_release_commits_and_later_queries_see_it(
    cluster: Primitives, host: MachineHost
) -> None:
    replica = host.replica
    assert isinstance(replica, SlowReplica)
    with blocking(host) as other:
        with cluster.lock("x"):
            replica.keeps = True
        wait_until(lambda: bool(replica.kept), "the release has arrived", timeout_s=5)
        assert other.lock("x").locked(), "it is not committed"
        asked = InThread(lambda: cluster.lock("x").locked())
        asked.join(0.1)
        assert asked.is_alive(), "it waits for what this process did before"
        cluster._caller.engine.post(replica.go_on, None)
        assert asked.value() is False
        assert other.lock("x").try_acquire() is not None


def test_a_lock_can_be_reacquired_immediately_after_block_exit(cluster: Primitives) -> None:
    tokens = []
    for _ in range(50):
        with cluster.lock("x", timeout=0) as hold, cluster.lock_all(["y", "z"], timeout=0):
            tokens.append(hold.token)
    assert tokens == sorted(set(tokens))


def test_a_release_overtaken_by_the_next_acquire_causes_no_false_deadlock(
    cluster: Primitives, host: MachineHost
) -> None:
    replica = host.replica
    assert isinstance(replica, SlowReplica)
    with cluster.lock("x") as first:
        replica.keeps = True
    again = InThread(lambda: cluster.lock("x").acquire())
    again.join(0.1)
    assert again.is_alive()
    cluster._caller.engine.post(replica.go_on, None)
    assert again.value().token > first.token


def test_a_delayed_release_causes_no_false_deadlock_with_another_session(
    cluster: Primitives, host: MachineHost
) -> None:
    replica = host.replica
    assert isinstance(replica, SlowReplica)
    with blocking(host) as other:
        theirs = other.lock("y").acquire()
        with cluster.lock("x"):
            replica.keeps = True
        waits = InThread(lambda: other.lock("x").acquire())
        wait_until(lambda: bool(other.lock("x").info().waiters), "the other one waits", timeout_s=5)
        mine = InThread(lambda: cluster.lock("y").acquire())
        mine.join(0.1)
        assert mine.is_alive(), "it holds nothing"
        cluster._caller.engine.post(replica.go_on, None)
        waits.value().release()
        theirs.release()
        assert mine.value().token > theirs.token


def test_reacquiring_a_lock_inside_its_block_raises_deadlock(cluster: Primitives) -> None:
    with cluster.lock("x"), pytest.raises(errors.Deadlock):
        cluster.lock("x").acquire()
