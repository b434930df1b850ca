"""The messages of elections. ``attempt`` is the number of one campaign, by which a term is given back whose caller was interrupted before
it knew its token.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final

from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import Checked, Id, Name, Seconds, Value
from tauraft.fsm.holds import Grant, Priority, QueuePosition
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

ELECTIONS: Final = "tauraft.elections"
MAX_LISTED: Final = 1_000
MAX_LISTED_BYTES: Final = 1 << 20  # of values, in one answer, but for a single one


@dataclass(frozen=True, slots=True)
class Leader:
    """Who leads an election. ``token``: fences what the leader does; ``since``: when it was elected."""

    owner: Owner
    value: bytes
    token: int
    since: datetime


@dataclass(frozen=True, slots=True)
class ElectionInfo:
    """The state of an election. ``candidates``: in the order in which they will be elected."""

    name: str
    leader: Leader | None
    candidates: tuple[Owner, ...]


@dataclass(frozen=True, slots=True)
class Campaign(Checked, Command[Grant], fsm=ELECTIONS, takes_work=True):
    """Stands for ``name`` and waits to lead it. ``min_tenure``: seconds from its election to the next one.

    ``patience``: seconds the caller will wait, None for ever; with 0 it is refused (``WouldWait``) instead of waiting.
    """

    name: Name
    value: Value = b""
    priority: Priority = 0
    min_tenure: Seconds = 0.0
    who: Owner = NOBODY
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Resign(Command[None], fsm=ELECTIONS):
    """Refuses with ``NotHolder`` unless ``token`` leads."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackTerm(Command[None], fsm=ELECTIONS):
    """Ends the term of that attempt of the session, if it has one. Sent when the caller was interrupted."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class Transfer(Checked, Command[None], fsm=ELECTIONS):
    """Elects the candidate of session ``to`` at once. Refuses with ``NotHolder``, and ``NoCandidate``: then nothing changed."""

    name: str
    token: int
    to: Id


@dataclass(frozen=True, slots=True)
class Proclaim(Checked, Command[None], fsm=ELECTIONS):
    """Changes the leader's value. Refuses with ``NotHolder`` unless ``token`` leads."""

    name: str
    token: int
    value: Value


@dataclass(frozen=True, slots=True)
class TenureEnds(Command[None], fsm=ELECTIONS, by_timer=True):
    """The ``min_tenure`` of the last term is over: the next leader may be elected."""

    name: str


@dataclass(frozen=True, slots=True)
class GetLeader(Query[Leader | None], fsm=ELECTIONS):
    name: str


@dataclass(frozen=True, slots=True)
class AskElection(Query[ElectionInfo], fsm=ELECTIONS):
    name: str


@dataclass(frozen=True, slots=True)
class ElectionsPage:
    """``after``: ask again from there; None: that was all."""

    elections: tuple[ElectionInfo, ...]
    after: str | None


@dataclass(frozen=True, slots=True)
class ListElections(Query[ElectionsPage], fsm=ELECTIONS):
    """Elections that have a leader, after the name ``after``, in the order of their names; fewer than ``limit`` where
    their leaders' values are large."""

    after: str = ""
    limit: int = 100


@dataclass(frozen=True, slots=True)
class Leads(Query[bool], fsm=ELECTIONS):
    """Whether ``token`` leads."""

    name: str
    token: int


@dataclass(frozen=True, slots=True)
class CampaignStanding(Query[QueuePosition | None], fsm=ELECTIONS):
    """Of a campaign that waits; None: it does not (any more)."""

    name: str
    session: int
    attempt: int


# ---- the rows of the leaders there are, for those who watch them ----


@dataclass(frozen=True, slots=True)
class TermRow:
    """``since_ns``: of the wall clock; ``elected_ns``: of cluster time. ``sequence``: of the campaign."""

    token: int
    session: int
    value: bytes
    since_ns: int
    elected_ns: int
    min_tenure_ns: int
    owner: Owner
    sequence: int
    attempt: int


TERMS: Final = TableName(ELECTIONS, "terms", str, TermRow)
