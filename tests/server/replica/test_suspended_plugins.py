"""A suspended plugin runs nothing and loses nothing: its next version is notified of the events that it missed."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from tauraft.errors import PluginSuspended
from tauraft.fsm import FSM, Command, Context, Query, Table, Ticket, answers, applies, session_ended, withdraws
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Activate, Resume, Suspend, Transaction
from tests.primitives.harness import Harness

NAME = "test.seat"


@dataclass(frozen=True, slots=True)
class Sit(Command[int], fsm=NAME):
    """Waits until the only seat is free, and takes it."""


@dataclass(frozen=True, slots=True)
class Note(Command[None], fsm=NAME):
    """Stores ``text`` one second later, by means of a timer."""

    text: str
    is_due: bool = False


@dataclass(frozen=True, slots=True)
class Notes(Query[tuple[str, ...]], fsm=NAME):
    pass


class Seat(FSM, name=NAME, version=1):
    taken: Table[None, Ticket[int]]
    waiting: Table[int, Ticket[int]]
    notes: Table[int, str]

    @applies(Sit)
    def sit(self, command: Sit, context: Context) -> Ticket[int]:
        ticket = context.wait(Sit)
        self.waiting[context.revision] = ticket
        self._give(context)
        return ticket

    @withdraws(Sit)
    def gave_up(self, command: Sit, ticket: Ticket[int], context: Context) -> None:
        if self.waiting.pop(ticket.revision, None) is None and self.taken.get(None) == ticket:
            del self.taken[None]
            self._give(context)

    @session_ended
    def left(self, session: int, context: Context) -> None:
        taken = self.taken.get(None)
        if taken is not None and taken.session == session:
            del self.taken[None]
            self._give(context)

    def _give(self, context: Context) -> None:
        first = self.waiting.first()
        if None not in self.taken and first is not None:
            del self.waiting[first[0]]
            self.taken[None] = first[1]
            context.answer(first[1], context.revision)

    @applies(Note)
    def note(self, command: Note, context: Context) -> None:
        if command.is_due:
            self.notes[context.revision] = command.text
        else:
            context.schedule(command.text, context.now_ns + 1_000_000_000, Note(command.text, True))

    @answers(Notes)
    def all_notes(self, query: Notes) -> tuple[str, ...]:
        return tuple(self.notes.values())


class Repaired(FSM, name=NAME, version=2):
    taken: Table[None, Ticket[int]]
    waiting: Table[int, Ticket[int]]
    notes: Table[int, str]

    sit, gave_up, left, note, all_notes = Seat.sit, Seat.gave_up, Seat.left, Seat.note, Seat.all_notes
    _give = Seat._give


@pytest.mark.parametrize(("has_restarted", "is_resumed"), [(False, False), (True, False), (False, True)])
def test_a_suspended_plugin_gets_its_missed_calls_when_resumed_or_upgraded(
    has_restarted: bool, is_resumed: bool
) -> None:
    replica = Harness(Seat)
    alice, bob, carol, dave = (replica.open() for _ in range(4))
    assert alice.run(Sit()).is_done
    alice.learn()
    gives_up, waits = bob.run(Sit()), carol.run(Sit())
    dave.run(Note("due meanwhile"))
    replica.system(Suspend(NAME, 1, "it differs"))

    for command in (Note("refused"), Transaction((encode_message(Note("refused")),))):
        with pytest.raises(PluginSuspended, match="it differs") as refused:
            _ = dave.run(command).value
        assert refused.value.plugin == NAME
    with pytest.raises(PluginSuspended):
        replica.query(Notes())
    alice.end()
    bob.withdraw(gives_up)
    assert gives_up.is_withdrawn
    replica.advance(5)
    assert not waits.is_done
    if has_restarted:
        replica.restore()

    if is_resumed:
        replica.system(Resume(NAME))
    else:
        replica.registry.add(Repaired)
        ((_, _, digest),) = [one for one in replica.registry.supported() if one[1] == 2]
        replica.system(Activate(NAME, 2, digest))
    assert waits.is_done, "alice's seat is free, and bob wants it no more"
    assert replica.fsm(Seat).taken[None].session == carol.id
    replica.advance(0.001)
    assert replica.query(Notes()) == ("due meanwhile",)
    assert len(replica.machine.system.missed_calls) == 0
