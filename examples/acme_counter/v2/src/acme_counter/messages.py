"""The commands and queries. They are plain data, so a client can send them without importing the state machine.

A message's class name identifies it on the wire and on disk. If you rename a class, pass its old name as ``tag=``.
Give every new field a default.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tauraft.fsm import Command, Query, TableName

FSM_NAME: Final = "acme.counter"
COUNTS: Final = TableName(FSM_NAME, "counts", str, int)


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm=FSM_NAME):
    """Adds ``amount`` to a counter. The answer is the new total."""

    name: str
    amount: int = 1


@dataclass(frozen=True, slots=True)
class Additions(Query[int], fsm=FSM_NAME):
    """Reads how often a counter was added to. The first release did not count that."""

    name: str


@dataclass(frozen=True, slots=True)
class Get(Query[int], fsm=FSM_NAME):
    """Reads a counter's total, which is 0 if nothing has been added."""

    name: str
