"""Tests that only the holding session can release or change a hold, even if another session knows the token."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tauraft.errors import NotHolder
from tauraft.fsm import FSM, Command
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.groups.fsm import Groups
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.partitions.fsm import Partitions
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_plugins.semaphores.fsm import Semaphores
from tauraft_primitives.elections.messages import Campaign, Proclaim, Resign, Transfer
from tauraft_primitives.groups.messages import Join, LeaveGroup, UpdateMember
from tauraft_primitives.kv.messages import GrantLease, RenewLease, RevokeLease, TransferLease
from tauraft_primitives.locks.messages import Acquire, Release, Renew
from tauraft_primitives.once.messages import Begin, Finish, GiveUpTurn
from tauraft_primitives.partitions.messages import JoinWorkers, ReleasePartition, TakePartition
from tauraft_primitives.rwlocks.messages import AcquireRw, Downgrade, ReleaseRw
from tauraft_primitives.semaphores.messages import AcquirePermits, ReleasePermits
from tests.primitives.harness import Harness, SessionOf


def taken(take: Command[Any]) -> Callable[[SessionOf], Any]:
    return lambda session: session.run(take).value


def partition(session: SessionOf) -> Any:
    return session.run(TakePartition("x", session.run(JoinWorkers("x", 1)).value)).value


HELD: list[tuple[type[FSM], Callable[[SessionOf], Any], Callable[[Any], list[Command[Any]]]]] = [
    (Locks, taken(Acquire("x", ttl=9.0)), lambda held: [Renew("x", held.token), Release("x", held.token)]),
    (RwLocks, taken(AcquireRw("x", "write")), lambda held: [Downgrade("x", held.token), ReleaseRw("x", held.token)]),
    (Semaphores, taken(AcquirePermits("x", 1)), lambda held: [ReleasePermits("x", held.token)]),
    (
        Elections,
        taken(Campaign("x")),
        lambda held: [Proclaim("x", held.token, b""), Transfer("x", held.token, 1), Resign("x", held.token)],
    ),
    (Once, taken(Begin("x")), lambda held: [GiveUpTurn("x", held.token), Finish("x", held.token)]),
    (
        Groups,
        taken(Join("x", "me")),
        lambda held: [UpdateMember("x", "me", held.token, b""), LeaveGroup("x", "me", held.token)],
    ),
    (Partitions, partition, lambda held: [ReleasePartition("x", held.partition, held.token)]),
    (
        KeyValue,
        taken(GrantLease(9.0)),
        lambda held: [
            RenewLease(held.id, held.token),
            TransferLease(held.id, held.token, 1),
            RevokeLease(held.id, held.token),
        ],
    ),
]


@pytest.mark.parametrize(("fsm", "take", "words"), HELD, ids=[fsm.__name__ for fsm, _, _ in HELD])
def test_another_session_that_knows_the_token_cannot_end_or_change_a_hold(
    fsm: type[FSM], take: Callable[[SessionOf], Any], words: Callable[[Any], list[Command[Any]]]
) -> None:
    replica = Harness(fsm)
    holder, other = replica.open(), replica.open()
    held = take(holder)
    for word in words(held):
        with pytest.raises(NotHolder):
            other.run(word).value  # noqa: B018
        assert replica.fsm(fsm).is_held(held.token)
    assert holder.run(words(held)[-1]).value is None
    assert not replica.fsm(fsm).is_held(held.token)
