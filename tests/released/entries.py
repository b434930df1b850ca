"""Records and replays a release's log entries, with digests of the state and of the results after each entry.

The current code must produce the same states and results from these entries (see docs/operations/updating.md). To record random commands into
FILE, put the release's tree on the path and run:

    python tests/released/entries.py FILE

The commands are those of all bundled plugins and of third-party plugins. The log passes through each level that the
release has. From level 8 on, ``leader`` chooses the kind of each entry, so a replay runs no third-party handler.

Any command of the current level may get any arguments. Names are drawn from a small set. Numbers are also drawn from
earlier answers, so that some tokens are valid. Refused commands matter too, because their errors are stored as answers.

Random commands rarely reach some of the behaviour, such as a full quota, so scripted scenes add it. When a release adds
replicated behaviour, extend ``Story`` before you record the release. ``test_story.py`` checks a part of that.
"""

from __future__ import annotations

import dataclasses
import decimal
import gzip
import sys
import types
import typing
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from enum import Enum
from hashlib import blake2b, sha256
from random import Random
from typing import Any, NamedTuple

import msgpack

from tauraft.core.messages import Entry, EntryKind, SnapshotMeta
from tauraft.fsm import FSM, Command
from tauraft.fsm.codecs.payloads import decode_answer
from tauraft.keys import Rank
from tauraft.protocol import AnswerKind, system
from tauraft.protocol.delegation import CloseFor, KeepAliveFor, OpenFor, RunFor
from tauraft.protocol.system import Activate, Close, KeepAlive, Open, Retire, SetWall, Tick, Transaction, Withdraw
from tauraft.server.state_machine import Outcome, SessionEvent, levels
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.batch import Batch, Item, decode_batch, pack_item
from tauraft.server.state_machine.registry import load_plugins
from tauraft.util.names import SYSTEM
from tauraft_primitives.kv.messages import Delete, Put
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.queues import messages as queues
from tests.released import (
    acme_alarms,
    acme_orders,
    acme_parcels,
    acme_seats,
    acme_stock,
    leader,
    level_4_scenes,
    level_5_scenes,
    level_6_scenes,
    level_7_scenes,
    level_8_scenes,
)

SECOND_NS = 1_000_000_000
DIGEST_BYTES = 6
SEED, ENTRIES_PER_LEVEL = 1, 4_000 // levels.NEWEST
RANKS = (Rank.OPERATOR, Rank.CLIENT)
NAMES = ("a", "b", "c/1", "c/2", "")
# No command begins the hold-off of a restored cluster. In these logs, an entry with this proposer stands for that step.
RESTORER = "restorer"
NEW_LEADER = "new leader"  # These logs have no terms, so an entry with this proposer begins the next term.
AFTER_SNAPSHOT = "after a snapshot"  # Before an entry with this proposer, the state is saved and loaded again.
SCENES = {
    4: level_4_scenes.SCENES,
    5: level_5_scenes.SCENES,
    6: level_6_scenes.SCENES,
    7: level_7_scenes.SCENES,
    8: level_8_scenes.SCENES,
}
# These scenes run at the end of the previous level, even in a release that goes no further.
PREPARATIONS = {6: level_6_scenes.PREPARATIONS, 7: level_7_scenes.PREPARATIONS, 8: level_8_scenes.PREPARATIONS}
# These run first at the level, before random entries disturb what was prepared.
OPENINGS = {7: level_7_scenes.OPENINGS, 8: level_8_scenes.OPENINGS}
# Only the scenes activate these plugins and send their commands.
SCRIPTED = (acme_stock.STOCK, acme_seats.SEATS, acme_alarms.ALARMS, acme_parcels.PARCELS)


def new_machine(parcels: type[FSM] = acme_parcels.Parcels) -> Machine:
    return Machine(load_plugins([acme_orders, acme_stock, acme_seats, acme_seats.Seats3, acme_alarms.Alarms, parcels]))


def apply(machine: Machine, data: bytes) -> tuple[Sequence[Outcome], Sequence[SessionEvent]]:
    proposer = decode_batch(data).proposer
    if proposer == RESTORER:
        machine.hold_off.begin(15 * SECOND_NS)
    if proposer == AFTER_SNAPSHOT:
        _copy_state(machine, machine)
    return machine.apply(Entry(machine.applied_index + 1, _next_term(machine, proposer), EntryKind.BATCH, data))


