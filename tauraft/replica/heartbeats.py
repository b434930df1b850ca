"""What replicas report to each other with Raft's heartbeats and the replies: clocks, ends of logs, digests, process
ids.

``LeaderSays`` and ``MemberSays`` are the payloads: a msgpack array each, which the core does not read. Three classes
use them:

- ``Rounds``: which voters answered the present round, and what their clocks showed (SAFETY 15, 18, 20);
- ``disk_trust.Watch``: does a member still have the disk and the process that it had (SAFETY 14)?
- ``machine.divergence.Jury``: do its digests agree (SAFETY 28)?

A leader makes new ones for each term, and only answers given in that term count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Any, TypeVar, get_type_hints

import msgpack

from tauraft.core import Index, Member
from tauraft.records import dataclass
from tauraft.replica.clock import median
from tauraft.replica.wire import WireError

S = TypeVar("S", "LeaderSays", "MemberSays")
CLOCK_ROUNDS = 10  # a clock's reading is used for so many rounds
REMEMBERED_ROUNDS = 100  # answers to older rounds are ignored


@dataclass(frozen=True, slots=True)
class LeaderSays:
    """``asked``: the index of the checkpoint whose digest the leader wants, 0 for the newest. ``verdict``: the index for which a majority
    agreed on ``digest``, 0 for none (``divergence``).
    """

    round: int
    now_ns: int
    last_index: Index
    asked: Index = 0
    verdict: Index = 0
    digest: bytes = b""

    def encode(self) -> bytes:
        return _packed(self)


@dataclass(frozen=True, slots=True)
class MemberSays:
    """Answers ``round``. ``boot``: a random number of the process. ``last_index``: of its log on disk."""

    round: int
    monotonic_ns: int
    wall_ns: int
    boot: int
    last_index: Index
    is_tail_suspect: bool
    checkpoint: Index = 0
    digest: bytes = b""

    def encode(self) -> bytes:
        return _packed(self)


def _packed(says: LeaderSays | MemberSays) -> bytes:
    packed: bytes = msgpack.packb(_VALUES_OF[type(says)](says))
    return packed


def decode(kind: type[S], payload: bytes) -> S:
    """Raises ``WireError``."""
    try:
        values: list[Any] = msgpack.unpackb(payload, max_ext_len=0)
        if [type(value) for value in values] != _TYPES_OF[kind]:
            raise ValueError("wrong fields")
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise WireError(f"not what a heartbeat carries: {error}") from error
    return kind(*values)


# Looked up once, because an idle replica spends most of its time on making and reading these.
_VALUES_OF: Mapping[type, attrgetter[tuple[Any, ...]]] = {
    kind: attrgetter(*kind.__dataclass_fields__) for kind in (LeaderSays, MemberSays)
}
_TYPES_OF: Mapping[type, list[Any]] = {kind: list(get_type_hints(kind).values()) for kind in (LeaderSays, MemberSays)}


@dataclass(frozen=True, slots=True)
class _Reading:
    """A voter's clocks, compared with ours at the moment when the round was sent that it answers."""

    round: int
    boot: int
    zero_ns: int  # what its clock would have shown when ours showed 0, had both run alike
    lead_ns: int  # how much more time passed on its clock than on ours since it first answered
    wall_ns: int  # minus our monotonic clock


class Rounds:
    """Which voters answered which heartbeat, and what their clocks showed. ``ClusterClock.confirmed`` needs this."""

    def __init__(self) -> None:
        self.number = 0
        self._sent_ns: dict[int, int] = {}
        self._readings: dict[Member, _Reading] = {}
        self._confirmed = 0

    def start(self, now: int) -> None:
        self.number += 1
        self._sent_ns[self.number] = now
        self._sent_ns.pop(self.number - REMEMBERED_ROUNDS, None)

    def sent_ns(self, number: int) -> int | None:
        """When that round was sent; None if it is too old."""
        return self._sent_ns.get(number)

    def answered(self, voter: Member, says: MemberSays, voters: Collection[Member]) -> bool:
        """True if this answer completes a quorum, with the leader, for a round that had none."""
        before = self._readings.get(voter)
        sent_ns = self._sent_ns.get(says.round)
        if sent_ns is None or (before is not None and says.round < before.round):
            return False
        self._readings[voter] = self._read(says, sent_ns, before, voters)
        rounds = sorted((self._readings[one].round for one in voters if one in self._readings), reverse=True)
        needed = len(voters) // 2
        if len(rounds) < needed or rounds[needed - 1] <= self._confirmed:
            return False
        self._confirmed = rounds[needed - 1]
        return True

    def _read(self, says: MemberSays, sent_ns: int, before: _Reading | None, voters: Iterable[Member]) -> _Reading:
        offset_ns = says.monotonic_ns - sent_ns
        if before is None:
            # A voter that is new to this leader counts as if its clock had always run like the median of the others.
            lead_ns = median([0, *self.leads(voters)])
        elif before.boot != says.boot:
            lead_ns = before.lead_ns  # its monotonic clock may have started from 0
        else:
            lead_ns = offset_ns - before.zero_ns
        return _Reading(says.round, says.boot, offset_ns - lead_ns, lead_ns, says.wall_ns - sent_ns)

    def leads(self, voters: Iterable[Member]) -> list[int]:
        """How much more time has passed on the clocks of ``voters`` than on ours."""
        return [reading.lead_ns for reading in self._recent(voters)]

    def walls(self, voters: Iterable[Member]) -> list[int]:
        """The wall clocks of ``voters``, as of the beginning of this round."""
        return [self._sent_ns[self.number] + reading.wall_ns for reading in self._recent(voters)]

    def _recent(self, voters: Iterable[Member]) -> Iterator[_Reading]:
        """The readings of all voters that have answered lately, not only of the fastest.

        Old readings of a silent voter do not count: its clock may have been set right since.
        """
        for voter in sorted(voters):
            reading = self._readings.get(voter)
            if reading is not None and self.number - reading.round <= CLOCK_ROUNDS:
                yield reading
