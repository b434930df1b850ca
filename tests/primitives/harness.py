"""Drives one state machine directly, with sessions and a manual clock. There is no event loop, network or log.

replica = Harness(Locks)
alice, bob = replica.open(), replica.open()
first = alice.run(Acquire("x"))      # answered: a Reply that is done
second = bob.run(Acquire("x"))       # waits
alice.run(Release("x", first.value.token))
assert second.value.token > first.value.token
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Generic, TypeVar

from tauraft import errors
from tauraft.core.messages import Entry, EntryKind, SnapshotMeta
from tauraft.fsm import FSM, Command, Message, Query
from tauraft.fsm.codecs.payloads import decode_answer
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Activate, Close, KeepAlive, Open, SetWall, Tick, Withdraw
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.batch import Batch, Item, pack_item
from tauraft.server.state_machine.catalog import CatalogEntry
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.sessions.store import Outcome
from tauraft.util.names import SYSTEM

R = TypeVar("R")
SECOND_NS = 1_000_000_000
WALL_START_NS = 1_700_000_000 * SECOND_NS


class Reply(Generic[R]):
    """The outcome of one command, which is None while the command waits."""

    def __init__(self, message: Command[R], sequence: int) -> None:
        self.message = message
        self.sequence = sequence
        self.outcome: Outcome | None = None

    @property
    def is_done(self) -> bool:
        return self.outcome is not None

    @property
    def is_withdrawn(self) -> bool:
        return self.outcome is not None and self.outcome.kind is AnswerKind.WITHDRAWN

    @property
    def value(self) -> R:
        """Return the command's result, or raise the error with which it was refused."""
        assert self.outcome is not None, f"{self.message} waits"
        if self.outcome.kind is AnswerKind.ERROR:
            raise errors.decode(self.outcome.data)
        assert self.outcome.kind in (AnswerKind.VALUE, AnswerKind.STANDS), self.outcome
        found: R = decode_answer(self.message, self.outcome.data)
        return found


class SessionOf:
    """One client's session on the harness."""

    def __init__(self, harness: Harness, number: int) -> None:
        self.id = number
        self._harness = harness
        self._next = 1

    def run(self, command: Command[R], *, wait_s: float = 0) -> Reply[R]:
        """Apply ``command``. ``wait_s`` is the timeout that the state machine enforces on a wait, or 0 for none."""
        reply: Reply[R] = Reply(command, self._next)
        self._next += 1
        self._harness.expect(self.id, reply)
        payload = self._harness.registry.encode(command)
        item = Item(self.id, reply.sequence, 0, int(wait_s * SECOND_NS), payload, None)
        self._harness.commit([item])
        return reply

    def withdraw(self, reply: Reply[Any]) -> None:
        """Withdraw a command whose caller gives up. This also undoes a grant that the caller never received."""
        reply.outcome = None
        self._harness.system(Withdraw(self.id, reply.sequence))

    def learn(self) -> None:
        """Acknowledge all answers so far, so that they cannot be withdrawn, not even when the session ends."""
        self._harness.system(Withdraw(self.id, 0, self._next))

    def end(self) -> None:
        self._harness.system(Close(self.id))


