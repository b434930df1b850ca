"""The payloads of Raft's heartbeats and their replies: clocks, last log indexes, state digests and process ids.

``LeaderSays`` and ``MemberSays`` are encoded as msgpack arrays, which the Raft core does not read. Three classes use
them:

- ``Rounds`` tracks which voters answered each round, and what their clocks showed (SAFETY 15, 18, 20).
- ``disk_trust.Watch`` checks that each member still has the same disk and process (SAFETY 14).
- ``state_machine.divergence.DigestVote`` checks that the members' digests agree (SAFETY 28).

A leader creates new instances of these classes for each term, and only replies from that term count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from operator import attrgetter
from typing import Any, get_type_hints

import msgpack

from tauraft.core import Index, Member
from tauraft.fsm.packing import pack_bytes
from tauraft.records import dataclass, transient
from tauraft.server.replica.clock import median
from tauraft.server.replica.wire import WireError
from tauraft.util.recent_map import RecentMap

CLOCK_ROUNDS = 10  # a voter's clock reading stays valid for this many rounds
REMEMBERED_ROUNDS = 100  # answers to older rounds are ignored


@dataclass(frozen=True, slots=True)
class LeaderSays:
    """The payload of a leader's heartbeat.

    Members detect divergence by comparing hashes (*digests*) of their states at certain log indexes (see
    ``server.state_machine.divergence``). ``asked`` is the index for which the leader wants the member's digest, or 0
    for the newest digest. ``verdict`` is the latest index at which a majority agreed, or 0 if there is none yet.
    ``digest`` is the value that the majority agreed on.
    """

    round: int
    now_ns: int
    last_index: Index
    asked: Index = 0
    verdict: Index = 0
    digest: bytes = b""

    def encode(self) -> bytes:
        return _packed(self)


@transient
class MemberSays:
    """The payload of a member's reply to heartbeat number ``round``.

    ``boot`` is a random id of the member's process, and ``last_index`` is the last index of its log on disk. That
    index leaves out entries that a lost write may have replaced (SAFETY 23).
    """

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
    return pack_bytes(_VALUES_OF[type(says)](says))


def decode[S: ("LeaderSays", "MemberSays")](kind: type[S], payload: bytes) -> S:
    """Decode a heartbeat payload of type ``kind``. Raise ``WireError`` if it is malformed."""
    try:
        values: list[Any] = msgpack.unpackb(payload, max_ext_len=0)
        if [type(value) for value in values] != _TYPES_OF[kind]:
            raise ValueError(f"the payload does not have the field types of {kind.__name__}")
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise WireError(f"malformed heartbeat payload: {error}") from error
    return kind(*values)


# Computed once, because an idle replica spends most of its time encoding and decoding these payloads.
_VALUES_OF: Mapping[type, attrgetter[tuple[Any, ...]]] = {
    kind: attrgetter(*kind.__dataclass_fields__) for kind in (LeaderSays, MemberSays)
}
_TYPES_OF: Mapping[type, list[Any]] = {kind: list(get_type_hints(kind).values()) for kind in (LeaderSays, MemberSays)}


@transient
class _Reading:
    """What one heartbeat reply shows about a voter's monotonic clock and wall clock.

    Both are compared with the leader's clock at the moment when the heartbeat was sent.
    """

    round: int
    boot: int
    zero_ns: int  # what the voter's clock would have shown at the leader's time 0, if both ran at the same rate
    lead_ns: int  # how much more time has passed on the voter's clock than on ours since its first reply
    wall_ns: int  # the voter's wall clock minus our monotonic clock


class Rounds:
    """Tracks which voters answered each heartbeat round and what their clocks showed, for the cluster's clock."""

    def __init__(self) -> None:
        self.number = 0
        self._sent_ns: dict[int, int] = {}
        self._readings: dict[Member, _Reading] = RecentMap()
        self._confirmed = 0
        self._boottimes_ns: dict[int, int] = {}

    def start(self, now: int, boottime_ns: int = 0) -> None:
        self.number += 1
        self._sent_ns[self.number], self._boottimes_ns[self.number] = now, boottime_ns
        self._sent_ns.pop(self.number - REMEMBERED_ROUNDS, None)
        self._boottimes_ns.pop(self.number - REMEMBERED_ROUNDS, None)

    @property
    def confirmed_boottime_ns(self) -> int:
        """The boot time at which the newest round that a quorum has answered was sent."""
        return self._boottimes_ns.get(self._confirmed, 0)

    def sent_ns(self, number: int) -> int | None:
        """Return the time at which heartbeat round ``number`` was sent, or None if it is too old to be remembered."""
        return self._sent_ns.get(number)

    def have_answered(self, voters: Iterable[Member], number: int) -> bool:
        """Return whether each of ``voters`` has answered round ``number`` or a later one."""
        for voter in voters:
            reading = self._readings.get(voter)
            if reading is None or reading.round < number:
                return False
        return True

    def boot_of(self, voter: Member) -> int | None:
        """Return the id of the process that last answered for ``voter``, or None if none has."""
        reading = self._readings.get(voter)
        return None if reading is None else reading.boot

    def answered(self, voter: Member, says: MemberSays, voters: Collection[Member]) -> bool:
        """Record a voter's heartbeat reply. Return True if a quorum has now answered a newer round than before."""
        before = self._readings.get(voter)
        sent_ns = self._sent_ns.get(says.round)
        if sent_ns is None or (before is not None and says.round < before.round):
            return False
        self._readings[voter] = self._read(says, sent_ns, before, voters)
        if says.round <= self._confirmed:
            return False
        rounds = sorted([self._readings[one].round for one in voters if one in self._readings], reverse=True)
        needed = len(voters) // 2
        if len(rounds) < needed or rounds[needed - 1] <= self._confirmed:
            return False
        self._confirmed = rounds[needed - 1]
        return True

    def _read(self, says: MemberSays, sent_ns: int, before: _Reading | None, voters: Iterable[Member]) -> _Reading:
        offset_ns = says.monotonic_ns - sent_ns
        if before is None:
            # This is the voter's first reply to this leader. Assume that its clock has so far run like the median of
            # the other clocks.
            lead_ns = median([0, *self.leads(voters)])
        elif before.boot != says.boot:
            lead_ns = before.lead_ns  # after a restart, the voter's monotonic clock may have started again from 0
        else:
            lead_ns = offset_ns - before.zero_ns
        return _Reading(says.round, says.boot, offset_ns - lead_ns, lead_ns, says.wall_ns - sent_ns)

    def leads(self, voters: Iterable[Member]) -> list[int]:
        """Return how far each voter's clock has run ahead of the leader's, for the voters that replied recently."""
        return [reading.lead_ns for reading in self._recent(voters)]

    def walls(self, voters: Iterable[Member]) -> list[int]:
        """Estimate what each voter's wall clock showed when this heartbeat round began. Silent voters are skipped."""
        return [self._sent_ns[self.number] + reading.wall_ns for reading in self._recent(voters)]

    def _recent(self, voters: Iterable[Member]) -> list[_Reading]:
        """Return the clock readings of every voter that has replied recently, including the voters that reply slowly.

        A silent voter's old reading is skipped, because its clock may have been corrected since.
        """
        readings = map(self._readings.get, sorted(voters))
        return [reading for reading in readings if reading is not None and self.number - reading.round <= CLOCK_ROUNDS]
