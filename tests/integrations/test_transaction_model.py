"""Plays random holds, writes, commits, rollbacks and losses against a model of SAFETY 126.

Each request has its own context, session and database, and the seed decides which one takes the next step. After each
step, the cluster must hold exactly what is in a block, or what an open transaction has written under.
"""

from __future__ import annotations

import random
from contextlib import ExitStack, nullcontext
from contextvars import Context
from dataclasses import dataclass

import pytest

from tauraft import errors
from tauraft.testing import MemoryCluster

pytest.importorskip("sqlalchemy", reason="needs the package sqlalchemy")
from sqlalchemy import Column, Integer, create_engine, func, select
from sqlalchemy.orm import Session, declarative_base

LOCKS = ("stock", "till")
STEPS = 300
Base = declarative_base()


class Sale(Base):
    __tablename__ = "sales"
    id = Column(Integer, primary_key=True)


@dataclass(eq=False)
class Grant:
    name: str  # a lock, or a queue with one item
    token: int
    is_lost: bool = False
    is_undone: bool = False


class Request:
    def __init__(self, cluster, grants, seen):
        self.cluster, self.grants, self.seen = cluster, grants, seen
        self.context, self.engine = Context(), create_engine("sqlite://", future=True)
        Base.metadata.create_all(self.engine)
        self.session = self.context.run(Session, self.engine)
        self.blocks: dict[Grant, ExitStack] = {}
        self.written_under: set[Grant] = set()
        self.has_unsent = False
        self.uncommitted = self.committed = 0

    def has(self, grant):
        return not grant.is_lost and (grant in self.blocks or grant in self.written_under)

    def enter(self, name, may_wait):
        if any(grant.is_lost or grant.name == name for grant in self.blocks):
            return
        kept = next((grant for grant in self.written_under if grant.name == name and not grant.is_lost), None)
        block, queue = ExitStack(), self.cluster.queue(name)
        try:
            if name not in LOCKS:
                queue.put("work", id="item")
            token = block.enter_context(self.cluster.lock(name, timeout=0) if name in LOCKS else queue.claim()).token
        except errors.WaitTimeout:
            assert may_wait
            self.seen.add("excluded")
            return
        except errors.LockLost:
            assert any(grant.is_lost and grant.name == name for grant in self.written_under)
            return
        assert not may_wait, "two requests have one lock"
        if kept is not None:
            assert token == kept.token, "the lock was free between two blocks of one transaction"
            self.seen.add("taken again")
        else:
            self.grants.append(kept := Grant(name, token))
        self.blocks[kept] = block

    def leave(self, grant):
        with pytest.raises(errors.LockLost) if grant.is_lost else nullcontext():
            self.blocks.pop(grant).close()

    def write(self):
        self.session.add(Sale())
        self.written_under.update(self.blocks)
        self.has_unsent, self.uncommitted = True, self.uncommitted + 1

    def send(self, how):
        """Flush or commit. Either may be refused only after a loss, and a commit then must be."""
        if self.has_unsent:
            self.written_under.update(self.blocks)
        is_doomed, self.has_unsent = any(grant.is_lost for grant in self.written_under), False
        try:
            how(self.session)
        except errors.LockLost:
            assert is_doomed, "a transaction was refused although it has lost nothing"
            self.seen.add("refused")
            return self.roll_back()
        if how is Session.commit:
            assert not is_doomed, "a transaction committed although another request could have its lock"
            self.committed, self.uncommitted = self.committed + self.uncommitted, 0
            self.written_under.clear()
        return None

    def roll_back(self):
        self.session.rollback()
        for grant in self.written_under - set(self.blocks):
            grant.is_undone = True
        self.written_under.clear()
        self.has_unsent, self.uncommitted = False, 0


def compare(cluster, requests, grants, seen):
    """Check the cluster against the model, and forget the grants that have ended."""
    held = [grant for grant in grants if any(request.has(grant) for request in requests)]
    for name in LOCKS:
        assert cluster.lock(name).info().token == next((grant.token for grant in held if grant.name == name), None)
    for grant in grants:
        if grant.name not in LOCKS:
            state = "claimed" if grant in held else "delayed" if grant.is_undone else "acked"
            assert cluster.queue(grant.name).get("item").state == state
            seen.add(state)
    grants[:] = held


@pytest.mark.parametrize("seed", [0, 1, *[pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 8)]])
def test_a_hold_lasts_exactly_as_long_as_its_block_or_the_transaction_that_wrote_under_it(seed):
    choices, grants, seen = random.Random(seed), [], set()
    with MemoryCluster() as cluster:
        requests = [Request(cluster, grants, seen) for _ in range(3)]
        for step in range(STEPS):
            request, dice, lock = choices.choice(requests), choices.random(), choices.choice(LOCKS)
            run, grant = request.context.run, next((grant for grant in grants if grant.name == lock), None)
            if dice < 0.25:
                run(request.enter, lock, grant is not None and not request.has(grant))
            elif dice < 0.3:
                run(request.enter, f"queue {step}", False)
            elif dice < 0.55:
                if request.blocks:
                    run(request.leave, choices.choice(list(request.blocks)))
            elif dice < 0.75:
                run(request.write)
            elif dice < 0.9:
                run(request.send, choices.choice([Session.flush, Session.commit]))
            elif dice < 0.96:
                run(request.roll_back)
            elif grant is not None:
                grant.is_lost = cluster.lock(lock).break_("test")
            compare(cluster, requests, grants, seen)
        for request in requests:
            for grant in list(request.blocks):
                request.context.run(request.leave, grant)
            request.context.run(request.send, Session.commit)
            assert request.session.scalar(select(func.count(Sale.id))) == request.committed
            request.session.close()
            request.engine.dispose()
        compare(cluster, requests, grants, seen)
    assert not grants
    assert seed > 1 or seen == {"excluded", "taken again", "refused", "claimed", "delayed", "acked"}
