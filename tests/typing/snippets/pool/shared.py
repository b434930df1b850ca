"""The messages, and the tables and handlers that all versions have."""

from dataclasses import dataclass

from tauraft.fsm import Command, Context, Table, applies

NAME = "typed.pool"


@dataclass(frozen=True)
class Note(Command[None], fsm=NAME):
    text: str


class Notes:
    notes: Table[int, str]

    @applies(Note)
    def note(self, command: Note, context: Context) -> None:
        self.notes[context.revision] = command.text
