"""Records and replays a release's log entries, with a digest of the state after each entry.

The current code must produce the same states from these entries (see docs/updating.md). To record random commands into
FILE, put the release's tree on the path and run:

    python tests/released/entries.py FILE

The commands are those of all bundled plugins and of a third-party plugin. The log passes through each level that the
release has.

Any command may get any arguments. Names are drawn from a small set. Numbers are also drawn from earlier answers, so
that some tokens are valid. Refused commands matter too, because their errors are stored as answers.
"""

from __future__ import annotations

import dataclasses
import gzip
import sys
import types
import typing
from collections.abc import Iterator
from datetime import UTC, datetime
from enum import Enum
from random import Random
from typing import Any

import msgpack

from tauraft.core.messages import Entry, EntryKind
from tauraft.fsm import Command
from tauraft.fsm.payloads import decode_answer
from tauraft.machine import levels
from tauraft.machine.apply import Machine
from tauraft.machine.batch import Item, encode_batch
from tauraft.machine.registry import load_plugins
from tauraft.names import SYSTEM
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Activate, Close, KeepAlive, Open, Retire, SetWall, Tick, Transaction, Withdraw
from tests.released import acme_orders

SECOND_NS = 1_000_000_000
DIGEST_BYTES = 6
NAMES = ("a", "b", "c/1", "c/2", "")


def new_machine() -> Machine:
    return Machine(load_plugins([acme_orders]))


def play(machine: Machine, entries: list[bytes]) -> Iterator[bytes]:
    """Apply the entries, and yield a digest of the state after each one."""
    for index, data in enumerate(entries, 1):
        machine.apply(Entry(index, 1, EntryKind.BATCH, data))
        yield machine.fingerprint()[:DIGEST_BYTES]


def read(file: str) -> tuple[list[bytes], list[bytes]]:
    with gzip.open(file) as packed:
        entries, digests = msgpack.unpackb(packed.read())
    return entries, [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]


class Story:
    """Generates random log entries. Each entry is applied before the next one is generated."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.machine = new_machine()
        self.registry = self.machine.registry
        self.entries: list[bytes] = []
        self.digests = bytearray()
        self.now_ns, self.wall_ns = SECOND_NS, 1_700_000_000 * SECOND_NS
        self.sequences: dict[int, int] = {}  # the last sequence number of each session
        self.waiting: list[tuple[int, int]] = []
        self.numbers = [0, 1, 2, 5]
        self.sent: dict[tuple[int, int], Command[Any]] = {}
        kinds = [kind for (fsm, _), (kind, _) in sorted(self.registry._messages.items()) if fsm != "tauraft.system"]
        self.commands = [kind for kind in kinds if issubclass(kind, Command)]
        self.commands += [kind for kind in self.commands if kind.fsm == acme_orders.ORDERS] * 3

    def run(self, count: int) -> None:
        """Commit about ``count`` entries at each level."""
        self.commit(
            [self.system(Activate(name, version, digest)) for name, version, digest in self.registry.supported()]
        )
        for level in range(levels.OLDEST, levels.NEWEST + 1):
            self.commit([self.system(Activate(SYSTEM, level, levels.DIGEST))])
            self.run_random(count // 2)
            self.end_a_busy_session()
            self.run_random(count // 2)
        self.commit([self.system(Retire(acme_orders.ORDERS))])
        self.run_random(50)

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

    def run_random(self, count: int) -> None:
        for _ in range(count):
            self.now_ns += self.random.choice((10**6, 10**8, 10**9, 3 * 10**10))
            self.wall_ns += self.random.choice((10**6, 10**8, 10**9, 3 * 10**10))
            items = [self.item() for _ in range(self.random.choice((1, 1, 1, 4)))]
            self.commit(items)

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
        self.sequences[session] += 1
        command = self.command()
        if random.random() < 0.1:
            command = Transaction(tuple(self.registry.encode(self.command()) for _ in range(random.randrange(1, 4))))
        self.sent[session, self.sequences[session]] = command
        self.waiting = [*self.waiting[-20:], (session, self.sequences[session])]
        acked = max(0, self.sequences[session] - random.choice((0, 5, 50)))
        patience_ns = random.choice((0, 0, 10 * SECOND_NS))
        return Item(session, self.sequences[session], acked, patience_ns, self.registry.encode(command), None)

    def command(self) -> Command[Any]:
        while True:
            kind = self.random.choice(self.commands)
            hints = typing.get_type_hints(kind)
            try:
                made = kind(
                    **{
                        field.name: self.value(hints[field.name], field.name)
                        for field in dataclasses.fields(kind)
                        if field.default is dataclasses.MISSING or self.random.random() < 0.5
                    }
                )
                self.registry.encode(made)
            except Exception:
                continue  # the command's class or the codec rejects these arguments
            return made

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

    def commit(self, items: list[Item]) -> None:
        data = encode_batch(self.now_ns, self.wall_ns, "leader", items)
        self.entries.append(data)
        outcomes, events = self.machine.apply(Entry(len(self.entries), 1, EntryKind.BATCH, data))
        self.digests += self.machine.fingerprint()[:DIGEST_BYTES]
        for event in events:
            if event.kind == "opened":
                self.sequences[event.session] = 0
            elif event.kind == "ended":
                self.sequences.pop(event.session, None)
        for outcome in outcomes:
            command = self.sent.get((outcome.session, outcome.sequence))
            if command is not None and outcome.kind is AnswerKind.VALUE:
                self.numbers = [*self.numbers[-30:], *_numbers(decode_answer(command, outcome.data))]


def _numbers(value: Any) -> list[int]:
    if type(value) is int:
        return [value]
    if dataclasses.is_dataclass(value):
        return [number for field in dataclasses.fields(value) for number in _numbers(getattr(value, field.name))]
    return [number for one in value for number in _numbers(one)] if isinstance(value, tuple) else []


def main(file: str) -> None:
    story = Story(1)
    story.run(4_000 // levels.NEWEST)
    with gzip.GzipFile(file, "wb", mtime=0) as packed:
        packed.write(msgpack.packb([story.entries, bytes(story.digests)]))
    assert b"".join(play(new_machine(), story.entries)) == story.digests
    answered = len({type(command).__name__ for command in story.sent.values()})
    print(f"{len(story.entries)} entries, {story.machine.revision} revisions, {answered} kinds of commands")


if __name__ == "__main__":
    main(*sys.argv[1:])