def _copy_state(source: Machine, target: Machine) -> None:
    view = source.freeze()
    rows = [row for rows in view.slices(1_000) for row in rows]
    view.close()
    target.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, rows)


def _next_term(machine: Machine, proposer: str) -> int:
    return max(machine.applied_term, 1) + (proposer == NEW_LEADER)


class Digests(NamedTuple):
    """The digests after one entry. The logs of 0.3.0 and earlier were recorded without ``results``.

    ``results`` covers what ``state`` leaves out: the answers, and the checkpoint that replicas compare, if the entry
    has one. Replicas must also agree on which entries have a checkpoint.
    """

    state: bytes
    results: bytes = b""


def digests_of(machine: Machine, outcomes: Sequence[Outcome]) -> Digests:
    answers = [(outcome.session, outcome.sequence, outcome.kind.name, outcome.data) for outcome in outcomes]
    results = msgpack.packb([answers, machine.answers.checkpoints.get(machine.applied_index)])
    return Digests(machine.fingerprint()[:DIGEST_BYTES], blake2b(results, digest_size=DIGEST_BYTES).digest())


def play(machine: Machine, entries: list[bytes]) -> Iterator[tuple[Digests, Sequence[Outcome]]]:
    """Apply the entries, and yield the digests and the answers after each one."""
    for data in entries:
        with decimal.localcontext(prec=5):  # the application's settings must not reach a handler
            outcomes, _ = apply(machine, data)
        # A member would fetch another's state, as after effects that do not fit or a switch that differs from its hash.
        assert machine.receipts.difference is None, machine.receipts.difference
        yield digests_of(machine, outcomes), outcomes


def read(file: str) -> tuple[list[bytes], list[Digests]]:
    with gzip.open(file) as packed:
        entries, *columns = msgpack.unpackb(packed.read())
    places = range(0, len(entries) * DIGEST_BYTES, DIGEST_BYTES)
    return entries, [Digests(*(column[at : at + DIGEST_BYTES] for column in columns)) for at in places]


