"""The messages of counters and ids. Numbers are signed and have 64 bits."""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Annotated, Final, TypeAlias

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, check_count
from tauraft.records import dataclass

COUNTERS: Final = "tauraft.counters"
IDS: Final = "tauraft.ids"
LEAST: Final = -(1 << 63)
MOST: Final = (1 << 63) - 1


Number: TypeAlias = Annotated[int, partial(check_count, most=MOST, least=LEAST)]


@dataclasses.dataclass(frozen=True, slots=True)
class Add(Checked, Command[int], fsm=COUNTERS, touches="counter"):
    """Add ``n`` to a counter, and return the new value.

    The command is refused with the code ``overflow`` if the sum does not fit in 64 bits.
    """

    counter: Name
    n: Number = 1


@dataclass(frozen=True, slots=True)
class Reset(Checked, Command[int], fsm=COUNTERS, touches="counter"):
    """Set a counter to ``value``, and return its previous value."""

    counter: Name
    value: Number = 0


@dataclass(frozen=True, slots=True)
class Count(Checked, Query[int], fsm=COUNTERS, touches="counter"):
    """Return a counter's value, which is 0 if it was never changed."""

    counter: Name


@dataclass(frozen=True, slots=True)
class Reserve(Checked, Command[int], fsm=IDS, touches="name"):
    """Reserve the next ``n`` consecutive ids from the id generator ``name``, and return the first of them.

    With ``forget``, delete the generator instead, and return the last id that was reserved, or 0 if there was none.
    """

    name: Name
    n: Annotated[int, partial(check_count, most=MOST)]
    forget: bool = False