class Harness:
    """A single replica that runs the given FSMs. By default, all are active and the cluster level is the newest."""

    def __init__(
        self, *fsms: type[FSM], activate: bool = True, level: int = levels.NEWEST, catalog: Iterable[CatalogEntry] = ()
    ) -> None:
        self.registry = Registry(fsms, catalog)
        self.machine = Machine(self.registry)
        self.now_ns = SECOND_NS
        self.wall_ns = WALL_START_NS
        self.stopped_ns = 0
        self.term = 1
        self._waiting: dict[tuple[int, int], Reply[Any]] = {}
        self._opened = self._restored_at = 0
        if level > levels.OLDEST:
            self.raise_level(level)
        for name, version, digest in self.registry.supported() if activate else ():
            self.system(Activate(name, version, digest))

    def raise_level(self, level: int) -> None:
        self.system(Activate(SYSTEM, level, levels.DIGEST, "tauraft"))

    def open(self, ttl_s: float = 1e6) -> SessionOf:
        self._opened += 1
        nonce = b"%d" % self._opened
        self.system(Open(nonce, b"", int(ttl_s * SECOND_NS), f"peer-{self._opened}", "host", self._opened, None))
        session = self.machine.sessions.opened_by(nonce)
        assert session is not None
        return SessionOf(self, session.id)

    def renew(self, *sessions: SessionOf) -> None:
        """Apply one command with a keepalive of each of ``sessions``."""
        self.system(KeepAlive(tuple((session.id, 1) for session in sessions)))

    def query(self, query: Query[R]) -> R:
        found: R = self.machine.runner.answer(query)
        return found

    def measured(self, name: str) -> dict[tuple[tuple[str, str], ...], float]:
        """Return the current values of the metric ``name``, keyed by their labels."""
        return {one.labels: one.value for one in self.machine.runner.measurements(self.now_ns) if one.name == name}

    def fsm(self, kind: type[FSM]) -> Any:
        """Return the live state machine, so that a test can inspect its tables."""
        return self.machine.state.fsms[kind.fsm_name]

    def restore(self) -> None:
        """Replace the machine with one that is restored from a snapshot of it."""
        view = self.machine.freeze()
        rows = [row for rows in view.slices(100) for row in rows]
        view.close()
        fresh = Machine(self.registry)
        fresh.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, iter(rows))
        self.machine = fresh

    def restore_if_changed(self) -> None:
        """Do as ``restore`` does, unless nothing was applied since the last call. Random tests often repeat a step."""
        if self._restored_at != self.machine.applied_index:
            self._restored_at = self.machine.applied_index
            self.restore()

    def advance(self, seconds: float, *, wall_seconds: float | None = None) -> None:
        """Advance the cluster clock and the wall clock, and fire the timers that become due, in order."""
        target = self.now_ns + int(seconds * SECOND_NS)
        wall_target = self.wall_ns + int((seconds if wall_seconds is None else wall_seconds) * SECOND_NS)
        while True:
            due, due_wall = (
                self.machine.state.timers.next_deadline_ns(),
                self.machine.state.timers.next_wall_deadline_ns(),
            )
            to_go = min(
                target - self.now_ns if due is None else due - self.now_ns,
                target - self.now_ns if due_wall is None else due_wall - self.wall_ns,
            )
            if to_go >= target - self.now_ns:
                break
            self.now_ns += max(0, to_go)
            self.wall_ns += max(0, to_go)
            self.system(Tick())
        self.now_ns, self.wall_ns = target, max(self.wall_ns, wall_target)
        self.system(Tick())

    def stop(self, seconds: float) -> None:
        """Let time pass while the cluster is stopped, and apply one entry, which fires only the first overdue timers."""
        self.stopped_ns += int(seconds * SECOND_NS)
        self.wall_ns += int(seconds * SECOND_NS)
        self.system(Tick())

    def set_wall_back(self, seconds: float) -> None:
        """Set the wall clock back, as a leader does after the voters' clocks were set back, and fire due timers."""
        self.wall_ns -= int(seconds * SECOND_NS)
        self.system(SetWall(self.wall_ns))
        self.system(Tick())

    def system(self, message: Message[Any]) -> None:
        self.commit([Item(0, 0, 0, 0, self.registry.encode(message), None)])

    def expect(self, session: int, reply: Reply[Any]) -> None:
        self._waiting[session, reply.sequence] = reply

    def commit(self, items: list[Item]) -> None:
        """Apply ``items`` as one log entry, and store each outcome in its reply."""
        machine = self.machine
        data = Batch(self.now_ns, self.wall_ns, "leader", [*map(pack_item, items)], stopped_ns=self.stopped_ns).encode()
        outcomes, _ = machine.apply(Entry(machine.applied_index + 1, self.term, EntryKind.BATCH, data))
        for outcome in outcomes:
            reply = self._waiting.get((outcome.session, outcome.sequence))
            if reply is not None:
                reply.outcome = outcome