class Story:
    """Generates random log entries. Each entry is applied before the next one is generated."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.machine = new_machine()
        self.registry = self.machine.registry
        self.entries: list[bytes] = []
        self.digests: list[Digests] = []
        self.now_ns, self.wall_ns = SECOND_NS, 1_700_000_000 * SECOND_NS
        self.stopped_ns = self.more_timers = 0  # as in ``Batch``; entries carry them from level 8 on
        self.sequences: dict[int, int] = {}  # the last sequence number of each session
        self.waiting: list[tuple[int, int]] = []
        self.numbers = [0, 1, 2, 5]
        self.detached = [(0, b"")]  # the ids and secrets of the latest detached sessions
        self.delegated: list[RunFor] = []
        self.sent: dict[tuple[int, int], Command[Any]] = {}
        kinds = [kind for (fsm, _), kind in sorted(self.registry._messages.items()) if fsm != SYSTEM]
        self.commands = [kind for kind in kinds if issubclass(kind, Command) and kind.fsm not in SCRIPTED]
        self.first_levels = {**self.registry.message_levels(), **self.registry.field_levels()}
        self.commands += [kind for kind in self.commands if kind.fsm == acme_orders.ORDERS] * 3

    def run(self, count: int) -> None:
        """Commit about ``count`` entries at each level."""
        self.propose(*(Activate(*one) for one in self.registry.supported() if one[0] not in SCRIPTED))
        for level in range(levels.OLDEST, levels.NEWEST + 1):
            self.commit([self.system(Activate(SYSTEM, level, levels.DIGEST))])
            for scene in OPENINGS.get(level, ()):
                scene(self)
            self.run_random(count // 2)
            self.end_a_busy_session()
            self.rewrite_rows()
            if level >= 3:
                self.administer()
                self.rest_sessions()
                self.wait_for_callers()
                self.finish_items()
                self.fill_the_quota()
            for scene in SCENES.get(level, ()):
                scene(self)
            self.run_random(count // 2)
            for scene in PREPARATIONS.get(level + 1, ()):
                scene(self)
        self.commit([self.system(Retire(acme_orders.ORDERS))])
        self.run_random(50)
        level_6_scenes.retire_the_last_plugin(self)
        self.overflow_the_ledger()

    # Scripted scenes.

    def end_a_busy_session(self) -> None:
        """Close a session with more waits and unacknowledged grants than one entry withdraws."""
        self.commit([self.system(Open(b"busy %d" % len(self.entries), b"", 200 * SECOND_NS, "peer", "busy", 1, None))])
        session = max(self.sequences)
        commands = [acme_orders.Place("shipped"), acme_orders.Settle("shipped"), acme_orders.Place("open")]
        commands += [acme_orders.Collect(order) for order in ("shipped", "open") for _ in range(60)]
        encoded = map(self.registry.encode, commands)
        self.commit([Item(session, sequence, 0, 0, payload, None) for sequence, payload in enumerate(encoded, 1)])
        self.commit([self.system(Close(session))])
        while session in self.sequences:
            self.now_ns += SECOND_NS // 10
            self.commit([self.system(Tick())])

    def rewrite_rows(self) -> None:
        """Write equal rows again and again within one second, so that the count of changed rows decides checkpoints."""
        session = self.open()
        for _ in range(150):
            # Each order is a new object that equals the stored one, but its priority is the very same object.
            self.send(session, *[acme_orders.Place("again")] * 5, Put("again", b"same"))

    def administer(self) -> None:
        """Commit the commands that the leader and operators send."""
        supported = self.registry.supported()
        self.propose(*(self.registry.addition_to(name, version, None) for name, version, _ in supported))
        for peer_id in ("peer-0", "peer-1"):
            self.propose(system.Announce(peer_id, 1, ("a",), "host", "machine", "disk", supported, None, "label"))
            self.propose(system.ReportMemory(peer_id, 2**30, 2))
        self.propose(system.ForgetMember("peer-1"))
        self.propose(system.AdaptQuota(2**28))
        self.propose(system.UseToken("token", 2**31, "peer-1", 1, False))
        self.propose(system.Keep(1, b"kept", self.machine.state.revision + 1_000, True))
        self.propose(system.Suspend(acme_orders.ORDERS, 1, "it diverged"))
        self.run_random(40)
        self.propose(system.Resume(acme_orders.ORDERS))

    def rest_sessions(self) -> None:
        """Let sessions rest, end their rests in each possible way, and wait until all of them have expired."""
        silent, ended, ended_late, renewed, used, outdated = sessions = [self.open() for _ in range(6)]
        revision = self.machine.state.revision
        self.propose(system.Rest("peer-0", tuple((one, 7, revision - (one == outdated)) for one in sessions)))
        self.wait(50)
        self.propose(system.EndRest(((ended, 7, 20 * SECOND_NS), (ended_late, 6, 0))))
        self.propose(KeepAlive(((renewed, 8), (ended_late, 6))))
        self.send(used, Acquire("after a rest"))
        while silent in self.sequences:
            self.wait(10)

    def wait_for_callers(self) -> None:
        """Let a gateway's callers wait for a lock, retry their requests, time out and lose their sessions."""
        gateway = self.open()
        holder, waiter, impatient = (self.open_for(gateway, Rank.CLIENT) for _ in range(3))
        acquire = (self.registry.encode(Acquire("delegated")),)
        for (session, secret), wait_s in ((holder, 0), (waiter, 90), (waiter, 90), (impatient, 5), (holder, 0)):
            request = RunFor("caller", Rank.CLIENT, acquire, session, secret, f"lock {session}", wait_s * SECOND_NS)
            self.send(gateway, request)
        self.wait(10)
        self.send(gateway, CloseFor("caller", Rank.CLIENT, *holder))
        self.send(gateway, RunFor("caller", Rank.CLIENT, acquire, 0, b"", "", 0))

    def finish_items(self) -> None:
        """Finish queue items in each possible way, and put their ids again."""
        session, names = self.open(), ("acked", "kept", "buried", "cancelled", "expired", "purged")
        puts = [
            queues.Enqueue(
                "done", b"x", name, dedupe_for=5.0 * (name == "kept"), ttl=5.0 if name == "expired" else None
            )
            for name in names
        ]
        self.send(session, *puts)
        acked, kept, buried = (claimed.token for claimed in self.send(session, queues.TakeItems("done", count=3)))
        self.send(session, queues.Nack(kept, snooze=True))
        (again,) = self.send(session, queues.TakeItems("done"))
        self.send(session, queues.Ack(acked), queues.Ack(again.token), queues.Bury(buried, "why"), queues.Ack(acked))
        self.send(session, queues.Purge("done", id="cancelled"))
        self.wait(10)
        self.send(session, queues.Purge("done"), queues.Purge("done", dead=True))
        self.send(session, *puts)
        self.send(session, queues.Purge("done", everything=True))

    def fill_the_quota(self) -> None:
        """Write until the quota refuses, and then send random commands near the limit."""
        session, keys = self.open(), [f"filler/{number}" for number in range(30)]
        self.propose(system.SetQuota(self.machine.tables.size_bytes() + 20_000, False))
        self.propose(system.AdaptQuota(2**28))
        for key in keys:
            self.send(session, Put(key, bytes(1_000)))
        self.send(session, Acquire("from the reserve"), Put(keys[0], bytes(1_004)), Put(keys[1], bytes(2_000)))
        self.run_random(300)
        self.send(self.open(), *map(Delete, keys))
        self.run_random(50)
        self.propose(system.SetQuota(0, False))

    def overflow_the_ledger(self) -> None:
        """Finish more queue items than the cluster remembers, and let the remembered ones fill the quota."""
        session = self.open()
        for _ in range(101):
            self.send(session, queues.Enqueue("many", b"", more=(b"",) * 99), queues.Purge("many"))
        self.propose(system.SetQuota(self.machine.tables.size_bytes() - 100_000, False))
        self.send(session, queues.Enqueue("many", b""), Put("refused", b""), queues.Purge("many", everything=True))

    # The steps of the scenes.

    def propose(self, *messages: Any) -> None:
        self.commit([self.system(message) for message in messages])

    def wait(self, seconds: int) -> None:
        self.now_ns += seconds * SECOND_NS
        self.wall_ns += seconds * SECOND_NS
        self.propose(Tick())

    def stop(self, seconds: int) -> None:
        """Let the cluster be down. The next entry advances the wall clock and the data clock, but not the cluster clock."""
        self.stopped_ns += seconds * SECOND_NS
        self.wall_ns += seconds * SECOND_NS

    def deploy(self, parcels: type[FSM]) -> None:
        """Continue with a leader that has another release of ``acme_parcels``. A replay keeps the first release."""
        machine = new_machine(parcels)
        _copy_state(self.machine, machine)
        self.machine, self.registry = machine, machine.registry
        self.load_a_snapshot()  # a replay must restart its checkpoints too

    def restore(self) -> None:
        self.commit([self.system(Tick())], RESTORER)

    def elect(self) -> None:
        self.commit([self.system(Tick())], NEW_LEADER)

    def load_a_snapshot(self) -> None:
        self.commit([self.system(Tick())], AFTER_SNAPSHOT)

    def open(self) -> int:
        self.propose(Open(b"scene %d" % len(self.entries), b"", 200 * SECOND_NS, "peer", "scene", 1, None))
        return max(self.sequences)

    def open_for(self, gateway: int, rank: Rank) -> tuple[int, bytes]:
        """Open a detached session, and return its id and its secret."""
        secret = b"secret %d" % len(self.entries)
        session = self.send(gateway, OpenFor("caller", rank, sha256(secret).digest(), 200 * SECOND_NS, None))
        return session or 0, secret

    def send(self, session: int, *commands: Command[Any]) -> Any:
        """Commit the commands in one entry. Return the last command's answer, or None if it failed or has to wait."""
        first = self.sequences[session] + 1
        self.sequences[session] += len(commands)
        encoded = enumerate(map(self.registry.encode, commands), first)
        outcomes = self.commit([Item(session, sequence, 0, 0, payload, None) for sequence, payload in encoded])
        for outcome in outcomes:
            if outcome[:3] == (session, self.sequences[session], AnswerKind.VALUE):
                return self.decode(commands[-1], outcome.data)
        return None

    # Random entries.

    def run_random(self, count: int) -> None:
        for _ in range(count):
            self.now_ns += self.random.choice((10**6, 10**8, 10**9, 3 * 10**10))
            self.wall_ns += self.random.choice((10**6, 10**8, 10**9, 3 * 10**10))
            if self.machine.state.level >= levels.QUEUES_BY_PLUGIN and self.random.random() < 0.05:
                self.stop(self.random.choice((1, 5, 100)))
            items = [self.item() for _ in range(self.random.choice((1, 1, 1, 4)))]
            self.commit(items)
            if self.machine.state.level >= levels.DELEGATES and self.sequences and self.random.random() < 0.1:
                gateway = max(self.sequences)
                self.detached = [*self.detached[-3:], self.open_for(gateway, self.random.choice(RANKS))]

    def system(self, message: Any) -> Item:
        return Item(0, 0, 0, 0, self.registry.encode(message), message)

    def item(self) -> Item:
        random, sessions = self.random, list(self.sequences)
        draw = random.random()
        if len(sessions) < 4:
            number = len(self.entries)
            return self.system(Open(b"%d" % number, b"", 200 * SECOND_NS, f"peer-{number % 3}", "host", number, None))
        if draw < 0.05:
            return self.system(Tick())
        if draw < 0.2:
            return self.system(KeepAlive(tuple((session, 1) for session in sessions)))
        if draw < 0.22:
            return self.system(Close(random.choice(sessions)))
        if draw < 0.23:
            self.wall_ns -= 40 * SECOND_NS
            return self.system(SetWall(self.wall_ns))
        if draw < 0.3 and self.waiting:
            return self.system(Withdraw(*random.choice(self.waiting)))
        session = random.choice(sessions)
        if draw < 0.34 and self.machine.state.level >= levels.RESTS_SESSIONS:
            rest = system.Rest("peer-0", ((session, 1, self.machine.state.revision),))
            return self.system(random.choice((rest, system.EndRest(((session, 1, 10 * SECOND_NS),)))))
        self.sequences[session] += 1
        command = self.command()
        if random.random() < 0.1:
            command = Transaction(tuple(self.registry.encode(self.command()) for _ in range(random.randrange(1, 4))))
        if random.random() < 0.25 and self.machine.state.level >= levels.DELEGATES:
            command = self.for_a_caller(command)
        self.sent[session, self.sequences[session]] = command
        self.waiting = [*self.waiting[-20:], (session, self.sequences[session])]
        acked = max(0, self.sequences[session] - random.choice((0, 5, 50)))
        patience_ns = random.choice((0, 0, 10 * SECOND_NS))
        return Item(session, self.sequences[session], acked, patience_ns, self.registry.encode(command), None)

    def for_a_caller(self, command: Command[Any]) -> Command[Any]:
        """Return a gateway's command. Most of them wrap ``command``, and some are retries of earlier ones."""
        random, rank = self.random, self.random.choice(RANKS)
        session, secret = random.choice([*self.detached, (0, b"")])
        draw = random.random()
        if draw < 0.2:
            return (KeepAliveFor if draw < 0.18 else CloseFor)("caller", rank, session, secret)
        if draw < 0.4 and self.delegated:
            return random.choice(self.delegated[-3:])
        request_id = random.choice(("", "reused", f"request {len(self.delegated)}"))
        wait_ns = random.choice((0, 10 * SECOND_NS, 100 * SECOND_NS))
        made = RunFor("caller", rank, (self.registry.encode(command),), session, secret, request_id, wait_ns)
        self.delegated.append(made)
        return made

    def command(self) -> Command[Any]:
        while True:
            kind = self.random.choice(self.commands)
            if not self.is_admitted(kind.fsm, kind.tag):
                continue
            hints = typing.get_type_hints(kind)
            try:
                made = kind(
                    **{
                        field.name: self.value(hints[field.name], field.name)
                        for field in dataclasses.fields(kind)
                        if field.default is dataclasses.MISSING
                        or (self.is_admitted(kind.fsm, kind.tag, field.name) and self.random.random() < 0.5)
                    }
                )
                self.registry.encode(made)
            except Exception:
                continue  # the command's class or the codec rejects these arguments
            return made

    def is_admitted(self, *name: str) -> bool:
        """Return whether a leader lets a message, or one of its fields, into the log at the current level."""
        return self.first_levels.get(name, levels.OLDEST) <= self.machine.state.level

    def value(self, hint: Any, name: str) -> Any:
        random, origin, arguments = self.random, typing.get_origin(hint), typing.get_args(hint)
        if origin in (typing.Union, types.UnionType):
            return self.value(random.choice(arguments), name)
        if origin is typing.Literal:
            return random.choice(arguments)
        if origin is tuple:
            count = random.randrange(3)
            return tuple(
                self.value(one, name) for one in (arguments[:1] * count if arguments[-1] is ... else arguments)
            )
        if origin is list:
            return [self.value(arguments[0], name) for _ in range(random.randrange(5))]
        if origin is dict or getattr(origin, "__name__", "") == "Mapping":
            return {self.value(arguments[0], name): self.value(arguments[1], name) for _ in range(random.randrange(2))}
        if hint is type(None):
            return None
        if dataclasses.is_dataclass(hint):
            fields = typing.get_type_hints(hint)
            return hint(
                **{field.name: self.value(fields[field.name], field.name) for field in dataclasses.fields(hint)}
            )
        if isinstance(hint, type) and issubclass(hint, Enum):
            return random.choice(list(hint))
        if hint is bool:
            return random.random() < 0.5
        if hint is int:
            if name.endswith("_ns"):
                return random.choice((0, 10**9, 10**10, self.now_ns, self.wall_ns + 10**10))
            return random.choice((random.choice(self.numbers), random.randrange(5), self.numbers[-1]))
        if hint is float:
            return random.choice((0.5, 2.0, 60.0))
        if hint is datetime:
            return datetime.fromtimestamp(random.randrange(2**40) / 1000, UTC)
        if hint is bytes:
            return random.choice((b"", b"x", b"value"))
        if hint is str:
            known = {"spec": ("@every 1m", "*/5 * * * *", "no spec"), "timezone": ("UTC", "Europe/Berlin", "Nowhere")}
            return random.choice(known.get(name, NAMES))
        raise TypeError(f"nothing is known to give for {hint}")

    def commit(self, items: list[Item], proposer: str = "leader", *, skips_timers: bool = False) -> Sequence[Outcome]:
        """Apply the entry that a leader would append for ``items``, and return its answers."""
        machine, packed = self.machine, list(map(pack_item, items))
        if machine.state.level < levels.LOGS_EFFECTS:
            # The entry carries the pending receipts, and says whether any timer is due.
            skips_timers |= not machine.state.timers.is_any_due(
                max(self.now_ns, machine.state.now_ns), max(self.wall_ns, machine.state.wall_ns)
            )
            receipts = machine.receipts.to_log()
            return self.append(Batch(self.now_ns, self.wall_ns, proposer, packed, receipts, skips_timers))
        stopped_ns = self.stopped_ns if self.stopped_ns > machine.system.stopped_ns else 0
        batch = Batch(self.now_ns, self.wall_ns, proposer, packed, stopped_ns=stopped_ns, more_timers=self.more_timers)
        batches = leader.entries_for(machine, batch, _next_term(machine, proposer))
        return [outcome for one in batches for outcome in self.append(one)]

    def append(self, batch: Batch) -> Sequence[Outcome]:
        machine, data = self.machine, batch.encode()
        self.entries.append(data)
        outcomes, events = apply(machine, data)
        self.digests.append(digests_of(machine, outcomes))
        for event in events:
            if event.kind == "opened" and len(event.nonce) < 64:  # only a detached session has such a long nonce
                self.sequences[event.session] = 0
            elif event.kind == "ended":
                self.sequences.pop(event.session, None)
        for outcome in outcomes:
            command = self.sent.get((outcome.session, outcome.sequence))
            if command is not None and outcome.kind is AnswerKind.VALUE:
                self.numbers = [*self.numbers[-30:], *_numbers(self.decode(command, outcome.data))]
        return outcomes

    def decode(self, command: Command[Any], answer: bytes) -> Any:
        return decode_answer(
            self.registry.decode(*command.commands) if isinstance(command, RunFor) else command, answer
        )


def _numbers(value: Any) -> list[int]:
    if type(value) is int:
        return [value]
    if dataclasses.is_dataclass(value):
        return [number for field in dataclasses.fields(value) for number in _numbers(getattr(value, field.name))]
    return [number for one in value for number in _numbers(one)] if isinstance(value, tuple) else []


def main(file: str) -> None:
    story = Story(SEED)
    story.run(ENTRIES_PER_LEVEL)
    with gzip.GzipFile(file, "wb", mtime=0) as packed:
        packed.write(msgpack.packb([story.entries, *map(b"".join, zip(*story.digests, strict=True))]))
    assert [digests for digests, _ in play(new_machine(), story.entries)] == story.digests
    answered = len({type(command).__name__ for command in story.sent.values()})
    print(f"{len(story.entries)} entries, {story.machine.state.revision} revisions, {answered} kinds of commands")


if __name__ == "__main__":
    main(*sys.argv[1:])
