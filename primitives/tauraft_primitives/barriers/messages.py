"""The commands, queries and results of gates, latches, double barriers and cyclic barriers.

Several messages share these fields:

- ``who`` identifies the caller to other users. The state machine sets ``who.session`` to the caller's session id.
- ``attempt`` is a number that identifies one wait, so that the wait can be undone if the caller is interrupted.
- ``patience`` is the caller's timeout in seconds, or None to wait forever. With 0, the command raises ``WouldWait``
  instead of waiting.
"""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Annotated, Final, Literal, TypeAlias

from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import Checked, Name, check_count, one_of
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

OnLoss: TypeAlias = Literal["break", "shrink", "ignore"]

GATES: Final = "tauraft.gates"
LATCHES: Final = "tauraft.latches"
DOUBLES: Final = "tauraft.double_barriers"
CYCLICS: Final = "tauraft.cyclic_barriers"
MAX_PARTIES: Final = 10_000
MAX_COUNT: Final = 1 << 40


check_on_loss: Final = one_of(OnLoss)
Parties: TypeAlias = Annotated[int, partial(check_count, most=MAX_PARTIES)]
Count: TypeAlias = Annotated[int, partial(check_count, most=MAX_COUNT)]
LossPolicy: TypeAlias = Annotated[OnLoss, check_on_loss]


# ---- gates ----


@dataclasses.dataclass(frozen=True, slots=True)
class BarrierInfo:
    """The state of a double or cyclic barrier.

    ``arrived`` counts the parties that are waiting or inside. ``parties`` is the number needed now, which is less than
    the original number if the barrier has shrunk. ``generation`` counts the completed rounds.
    """

    name: str
    parties: int
    arrived: int
    generation: int
    broken: bool


