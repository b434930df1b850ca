"""A third-party plugin that knows nothing of the quota. Its rows have many small items, which take much memory."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice

from tauraft.fsm import FSM, Command, Context, Table, applies


@dataclass(frozen=True, slots=True)
class Note:
    text: bytes
    tags: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AddNotes(Command[None], fsm="acme.notes"):
    notes: tuple[Note, ...]


@dataclass(frozen=True, slots=True)
class DropNotes(Command[int], fsm="acme.notes"):
    most: int


class Notes(FSM, name="acme.notes", version=1):
    notes: Table[tuple[int, int], Note]

    @applies(AddNotes)
    def add(self, command: AddNotes, context: Context) -> None:
        for place, note in enumerate(command.notes):
            self.notes[context.revision, place] = note

    @applies(DropNotes)
    def drop(self, command: DropNotes, context: Context) -> int:
        keys = list(islice(self.notes, command.most))
        for key in keys:
            del self.notes[key]
        return len(keys)
