"""A third-party plugin that fills the queue "q", and records each dead letter that it learns of."""

from __future__ import annotations

from tauraft import ItemChange
from tauraft.commands import CancelItem, DeadLetter, Enqueue, OnDeadLetter
from tauraft.fsm import FSM, Context, Table, answers, applies


class Mailer(FSM, name="acme.mailer"):
    letters: Table[int, tuple[str, DeadLetter]]  # in the order of their arrival, each with the label of its command

    @applies
    def send(self, context: Context, id: str, delay: float = 0, group: str | None = None, queue: str = "q") -> int:
        put = context.run(Enqueue(queue, b"", id, delay, group=group))
        context.run(OnDeadLetter(queue, id, Mailer.failed(id)))
        return put.revision

    @applies
    def follow(self, context: Context, id: str, label: str) -> ItemChange:
        return context.run(OnDeadLetter("q", id, Mailer.failed(label)))

    @applies
    def recall(self, context: Context, id: str, interrupt: bool = False, revision: int | None = None) -> ItemChange:
        return context.run(CancelItem("q", id, interrupt=interrupt, if_revision=revision))

    @applies
    def failed(self, context: Context, label: str, letter: DeadLetter | None = None) -> None:
        assert letter is not None
        self.letters[len(self.letters)] = label, letter

    @answers
    def received(self) -> tuple[DeadLetter, ...]:
        return tuple(letter for _, (_, letter) in self.letters.range())
