"""A plugin that other plugins call in the tests of replays and recoveries."""

from dataclasses import dataclass
from datetime import timedelta

from tauraft.fsm import FSM, Command, Context, Table, applies

STOCK = "test.stock"


@dataclass(frozen=True)
class Take(Command[None], fsm=STOCK):
    amount: int


@dataclass(frozen=True)
class Stamp(Command[None], fsm=STOCK):
    pass


@dataclass(frozen=True)
class StampLater(Command[None], fsm=STOCK):
    pass


class Stock(FSM, name=STOCK):
    taken: Table[str, int]

    @applies(Take)
    def take(self, command: Take, context: Context) -> None:
        self.taken["all"] = self.taken.get("all", 0) + command.amount

    @applies(Stamp)
    def stamp(self, command: Stamp, context: Context) -> None:
        self.taken["revision"] = context.revision

    @applies(StampLater)
    def stamp_later(self, command: StampLater, context: Context) -> None:
        context.schedule("stamp", timedelta(seconds=1), Stamp())
