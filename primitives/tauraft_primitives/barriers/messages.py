"""The messages of gates, latches, double and cyclic barriers.

``who``: the caller, for others to see; the state machine fills in the session. ``attempt``: the number of one wait, by which it is given
back if the caller was interrupted. ``patience``: seconds that the caller will wait, None for ever; with 0 a command is refused
(``WouldWait``) instead of waiting.
"""

from __future__ import annotations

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


@dataclass(frozen=True, slots=True)
class BarrierInfo:
    """The state of a double or cyclic barrier. ``arrived``: how many wait for the others, or are inside. ``parties``: how many it needs
    now; fewer than at first if it has shrunk. ``generation``: how many rounds it has completed.
    """

    name: str
    parties: int
    arrived: int
    generation: int
    broken: bool


@dataclass(frozen=True, slots=True)
class GateInfo:
    """The state of a gate, and who waits for it."""

    name: str
    is_open: bool
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class LatchInfo:
    """The state of a latch. ``left``: how many counts are missing; 0 once it is open."""

    name: str
    count: int
    left: int
    waiters: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class OpenGate(Checked, Command[None], fsm=GATES):
    name: Name


@dataclass(frozen=True, slots=True)
class CloseGate(Checked, Command[None], fsm=GATES):
    name: Name


@dataclass(frozen=True, slots=True)
class PassGate(Checked, Command[None], fsm=GATES):
    """Waits until the gate is open."""

    name: Name
    who: Owner = NOBODY
    patience: float | None = None


@dataclass(frozen=True, slots=True)
class AskGate(Query[GateInfo], fsm=GATES):
    name: str


# ---- latches ----


@dataclass(frozen=True, slots=True)
class CountDown(Checked, Command[int], fsm=LATCHES):
    """Answered with what is left. Refuses with ``Mismatch`` where the latch was made with another count."""

    name: Name
    count: Count
    n: Count = 1


@dataclass(frozen=True, slots=True)
class AwaitLatch(Checked, Command[None], fsm=LATCHES):
    """Waits until nothing is left to count."""

    name: Name
    count: Count
    who: Owner = NOBODY
    patience: float | None = None


@dataclass(frozen=True, slots=True)
class ResetLatch(Command[bool], fsm=LATCHES):
    """Forgets the latch. Those who wait get ``BrokenBarrier``. The answer is False if there was none."""

    name: str


@dataclass(frozen=True, slots=True)
class AskLatch(Query[LatchInfo | None], fsm=LATCHES):
    name: str


# ---- double barriers ----


@dataclass(frozen=True, slots=True)
class Entered:
    """``place``: needed for ``Leave``."""

    place: int
    generation: int


@dataclass(frozen=True, slots=True)
class Enter(Checked, Command[Entered], fsm=DOUBLES):
    """Waits until ``parties`` have arrived and everybody of the last round has left."""

    name: Name
    parties: Parties
    on_loss: LossPolicy = "break"
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Leave(Command[None], fsm=DOUBLES):
    """Waits until all who are inside leave. If it is withdrawn, the party has left. Refuses with ``NotHolder``."""

    name: str
    place: int
    patience: float | None = None


@dataclass(frozen=True, slots=True)
class Depart(Command[None], fsm=DOUBLES):
    """Leaves without waiting for the others, if it is in."""

    name: str
    place: int


@dataclass(frozen=True, slots=True)
class GiveBackPlace(Command[None], fsm=DOUBLES):
    """Leaves the place of that attempt of the session, if it has one. Sent when the caller was interrupted."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class AskDouble(Query[BarrierInfo | None], fsm=DOUBLES):
    name: str


# ---- cyclic barriers ----


@dataclass(frozen=True, slots=True)
class Arrived:
    """``index``: the order of arrival, from 0. ``act``: if it is not 0, run the action, then send ``Acted`` with it."""

    index: int
    act: int = 0


@dataclass(frozen=True, slots=True)
class Arrive(Checked, Command[Arrived], fsm=CYCLICS):
    """Waits until ``parties`` have arrived and one of them has run the action. If it is withdrawn, the barrier breaks."""

    name: Name
    parties: Parties
    on_loss: LossPolicy = "break"
    has_action: bool = False
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Acted(Command[None], fsm=CYCLICS):
    """The action is done: everybody continues. Refuses with ``BrokenBarrier`` if it was broken meanwhile."""

    name: str
    act: int


@dataclass(frozen=True, slots=True)
class GiveUp(Command[None], fsm=CYCLICS):
    """Breaks the barrier if that attempt of the session waits or runs the action. Sent when the caller was interrupted, or the action
    failed."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class Abort(Checked, Command[None], fsm=CYCLICS):
    """Breaks the barrier until it is reset."""

    name: Name
    parties: Parties
    on_loss: LossPolicy = "break"


@dataclass(frozen=True, slots=True)
class Reset(Command[None], fsm=CYCLICS):
    """Starts it anew. Those who wait get ``BrokenBarrier``."""

    name: str


@dataclass(frozen=True, slots=True)
class AskCyclic(Query[BarrierInfo | None], fsm=CYCLICS):
    name: str


# ---- the rows that are watched ----


@dataclass(frozen=True, slots=True)
class CyclicRow:
    """``made_with``: its parties before it shrank. ``actor``: the party that runs the action, by the revision of its arrival; 0 for
    none."""

    parties: int
    made_with: int
    on_loss: OnLoss
    generation: int = 0
    arrived: int = 0
    is_broken: bool = False
    broken_by: Owner | None = None
    actor: int = 0
    act: int = 0
    round_size: int = 0  # of the round whose action runs


@dataclass(frozen=True, slots=True)
class DoubleRow:
    """``arrived`` parties wait to get in, ``inside`` are inside, ``leaving`` of those wait to get out. ``is_broken`` concerns those
    inside."""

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


OPEN_GATES: Final = TableName(GATES, "open", str, int)
LATCH_ROWS: Final = TableName(LATCHES, "latches", str, LatchRow)
DOUBLE_ROWS: Final = TableName(DOUBLES, "barriers", str, DoubleRow)
CYCLIC_ROWS: Final = TableName(CYCLICS, "barriers", str, CyclicRow)
