"""The state machine for partitioners, which divide a fixed number of partitions among the current workers.

Each partition is *assigned* to one worker (``target``) and *held* by at most one, with its own fencing token. A worker
acquires the partitions that are assigned to it and not held. When workers join or leave, as few partitions as possible
are reassigned.

When a held partition is reassigned, its holder is notified (``AwaitCall``), finishes its work and releases it. Only
then can the new worker acquire it. A holder that never releases keeps the partition until its session ends, because a
delay does less harm than two workers on one partition.

Each command takes O(log n) time, except that joining and leaving visit every partition.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar, Final

from tauraft.errors import Mismatch, NotHolder
from tauraft.fsm import FSM, Context, Table, Ticket, answers, applies, session_ended, withdraws
from tauraft.fsm.holds import IssuesTokens, WouldWait
from tauraft.fsm.wording import worded
from tauraft.records import dataclass
from tauraft.types import Owner
from tauraft_primitives.partitions.messages import (
    PARTITIONS,
    AskPartitions,
    AwaitCall,
    GiveBackPartition,
    GiveBackWorker,
    HoldsPartition,
    JoinWorkers,
    LeaveWorkers,
    PartitionInfo,
    PartitionsInfo,
    ReleasePartition,
    TakenPartition,
    TakePartition,
)

OFFERS_REASSIGNED: Final = 7  # from this cluster level on, a removed worker's partitions all go to waiting workers


@dataclass(frozen=True, slots=True)
class Worker:
    owner: Owner
    attempt: int


@dataclass(frozen=True, slots=True)
class Taker:
    ticket: Ticket[TakenPartition]
    attempt: int


@dataclass(frozen=True, slots=True)
class PartitionRow:
    """The stored state of a partition.

    ``target`` is the worker that it is assigned to. ``holder`` is the worker that holds it, or 0 if none does.
    ``token`` is the holder's fencing token.
    """

    target: int
    holder: int = 0
    token: int = 0
    session: int = 0
    sequence: int = 0
    attempt: int = 0


class Partitions(IssuesTokens, FSM, name=PARTITIONS, version=1):
    teardown: ClassVar[int] = 50
    sql_views: ClassVar[Mapping[str, str]] = {
        "partitions": "SELECT key_0 AS name, key_1 AS number, target, holder, token FROM tauraft_partitions_assigned"
    }
    counts: Table[str, int]  # name -> number of partitions
    workers: Table[tuple[str, int], Worker]  # (name, worker)
    assigned: Table[tuple[str, int], PartitionRow]  # (name, partition)
    free: Table[tuple[str, int, int], None]  # (name, target, partition): held by nobody
    takers: Table[tuple[str, int, int], Taker]  # (name, worker, revision)
    callers: Table[int, Ticket[None]]  # by token: answered when the partition is reassigned
    tokens: Table[int, tuple[str, int]]
    by_session: Table[tuple[int, str, int], None]  # (session, name, worker)
    taken: Table[tuple[int, str, int], None]  # (session, name, partition), for held partitions

    # ---- workers ----

    @applies(JoinWorkers, uses_reserve=True)
    def join(self, command: JoinWorkers, context: Context) -> int:
        assert context.session is not None
        name = command.name
        count = self.counts.get(name)
        if count is None:
            self.counts[name] = command.partitions
        elif count != command.partitions:
            raise Mismatch(
                worded(
                    t"the partitioner {name!r} exists with {count} partitions, but this worker passed "
                    t"{command.partitions}; all workers must pass the same number"
                )
            )
        worker = context.new_revision()
        self.workers[name, worker] = Worker(replace(command.who, session=context.session), command.attempt)
        self.by_session[context.session, name, worker] = None
        self._share(name, context)
        return worker

    @applies(LeaveWorkers, uses_reserve=True)
    def leave(self, command: LeaveWorkers, context: Context) -> None:
        worker = self.workers.get((command.name, command.worker))
        if worker is not None and worker.owner.session == context.session:
            self._remove(command.name, [command.worker], context)

    @applies(GiveBackWorker, uses_reserve=True)
    def give_back_worker(self, command: GiveBackWorker, context: Context) -> None:
        session, name = context.session, command.name
        if session is None:
            return
        mine = [key[2] for key, _ in self.by_session.under(session, name)]
        gone = [worker for worker in mine if self.workers[name, worker].attempt == command.attempt]
        if gone:
            self._remove(name, gone, context)

    @session_ended
    def lose_workers(self, session: int, context: Context) -> None:
        gone: dict[str, list[int]] = {}
        for (_, name, worker), _ in self.by_session.under(session):
            gone.setdefault(name, []).append(worker)
        for name, workers in gone.items():
            self._remove(name, workers, context)

    # ---- partitions ----

    @applies(TakePartition, uses_reserve=True)
    def take(self, command: TakePartition, context: Context) -> TakenPartition | Ticket[TakenPartition]:
        name, worker = command.name, command.worker
        found = self.workers.get((name, worker))
        if found is None or found.owner.session != context.session:
            raise NotHolder(
                worded(
                    t"worker {worker} has left the partitioner {name!r} or lost its session, so it was not given a "
                    t"partition"
                )
            )
        ticket = context.wait(TakePartition)
        taker = Taker(ticket, command.attempt)
        first = next(self.free.under(name, worker), None)
        if first is not None:
            return self._grant(name, first[0][2], worker, taker, context)
        if command.patience == 0:
            raise WouldWait(
                "would-wait", worded(t"no further partition is available for this worker, and this call does not wait")
            )
        self.takers[name, worker, ticket.revision] = taker
        return ticket

    @withdraws(TakePartition)
    def withdraw(self, command: TakePartition, ticket: Ticket[TakenPartition], context: Context) -> None:
        name, key = command.name, (command.name, command.worker, ticket.revision)
        waiting = self.takers.get(key)
        if waiting is not None and waiting.ticket == ticket:
            del self.takers[key]
            return
        for partition in self._taken_by(ticket.session, name):
            if self.assigned[name, partition].sequence == ticket.sequence:
                self._let_go(name, partition, context)

    @applies(ReleasePartition, uses_reserve=True)
    def release(self, command: ReleasePartition, context: Context) -> None:
        row = self.assigned.get((command.name, command.partition))
        if row is None or not row.holder or (row.token, row.session) != (command.token, context.session):
            raise NotHolder(
                worded(t"token {command.token} no longer holds partition {command.partition} of {command.name!r}")
            )
        self._let_go(command.name, command.partition, context)

    @applies(GiveBackPartition, uses_reserve=True)
    def give_back(self, command: GiveBackPartition, context: Context) -> None:
        if context.session is None:
            return
        for partition in self._taken_by(context.session, command.name):
            if self.assigned[command.name, partition].attempt == command.attempt:
                self._let_go(command.name, partition, context)

    @applies(AwaitCall, uses_reserve=True)
    def await_call(self, command: AwaitCall, context: Context) -> Ticket[None] | None:
        row = self.assigned.get((command.name, command.partition))
        if row is None or not row.holder or row.token != command.token or row.target != row.holder:
            return None
        if command.token in self.callers or row.session != context.session:
            raise NotHolder(
                worded(
                    t"cannot wait for the partition with token {command.token} to be reassigned: it belongs to another "
                    t"session, or a call is already waiting"
                )
            )
        ticket = self.callers[command.token] = context.wait(AwaitCall)
        return ticket

    @withdraws(AwaitCall)
    def withdraw_call(self, command: AwaitCall, ticket: Ticket[None], context: Context) -> None:
        if self.callers.get(command.token) == ticket:
            del self.callers[command.token]

    # ---- queries ----

    def is_held(self, token: int) -> bool:
        """Return whether this fencing token belongs to the current holder of a partition."""
        return token in self.tokens

    @answers(HoldsPartition)
    def holds_it(self, query: HoldsPartition) -> bool:
        return self.tokens.get(query.token) == (query.name, query.partition)

    @answers(AskPartitions)
    def info(self, query: AskPartitions) -> PartitionsInfo | None:
        name = query.name
        if name not in self.counts:
            return None
        owners = {worker: found.owner for (_, worker), found in self._workers_of(name)}
        partitions = tuple(
            PartitionInfo(
                partition,
                owners.get(row.holder),
                row.token if row.holder else None,
                None if row.target == row.holder else owners.get(row.target),
            )
            for (_, partition), row in self._partitions_of(name)
        )
        return PartitionsInfo(name, tuple(owners.values()), partitions)

    # ---- assigning partitions ----

    def _share(self, name: str, context: Context) -> None:
        """Spread the partitions evenly over the current workers, with as few reassignments as possible."""
        workers = [key[1] for key, _ in self._workers_of(name)]
        count = self.counts[name]
        rows = dict.fromkeys(range(count), PartitionRow(0)) | {key[1]: row for key, row in self._partitions_of(name)}
        has = dict.fromkeys(workers, 0)
        for row in rows.values():
            if row.target in has:
                has[row.target] += 1
        least, odd = divmod(count, len(workers))
        by_number = sorted(workers, key=lambda worker: (-has[worker], worker))
        quota = {worker: least + (place < odd) for place, worker in enumerate(by_number)}
        homeless = []
        for partition in reversed(range(count)):
            target = rows[partition].target
            if target not in has:
                homeless.append(partition)
            elif has[target] > quota[target]:
                has[target] -= 1
                homeless.append(partition)
        in_need = workers[::-1]  # reversed, so that the oldest worker is at the top of the stack
        for partition in reversed(homeless):
            row = rows[partition]
            # The current holder may keep the partition if it is below its quota, even if it was already asked to
            # release it.
            keeps = row.holder in has and has[row.holder] < quota[row.holder]
            while not keeps and has[in_need[-1]] >= quota[in_need[-1]]:
                in_need.pop()
            worker = row.holder if keeps else in_need[-1]
            has[worker] += 1
            self._assign(name, partition, row, worker, context)

    def _assign(self, name: str, partition: int, row: PartitionRow, worker: int, context: Context) -> None:
        if not row.holder:
            self.free.pop((name, row.target, partition), None)
        self.assigned[name, partition] = replace(row, target=worker)
        if not row.holder:
            self._offer(name, partition, worker, context)
        elif row.holder != worker:
            self._call(row.token, context)

    def _offer(self, name: str, partition: int, worker: int, context: Context) -> None:
        self.free[name, worker, partition] = None
        first = next(self.takers.under(name, worker), None)
        if first is not None:
            key, taker = first
            del self.takers[key]
            context.answer(taker.ticket, self._grant(name, partition, worker, taker, context))

    def _grant(self, name: str, partition: int, worker: int, taker: Taker, context: Context) -> TakenPartition:
        token = context.new_revision()
        session = taker.ticket.session
        del self.free[name, worker, partition]
        self.assigned[name, partition] = PartitionRow(
            worker, worker, token, session, taker.ticket.sequence, taker.attempt
        )
        self.tokens[token] = name, partition
        self.taken[session, name, partition] = None
        return TakenPartition(partition, token)

    def _let_go(self, name: str, partition: int, context: Context) -> None:
        row = self._forget_hold(name, partition, context)
        self._offer(name, partition, row.target, context)

    def _forget_hold(self, name: str, partition: int, context: Context) -> PartitionRow:
        row = self.assigned[name, partition]
        del self.tokens[row.token]
        del self.taken[row.session, name, partition]
        self._call(row.token, context)
        left = self.assigned[name, partition] = PartitionRow(row.target)
        return left

    def _call(self, token: int, context: Context) -> None:
        ticket = self.callers.pop(token, None)
        if ticket is not None:
            context.answer(ticket, None)

    def _remove(self, name: str, gone: list[int], context: Context) -> None:
        held: dict[int, list[int]] = {}
        for (_, partition), row in self._partitions_of(name):
            held.setdefault(row.holder, []).append(partition)
        for worker in gone:
            found = self.workers.pop((name, worker))
            del self.by_session[found.owner.session, name, worker]
            for key, taker in list(self.takers.under(name, worker)):
                del self.takers[key]
                context.answer(
                    taker.ticket,
                    NotHolder(worded(t"the worker left {name!r} while it was waiting for a partition")),
                )
            for partition in held.get(worker, ()):
                self.free[name, self._forget_hold(name, partition, context).target, partition] = None
        if self._workers_of(name):
            self._share(name, context)
            if context.level >= OFFERS_REASSIGNED:
                # A partition that had been reassigned earlier keeps its target, so ``_share`` has not offered it.
                for partition in (partition for worker in gone for partition in held.get(worker, ())):
                    if not (row := self.assigned[name, partition]).holder:
                        self._offer(name, partition, row.target, context)
            return
        del self.counts[name]
        for place, row in self._partitions_of(name):
            del self.assigned[place]
            del self.free[name, row.target, place[1]]

    def _workers_of(self, name: str) -> list[tuple[tuple[str, int], Worker]]:
        return list(self.workers.under(name))

    def _partitions_of(self, name: str) -> list[tuple[tuple[str, int], PartitionRow]]:
        return list(self.assigned.under(name))

    def _taken_by(self, session: int, name: str) -> list[int]:
        return [key[2] for key, _ in self.taken.under(session, name)]
