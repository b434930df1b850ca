"""Sends queue commands to a replica without Raft, and reads the state of items."""

from __future__ import annotations

from typing import Any

from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues.messages import (
    Claimed,
    Enqueue,
    TakeItems,
)
from tests.primitives.harness import Harness, Reply, SessionOf


def put(session: SessionOf, body: str = "x", queue: str = "q", **options: Any) -> Any:
    return session.run(Enqueue(queue, body.encode(), **options)).value


def claim(session: SessionOf, queue: str = "q", **options: Any) -> Claimed | None:
    taken = session.run(TakeItems(queue, **options)).value
    return taken[0] if taken else None


def wait_for_claim(session: SessionOf, queue: str = "q", **options: Any) -> Reply[tuple[Claimed, ...]]:
    return session.run(TakeItems(queue, wait=True, **options))


def claim_bodies(session: SessionOf, queue: str = "q", count: int = 1_000) -> list[str]:
    return [item.body.decode() for item in session.run(TakeItems(queue, count=count)).value]


def state_of(replica: Harness, id_: str, queue: str = "q") -> str | None:
    row = replica.fsm(Queues).items.get((queue, id_))
    return None if row is None else str(row.state)