@dataclasses.dataclass(frozen=True, slots=True)
class GateInfo:
    """Whether a gate is open, and who is waiting at it."""

    name: str
    is_open: bool
    waiters: tuple[Owner, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class LatchInfo:
    """The state of a latch. ``left`` is the remaining count, which is 0 once the latch is open."""

    name: str
    count: int
    left: int
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class OpenGate(Checked, Command[None], fsm=GATES, touches="name"):
    name: Name


@dataclass(frozen=True, slots=True)
class CloseGate(Checked, Command[None], fsm=GATES, touches="name"):
    name: Name


@dataclass(frozen=True, slots=True)
class PassGate(Checked, Command[None], fsm=GATES, touches="name"):
    """Wait until the gate is open."""

    name: Name
    who: Owner = NOBODY
    patience: float | None = None


@dataclass(frozen=True, slots=True)
class AskGate(Query[GateInfo], fsm=GATES, touches="name"):
    name: str


# ---- latches ----


@dataclass(frozen=True, slots=True)
class CountDown(Checked, Command[int], fsm=LATCHES, touches="name"):
    """Decrease a latch's count by ``n``, and return the remaining count.

    Raises ``Mismatch`` if the latch was created with a different ``count``.
    """

    name: Name
    count: Count
    n: Count = 1


@dataclass(frozen=True, slots=True)
class AwaitLatch(Checked, Command[None], fsm=LATCHES, touches="name"):
    """Wait until the latch's count reaches zero."""

    name: Name
    count: Count
    who: Owner = NOBODY
    patience: float | None = None


@dataclass(frozen=True, slots=True)
class ResetLatch(Command[bool], fsm=LATCHES, touches="name"):
    """Delete a latch, and return whether it existed. Its waiters get ``BrokenBarrier``."""

    name: str


@dataclass(frozen=True, slots=True)
class AskLatch(Query[LatchInfo | None], fsm=LATCHES, touches="name"):
    name: str


# ---- double barriers ----


@dataclass(frozen=True, slots=True)
class Entered:
    """The result of entering a double barrier. ``place`` identifies the party in a later ``Leave``."""

    place: int
    generation: int


@dataclass(frozen=True, slots=True)
class Enter(Checked, Command[Entered], fsm=DOUBLES, touches="name"):
    """Enter a double barrier. Waits until ``parties`` have arrived and the previous round's parties have left."""

    name: Name
    parties: Parties
    on_loss: LossPolicy = "break"
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Leave(Command[None], fsm=DOUBLES, touches="name"):
    """Leave a double barrier, and wait until all parties inside are leaving too.

    If the command is withdrawn, the party still leaves. Raises ``NotHolder`` if the party is not inside.
    """

    name: str
    place: int
    patience: float | None = None


@dataclass(frozen=True, slots=True)
class Depart(Command[None], fsm=DOUBLES, touches="name"):
    """Leave a double barrier without waiting for the others. Does nothing if the party is not inside."""

    name: str
    place: int


@dataclass(frozen=True, slots=True)
class GiveBackPlace(Command[None], fsm=DOUBLES, touches="name"):
    """Undo the ``Enter`` that this session sent with the same ``attempt`` number, if that command succeeded.

    Sent when the caller was interrupted.
    """

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class AskDouble(Query[BarrierInfo | None], fsm=DOUBLES, touches="name"):
    name: str


# ---- cyclic barriers ----


@dataclass(frozen=True, slots=True)
class Arrived:
    """The result of arriving at a cyclic barrier.

    ``index`` is the order of arrival, starting at 0. If ``act`` is not 0, this party must run the barrier's action and
    then send ``Acted`` with that value.
    """

    index: int
    act: int = 0


@dataclass(frozen=True, slots=True)
class Arrive(Checked, Command[Arrived], fsm=CYCLICS, touches="name"):
    """Wait at a cyclic barrier until ``parties`` have arrived and one of them has run the action.

    Withdrawing this command breaks the barrier.
    """

    name: Name
    parties: Parties
    on_loss: LossPolicy = "break"
    has_action: bool = False
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Acted(Command[None], fsm=CYCLICS, touches="name"):
    """Report that a cyclic barrier's action has finished, which releases all parties.

    Raises ``BrokenBarrier`` if the barrier broke in the meantime.
    """

    name: str
    act: int


@dataclass(frozen=True, slots=True)
class GiveUp(Command[None], fsm=CYCLICS, touches="name"):
    """Break a cyclic barrier because a caller was interrupted, or because its ``action`` callback failed.

    ``attempt`` identifies the caller's ``Arrive`` command. The barrier breaks only if that caller is still waiting or
    running the callback.
    """

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class Abort(Checked, Command[None], fsm=CYCLICS, touches="name"):
    """Break a cyclic barrier until it is reset."""

    name: Name
    parties: Parties
    on_loss: LossPolicy = "break"


@dataclass(frozen=True, slots=True)
class Reset(Command[None], fsm=CYCLICS, touches="name"):
    """Reset a cyclic barrier to its initial state. Its waiters get ``BrokenBarrier``."""

    name: str


@dataclass(frozen=True, slots=True)
class AskCyclic(Query[BarrierInfo | None], fsm=CYCLICS, touches="name"):
    name: str


# ---- table rows that clients can watch ----


@dataclass(frozen=True, slots=True)
class CyclicRow:
    """The stored state of a cyclic barrier.

    ``made_with`` is the original number of parties, before any shrinking. ``actor`` identifies the party that is
    running the barrier's action, by the revision at which it arrived. It is 0 while no action runs.
    """

    parties: int
    made_with: int
    on_loss: OnLoss
    generation: int = 0
    arrived: int = 0
    is_broken: bool = False
    broken_by: Owner | None = None
    actor: int = 0
    act: int = 0
    round_size: int = 0  # the number of parties in the round whose action is running


@dataclass(frozen=True, slots=True)
class DoubleRow:
    """The stored state of a double barrier.

    ``arrived`` counts the parties that wait to enter, and ``inside`` those that have entered. ``leaving`` counts the
    parties inside that wait to leave. ``is_broken`` applies only to the parties inside.
    """

    parties: int
    made_with: int
    on_loss: OnLoss
    generation: int = 0
    arrived: int = 0
    inside: int = 0
    leaving: int = 0
    is_broken: bool = False
    broken_by: Owner | None = None


@dataclass(frozen=True, slots=True)
class LatchRow:
    count: int
    left: int


OPEN_GATES: Final = TableName(GATES, "open", str, int, keyed_by_name=True)
LATCH_ROWS: Final = TableName(LATCHES, "latches", str, LatchRow, keyed_by_name=True)
DOUBLE_ROWS: Final = TableName(DOUBLES, "barriers", str, DoubleRow, keyed_by_name=True)
CYCLIC_ROWS: Final = TableName(CYCLICS, "barriers", str, CyclicRow, keyed_by_name=True)
