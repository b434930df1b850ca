"""The commands, queries and results of partitioners.

``worker`` is the id that the cluster gives to each worker that joins. ``attempt`` is a number that identifies one
request, so that its effect can be undone if the caller is interrupted.
"""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Annotated, Final

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, check_count
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

PARTITIONS: Final = "tauraft.partitions"
MAX_PARTITIONS: Final = 4_096


@dataclasses.dataclass(frozen=True, slots=True)
class PartitionInfo:
    """The state of one partition.

    ``holder`` is the worker that holds the partition now, or None. ``next`` is set if the partition is assigned to a
    different worker, which will hold it next.
    """

    partition: int
    holder: Owner | None
    token: int | None
    next: Owner | None


@dataclasses.dataclass(frozen=True, slots=True)
class PartitionsInfo:
    """A group's partitions and its workers. ``workers`` is in order of joining."""

    name: str
    workers: tuple[Owner, ...]
    partitions: tuple[PartitionInfo, ...]


@dataclass(frozen=True, slots=True)
class JoinWorkers(Checked, Command[int], fsm=PARTITIONS, takes_work=True, touches="name"):
    """Join a group of workers, and return the new worker's id.

    Raises ``Mismatch`` if the group has a different number of partitions.
    """

    name: Name
    partitions: Annotated[int, partial(check_count, most=MAX_PARTITIONS)]
    who: Owner = NOBODY
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class LeaveWorkers(Command[None], fsm=PARTITIONS, touches="name"):
    """Remove a worker, and reassign its partitions to the others. Does nothing if the worker does not exist."""

    name: str
    worker: int


@dataclass(frozen=True, slots=True)
class GiveBackWorker(Command[None], fsm=PARTITIONS, touches="name"):
    """Undo the ``JoinWorkers`` that this session sent with the same ``attempt`` number, if that command succeeded."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class TakenPartition:
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class TakePartition(Command[TakenPartition], fsm=PARTITIONS, takes_work=True, touches="name"):
    """Wait until a partition that is assigned to this worker is free, and acquire it.

    ``patience`` is the caller's timeout in seconds, or None to wait forever. With 0, the command raises ``WouldWait``
    instead of waiting.
    """

    name: str
    worker: int
    patience: float | None = None
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class ReleasePartition(Command[None], fsm=PARTITIONS, touches="name"):
    """Release a partition.

    Releasing does not change which worker the partition is assigned to. If it is still assigned to the caller, the
    caller can acquire it again.

    Raises ``NotHolder`` unless ``token`` holds the partition.
    """

    name: str
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class GiveBackPartition(Command[None], fsm=PARTITIONS, touches="name"):
    """Release the partition granted to this session's ``TakePartition`` with the same ``attempt`` number, if any."""

    name: str
    attempt: int


@dataclass(frozen=True, slots=True)
class AwaitCall(Command[None], fsm=PARTITIONS, touches="name"):
    """Wait until a held partition is reassigned to another worker, or the hold has ended."""

    name: str
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class HoldsPartition(Query[bool], fsm=PARTITIONS, touches="name"):
    name: str
    partition: int
    token: int


@dataclass(frozen=True, slots=True)
class AskPartitions(Query[PartitionsInfo | None], fsm=PARTITIONS, touches="name"):
    name: str
