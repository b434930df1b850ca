"""A plugin with holds, waiters, timers and rows, in two versions, for the tests of migrations."""

from dataclasses import dataclass
from datetime import timedelta

import trio

from tauraft.core import Member
from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Index, Query, Table, Ticket, answers, applies, migrates, session_ended, withdraws
from tauraft.fsm.holds import IssuesTokens
from tauraft.protocol.system import Activate, TryVersion
from tauraft.server.state_machine import BETWEEN_PORTIONS_NS, Trials
from tests.primitives.harness import Harness

NAME = "test.desks"
PORTION_S = BETWEEN_PORTIONS_NS / 1e9
SMALL_PORTION_ROWS = 25


@dataclass(frozen=True)
class Fill(Command[None], fsm=NAME):
    count: int


@dataclass(frozen=True)
class Write(Command[int], fsm=NAME):
    """Stores a note, and answers with the version that did so."""

    key: int
    text: str


@dataclass(frozen=True)
class Forget(Command[None], fsm=NAME):
    key: int
    after_s: float = 0


@dataclass(frozen=True)
class Take(Command[int], fsm=NAME):
    """Waits for the one desk, and answers with a fencing token."""


@dataclass(frozen=True)
class Count(Query[int], fsm=NAME):
    pass


@dataclass(frozen=True)
class Note:
    author: str
    text: str


class Desk(IssuesTokens):
    """The tables and handlers that both versions have."""

    line: Table[int, Ticket[int]]  # the first ticket holds the desk

    @applies(Fill)
    def fill(self, command, context):
        for key in range(command.count):
            self.write(Write(key, f"a{key % 3}/note {key}"), context)

    @applies(Forget)
    def forget(self, command, context):
        if command.after_s:
            context.schedule(str(command.key), timedelta(seconds=command.after_s), Forget(command.key))
        elif self.notes.pop(self.key_of(command.key), None) is None:
            raise Refused("no-note", "there is no such note")

    @applies(Take)
    def take(self, command, context):
        ticket = context.wait(Take)
        self.line[ticket.revision] = ticket
        self._serve(context)
        return ticket

    @withdraws(Take)
    def leave(self, command, ticket, context):
        self.line.pop(ticket.revision, None)
        self._serve(context)

    @session_ended
    def release(self, session, context):
        for key in [key for key, ticket in self.line.items() if ticket.session == session]:
            del self.line[key]
            self._serve(context)

    def _serve(self, context):
        if first := self.line.first():
            context.answer(first[1], first[0])

    def is_held(self, token):
        return bool(self.line) and self.line.first()[0] == token

    @answers(Count)
    def count(self, query):
        return len(self.notes)


class First(Desk, FSM, name=NAME):
    notes: Table[int, str]
    key_of = int

    @applies(Write)
    def write(self, command, context):
        self.notes[command.key] = command.text
        return 1


class Second(Desk, FSM, name=NAME, version=2):
    notes: Table[str, Note]
    by_author: Index[str, str, Note] = Index("notes", lambda note: note.author)
    key_of = str

    @migrates(First, "notes")
    def split_author(self, key, text, context):
        return str(key), Note(*text.split("/"))

    @applies(Write)
    def write(self, command, context):
        self.notes[str(command.key)] = Note(*command.text.split("/"))
        return 2


def activate(replica, fsm):
    replica.system(Activate(fsm.fsm_name, fsm.version, replica.registry.digest_of(fsm.fsm_name, fsm.version)))


def trial_error(replica, fsm):
    """Run a trial of ``fsm``, and return its error, which is empty if the trial passes."""
    name = fsm.fsm_name

    async def run_in_worker(work):
        return work()

    async def run():
        trials = Trials(replica.machine, Member("peer", b""), run_in_worker)
        replica.system(TryVersion(name, fsm.version, replica.registry.digest_of(name, fsm.version)))
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trials.run)
                while (result := trials.result(name, replica.machine.system.trials[name].number)) is None:
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
        return result.error

    return trio.run(run)


def use_small_portions(monkeypatch):
    """Divide the rows of ``started`` into eight portions."""
    monkeypatch.setattr("tauraft.server.state_machine.upgrades.successor.PORTION_ROWS", SMALL_PORTION_ROWS)


def started(*fsms, rows=200, **options):
    """Return a replica that has all ``fsms``, runs version 1 of each plugin, and has ``rows`` notes."""
    replica = Harness(First, *fsms, activate=False, **options)
    for fsm in (First, *fsms):
        if fsm.version == 1:
            activate(replica, fsm)
    replica.open().run(Fill(rows))
    return replica


def finish(replica):
    for _ in range(1_000):
        replica.advance(PORTION_S)
        if not replica.machine.state.paused:
            return
    raise AssertionError("the migration does not end")


def version_of(replica):
    return replica.machine.system.manifest[NAME].version
