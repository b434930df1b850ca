"""A single replica with the real state machine and plugins, but no log or network. Proposals commit at once."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import trio

from tauraft.client.links.connector import LocalDialer
from tauraft.core.messages import Entry, EntryKind
from tauraft.engine.engine import Engine
from tauraft.fsm import FSM, Message
from tauraft.protocol.system import Activate, Tick
from tauraft.server.replica import LeaderInfo, Suspension
from tauraft.server.replica.service_interface import ReplicaListener
from tauraft.server.service.command_service import CommandService
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.batch import Item, encode_batch
from tauraft.server.state_machine.change_log import ChangeLog
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.sessions.store import Outcome, StoredState
from tauraft.util.system import boottime_ns
from tests.server.service.own_parts import OwnParts


@dataclass
class MachineReplica(OwnParts):
    """Implements the interface ``tauraft.server.replica.service_interface.ServedReplica``."""

    fsms: Sequence[type[FSM]]
    clock: Callable[[], int] = boottime_ns
    peer_id: str = "A"
    namespace: str = "/raft/test"
    cluster_id: bytes = b"c"
    suspension: Suspension | None = None
    leader: LeaderInfo | None = field(default_factory=lambda: LeaderInfo("A", ()))

    def __post_init__(self) -> None:
        self.registry = Registry(self.fsms)
        self.machine = Machine(self.registry)
        self._listeners: list[ReplicaListener] = []
        self._log: list[Item] = []
        self._wake = trio.Event()
        self._later: list[tuple[int, Callable[[], object]]] = []
        for name, version, digest in (*levels.announced(levels.NEWEST)[-1:], *self.registry.supported()):
            self._log.append(self._system(Activate(name, version, digest)))
        self._apply()

    def _system(self, message: Message[Any]) -> Item:
        return Item(0, 0, 0, 0, self.registry.encode(message), message)

    @property
    def applied_index(self) -> int:
        return self.machine.applied_index

    @property
    def change_log(self) -> ChangeLog:
        return self.machine.change_log

    async def run(self) -> None:
        while True:
            due = self.machine.state.timers.next_deadline_ns()
            wait_s = float("inf") if due is None else max(0.0, (due - self.clock()) / 1e9)
            with trio.move_on_after(wait_s) as waited:
                await self._wake.wait()
            self._wake = trio.Event()
            if waited.cancelled_caught and not self._log:
                self._log.append(self._system(Tick()))
            self._apply()

    def propose(self, items: Sequence[Item]) -> list[Item]:
        self._log += items
        self._wake.set()
        return []

    def _apply(self) -> None:
        items, self._log = self._log, []
        if not items:
            return
        now = self.clock()
        entry = Entry(self.applied_index + 1, 1, EntryKind.BATCH, encode_batch(now, now, self.peer_id, items))
        outcomes, events = self.machine.apply(entry, [item.message for item in items])
        for listener in list(self._listeners):
            listener.applied(entry.index, outcomes, events)
        ready, self._later = self._later, []
        for index, done in ready:
            self.when_applied(index, done)

    def stored(self, session: int, sequence: int) -> Outcome | StoredState:
        return self.machine.answers.stored(session, sequence)

    def read_index(self, done: Callable[[int | None], object]) -> None:
        done(self.applied_index)

    def when_applied(self, index: int, done: Callable[[], object]) -> None:
        if self.applied_index >= index:
            done()
        else:
            self._later.append((index, done))

    def now_of_reads_ns(self, seen_now_ns: int) -> int:
        return self.machine.runner.now_of_reads_ns(self.clock())

    def decode(self, payload: bytes) -> Message[Any]:
        return self.registry.decode(payload)

    async def call(self, method: str, arguments: dict[str, Any]) -> Any:
        member = {
            "peer_id": "A", "addresses": [], "role": "voter", "host": "h", "is_leader": True, "label": "",
            "health": "healthy", "health_reason": "", "is_ready": True, "lag_bytes": 0, "lag_s": 0.0,
        }  # fmt: skip
        if method == "members":
            return [member]
        return {
            "namespace": self.namespace, "cluster_id": "c", "peer_id": "A", "state": "leader", "term": 1, "leader": member,
            "members": [member], "commit_index": self.applied_index, "applied_index": self.applied_index,
            "revision": self.machine.state.revision, "holder_pid": 1, "hosts": 1, "disks": 1, "warnings": [],
            "old_versions_needed_by": {},
        }  # fmt: skip


class MachineHost:
    """A host that shares one ``MachineReplica`` among any number of facades in this process."""

    fatal_error = None
    detour = None
    unavailable_reason = ""

    make_replica: type[MachineReplica] = MachineReplica

    def __init__(self, fsms: Sequence[type[FSM]]) -> None:
        self.fsms = fsms
        self.replica: MachineReplica | None = None
        self.service: CommandService

    @property
    def dialer(self) -> LocalDialer:
        return LocalDialer(self.service.connect_local)

    @asynccontextmanager
    async def open(self, engine: Engine) -> AsyncIterator[MachineHost]:
        if self.replica is None:
            self.replica = self.make_replica(self.fsms)
            self.service = CommandService(self.replica, boottime_ns, call=lambda *asked: self.replica.call(*asked))
            engine.nursery.start_soon(self.replica.run)
            engine.nursery.start_soon(self.service.run)
        yield self
