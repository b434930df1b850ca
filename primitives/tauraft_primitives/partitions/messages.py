"""The messages of partitioners. A *worker* is a number that the cluster gives to each that joins. ``attempt`` is the number of one try, by
which its result is given back if the caller was interrupted.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, check_count
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

PARTITIONS: Final = "tauraft.partitions"
MAX_PARTITIONS: Final = 4_096


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """A partition. ``holder``: who has it; None: nobody at the moment. ``next``: who will get it, if that is somebody
    else.
    """

    partition: int
    holder: Owner | None
    token: int | None
    next: Owner | None


@dataclass(frozen=True, slots=True)
class PartitionsInfo:
    """Partitions and those who share them. ``workers``: in the order in which they joined."""

    name: str
    workers: tuple[Owner, ...]
    partitions: tuple[PartitionInfo, ...]


@dataclass(frozen=True, slots=True)
class JoinWorkers(Checked, Command[int], fsm=PARTITIONS):
    """Answered with the worker's number. Refuses with ``Mismatch`` if the group has another number of partitions."""

    name: Name
    partitions: Annotated[int, partial(check_count, most=MAX_PARTITIONS)]
    who: Owner = NOBODY
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class LeaveWorkers(Command[None], fsm=PARTITIONS):
    """Its partitions go to the others. Does nothing if there is no such worker."""

    name: str
    worker: int


@dataclass(frozen=True, slots=True)
class GiveBackWorker(Command[None], fsm=PARTITIONS):
    """Removes the worker that this attempt of the session has joined as, if any."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class TakenPartition:
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class TakePartition(Command[TakenPartition], fsm=PARTITIONS, takes_work=True):
    """Waits for another partition for this worker. With ``patience`` 0 it is refused (``WouldWait``) instead of waiting."""

    name: str
    worker: int
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class ReleasePartition(Command[None], fsm=PARTITIONS):
    """Gives it to the worker that it is assigned to, which may be the same. Refuses with ``NotHolder``."""

    name: str
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackPartition(Command[None], fsm=PARTITIONS):
    """Releases what that attempt of the session took, if anything."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class AwaitCall(Command[None], fsm=PARTITIONS):
    """Waits until another worker is to have this partition, or the hold has ended."""

    name: str
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class HoldsPartition(Query[bool], fsm=PARTITIONS):
    name: str
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class AskPartitions(Query[PartitionsInfo | None], fsm=PARTITIONS):
    name: str
