"""State machines for testing ``check_fsm``. Most break exactly one rule, and the others break none."""

from __future__ import annotations

import datetime
import itertools
import logging
import os
import random
import socket
import subprocess
import sys
import time
import uuid
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from tauraft.fsm import FSM, Command, Context, Table, Ticket, answers, applies, session_ended, withdraws


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm="bad.counter"):
    name: str
    amount: int = 1


@dataclass(frozen=True, slots=True)
class Tags(Command[str], fsm="bad.counter"):
    tags: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Take(Command[int], fsm="bad.counter"):
    name: str


class Good(FSM, name="bad.counter"):
    counts: Table[str, int]
    waiting: Table[tuple[str, int], Ticket[int]]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.counts[command.name] = self.counts.get(command.name, 0) + command.amount
        for key, ticket in list(self.waiting.range((command.name,), (command.name + "\0",))):
            del self.waiting[key]
            context.answer(ticket, self.counts[command.name])
        return self.counts[command.name]

    @applies(Take)
    def take(self, command: Take, context: Context) -> Ticket[int]:
        ticket = context.wait(Take)
        self.waiting[command.name, context.revision] = ticket
        context.schedule(
            f"wait-{context.revision}", context.now_ns + 10**9, Add(command.name, context.random.choice((1, 2)))
        )
        return ticket

    @withdraws(Take)
    def give_up(self, command: Take, ticket: Ticket[int], context: Context) -> None:
        self.waiting.pop((command.name, ticket.revision), None)

    @session_ended
    def gone(self, session: int, context: Context) -> None:
        self.counts["sessions"] = self.counts.get("sessions", 0) + 1


class IsOrdinaryPython(FSM, name="bad.counter"):
    """Breaks no rule, although no two runs of its handlers agree."""

    tickets: Table[str, float]

    @applies(Tags)
    def tags(self, command: Tags, context: Context) -> str:
        ticket = str(uuid.uuid4())
        self.tickets[ticket] = time.time() + random.random() + hash(frozenset(command.tags)) % 7
        with open(os.devnull, "rb") as file:
            file.read()
        print(ticket)
        logging.getLogger("bad.counter").warning("issued at %s", datetime.datetime.now())
        return ticket

    @applies
    def redeem(self, context: Context, ticket: str) -> bool:
        del self.tickets[ticket]
        return _GENERATOR.random() < 0.9

    @answers
    def age(self, ticket: str) -> float:
        return time.time() - self.tickets.get(ticket, 0)


_GENERATOR = random.Random()


class Sleeps(FSM, name="bad.counter"):
    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        if command.amount > 3:
            time.sleep(0)
        return 0


class WritesAFile(FSM, name="bad.counter"):
    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        with open(os.devnull, "w", encoding="utf-8") as file:
            return file.write("added")


class SendsAMessage(FSM, name="bad.counter"):
    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        return SOCKETS[0].send(b"added")


SOCKETS: list[socket.socket] = []  # the test puts one here


class StartsAProcess(FSM, name="bad.counter"):
    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        return subprocess.call([sys.executable, "-c", ""])


@dataclass(frozen=True, slots=True)
class Total:
    value: int


class ChangesARowInPlace(FSM, name="bad.counter"):
    totals: Table[int, Total]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        if 0 in self.totals:
            object.__setattr__(self.totals[0], "value", self.totals[0].value + 1)
        else:
            self.totals[0] = Total(0)
        return 0


@dataclass(frozen=True, slots=True)
class Book(Command[str], fsm="bad.counter"):
    """Has one field of each kind that messages support and that the messages of ``Good`` do not use."""

    at: datetime.datetime
    seats: Sequence[int]
    names: list[str]
    extra: Any = None


class ReadsDates(FSM, name="bad.counter"):
    """Breaks no rule. Its lazy import reads files, but gives the same result on every host."""

    booked: Table[datetime.datetime, str]

    @applies(Book)
    def book(self, command: Book, context: Context) -> str:
        day = datetime.datetime.strptime("2024-02-29 +0000", "%Y-%m-%d %z")  # imports _strptime when it is first called
        self.booked[max(day, command.at)] = ",".join(command.names)
        return f"{command.seats} {command.extra}"


class RemembersInItself(FSM, name="bad.counter"):
    counts: Table[str, int]

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.calls += 1
        return self.calls


class CachesAnAnswer(FSM, name="bad.counter"):
    counts: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        return 0

    @answers
    def total(self) -> int:
        self.cached = sum(self.counts.values())
        return self.cached


class RemembersInItsClass(FSM, name="bad.counter"):
    counts: Table[str, int]
    seen: ClassVar[list[str]] = []

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.seen.append(command.name)
        return 0


TOTALS: dict[str, int] = {}


class RemembersInAGlobal(FSM, name="bad.counter"):
    counts: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        TOTALS[command.name] = TOTALS.get(command.name, 0) + 1
        return 0


class LeavesGhosts(FSM, name="bad.counter"):
    """Has no ``@withdraws`` handler, so a withdrawn wait leaves its ticket in the table."""

    waiting: Table[int, Ticket[int]]

    @applies(Take)
    def take(self, command: Take, context: Context) -> Ticket[int]:
        self.waiting[context.revision] = ticket = context.wait(Take)
        return ticket


class ForgetsOnlyWithTheSession(FSM, name="bad.counter"):
    """Keeps the ticket of a wait that timed out in its table until the session ends."""

    waiting: Table[int, Ticket[int]]

    @applies(Take)
    def take(self, command: Take, context: Context) -> Ticket[int]:
        self.waiting[context.revision] = ticket = context.wait(Take)
        return ticket

    @session_ended
    def forget(self, session: int, context: Context) -> None:
        for revision, ticket in list(self.waiting.range()):
            if ticket.session == session:
                del self.waiting[revision]


_caches: weakref.WeakKeyDictionary[Any, dict[str, int]] = weakref.WeakKeyDictionary()


def _cache_of(fsm: FSM) -> dict[str, int]:
    return _caches.setdefault(fsm, {})


class HidesWhatItKnows(FSM, name="bad.counter"):
    """Keeps state outside its tables. A replica that replays the whole log agrees, but one from a snapshot does not."""

    counts: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        cache = _cache_of(self)
        cache[command.name] = cache.get(command.name, 0) + 1
        return cache[command.name]


_numbers = itertools.count()


class CountsForTheProcess(FSM, name="bad.counter"):
    counts: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        return next(_numbers)
