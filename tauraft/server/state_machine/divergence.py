"""Detects replicas whose state has diverged, by comparing digests at the same log index (docs/internals/releases.md).

All replicas take a *checkpoint* at the same log entries: when the cluster clock enters a new second, or when a thousand
rows have changed since the last checkpoint. A checkpoint consists of digests, called *parts*. Each plugin has one part,
which covers its rows and the results of its commands. One more part covers tauraft's own system state.

In each heartbeat reply, a member reports the combined digest of its newest checkpoint. The leader compares it with its
own digest at the same index. If the two differ, the leader's ``DigestVote`` asks all members for the individual parts
of that checkpoint.

For each part, the digest that a majority of the voters reports is taken to be correct. Heartbeats carry this verdict to
the members. If a plugin's part differs:

- A replica in the minority fetches the majority's state, even if it is the leader. If the same plugin diverges again
  within an hour, the plugin is suspended: its rows stop changing, while the other plugins continue.
- If there is no majority, the plugin is suspended at once, and all members adopt the leader's rows.

A third-party plugin also changes the timers and the revision. From level 6 on, a cluster with such a plugin therefore
has the part ``SHARED`` for them. A replica in the minority fetches the state, and without a majority the leader's counts.

If only the system's part differs:

- A replica in the minority halts permanently, because its disk or memory must be damaged.
- If there is no majority, no replica can be trusted, so all of them stop serving. The exception is when a plugin is
  suspended: that plugin may have caused the difference, so the leader's digest is taken to be correct.

Below cluster level 4, healthy replicas can get different digests, because they count rewritten rows by object identity
and compare the text of errors (SAFETY 53). A replica therefore marks each checkpoint that covers such an entry as
*doubtful*, and neither reports it unasked nor acts on it. A real difference in the rows shows in a later checkpoint.

This module does no I/O: the replica passes in reports and acts on the verdicts. Digests are sums over rows
(``fsm.tables``), so a checkpoint only has to hash the rows that changed since the last one.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from hashlib import blake2b
from typing import Final, TypeAlias
from zlib import crc32

import msgpack

from tauraft.core import Index, Member
from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.util.names import SYSTEM

# The digest of each plugin's part, and of the system's.
Parts: TypeAlias = Mapping[str, bytes]
SHARED: Final = "timers and revisions"  # the name of a part; no plugin can have it
DIGEST_BYTES: Final = 16
VOTE_TIMEOUT_NS: Final = 3_000_000_000  # how long to wait for voters whose answers could decide
# If a plugin's rows diverge a second time within an hour, assume that its code is the cause, not a hardware fault.
AGAIN_NS: Final = 3_600_000_000_000
MAX_CHECKPOINTS = 256  # a few seconds' worth under load; a follower that is further behind is compared later
ROWS_BETWEEN = 1_000


class Checkpoints:
    """Stores a replica's most recent state digests (checkpoints) by log index, and decides when to take the next
    one.
    """

    def __init__(self) -> None:
        # Each value is (one digest of all parts, the parts, whether the checkpoint is doubtful).
        self._taken: OrderedDict[Index, tuple[bytes, bytes, bool]] = OrderedDict()
        self._second = 0
        self._rows = 0
        self._may_be_misaligned = False  # whether other replicas may take this second's checkpoints at other entries
        self._is_doubtful = False  # whether the next checkpoint is doubtful
        self._is_aligned = True
        self.answers: dict[str, int] = {}  # for each plugin, a checksum of its answers since the last checkpoint

    def answered(self, fsm: str, data: bytes) -> None:
        self.answers[fsm] = crc32(data, self.answers.get(fsm, 0))

    def is_due(self, now_ns: int, rows: int, is_doubtful: bool = False) -> bool:
        """Return whether to take a checkpoint (a set of state digests) after the log entry that was just applied.

        ``rows`` is the number of rows that the entry changed. Each call adds it to a running total. The result is the
        same on every replica, unless the entry ``is_doubtful``, as those below level 4 are.
        """
        self._rows += rows
        # Even a new second's checkpoint covers the answers since the last one, which others may have taken elsewhere.
        self._is_doubtful = self._may_be_misaligned = self._may_be_misaligned or is_doubtful
        second = now_ns // SECOND_NS
        if second != self._second:
            self._second, self._rows, self._may_be_misaligned = second, 0, is_doubtful
            if not self._is_aligned:
                self._is_aligned, self.answers = True, {}
                return False
            return True
        if self._rows >= ROWS_BETWEEN:
            self._rows = 0
            return self._is_aligned
        return False

    def restart(self, now_ns: int) -> None:
        """Compute no state digests until the cluster clock enters a new second. Call this after loading a snapshot.

        All replicas must compute their digests at the same log entries. They count changed rows to decide when, and a
        snapshot does not include that count. Every replica resets its count at each new second, so from then on this
        replica is in step with the others again.
        """
        self._taken.clear()
        self._second, self._rows, self._is_aligned = now_ns // SECOND_NS, 0, False
        self.answers = {}

    def add(self, index: Index, parts: Parts) -> None:
        packed = pack_parts(parts)
        self._taken[index] = digest_of(packed), packed, self._is_doubtful
        self.answers = {}
        if len(self._taken) > MAX_CHECKPOINTS:
            self._taken.popitem(last=False)

    def get(self, index: Index) -> bytes | None:
        taken = self._taken.get(index)
        return None if taken is None else taken[0]

    def parts(self, index: Index) -> Parts | None:
        """Return the digests of the checkpoint at ``index``, or None if there is none or if it is doubtful."""
        taken = self._taken.get(index)
        return None if taken is None or taken[2] else unpack_parts(taken[1])

    def answer(self, asked: Index) -> tuple[Index, bytes]:
        """Return the (index, digest data) to report to the leader in a heartbeat reply.

        If the checkpoint at index ``asked`` is still stored, the data is its per-plugin digests. Otherwise it is the
        combined digest of the newest checkpoint that is not doubtful. Without one, the result is ``(0, b"")``.
        """
        if asked in self._taken:
            return asked, self._taken[asked][1]
        for index, (digest, _, is_doubtful) in reversed(self._taken.items()):
            if not is_doubtful:
                return index, digest
        return 0, b""


def pack_parts(parts: Parts) -> bytes:
    packed: bytes = msgpack.packb(dict(sorted(parts.items())))
    return packed


def unpack_parts(packed: bytes) -> Parts:
    """Decode the per-plugin digests of a checkpoint. Raises ``ValueError`` if they are malformed."""
    parts = msgpack.unpackb(packed, max_ext_len=0)
    if type(parts) is not dict or any(type(name) is not str or type(one) is not bytes for name, one in parts.items()):
        raise ValueError("a checkpoint must be a map from plugin names to digests")
    return parts


def digest_of(packed: bytes) -> bytes:
    return blake2b(packed, digest_size=DIGEST_BYTES).digest()


@dataclass(frozen=True, slots=True)
class Verdict:
    """The leader's decision on which state digests are correct at log index ``index``.

    There is one digest for each plugin, and one for tauraft's system state. ``parts`` holds them in packed form. It is
    empty if no majority agrees on the digest of the system state.
    """

    index: Index
    parts: bytes


class DigestVote:
    """Runs on the leader to compare the members' state digests with its own, and to find the majority if they
    differ.
    """

    def __init__(self, me: Member) -> None:
        self.verdict: Verdict | None = None
        self.asked: Index = 0
        self.suspects: dict[str, str] = {}  # plugins to suspend, with the reason
        self._asked_ns = 0
        self._me = me
        self._said: dict[Member, Parts] = {}
        # By plugin: the log index and time at which its digest last differed on any member.
        self._differed: dict[str, tuple[Index, int]] = {}

    def heard(
        self,
        member: Member,
        index: Index,
        digest: bytes,
        own: Checkpoints,
        voters: Collection[Member],
        suspended: Callable[[], Collection[str]] = tuple,
        now_ns: int = 0,
    ) -> None:
        """Process the state digest that ``member`` reported for log index ``index``.

        ``suspended`` is a function that returns the names of the plugins that are already suspended.
        """
        if self.asked and own.get(self.asked) is None:
            self.asked = 0  # that checkpoint was evicted, so start again with a newer one
        has_parts = len(digest) > DIGEST_BYTES
        verdict = self.verdict
        if has_parts and verdict is not None and verdict.parts and index == verdict.index:
            # This member answered after the verdict was reached. It may still be the member that differs.
            self._note_differing([unpack_parts(digest)], verdict, suspended(), now_ns)
        if not self.asked and (has_parts or digest == own.get(index)):
            return  # the usual case
        mine = own.parts(index)
        if mine is None:
            return  # this leader has not reached that checkpoint, has dropped it or doubts it; wait for another report
        if not self.asked:
            self.asked, self._asked_ns, self._said = index, now_ns, {self._me: mine}
        elif index == self.asked and has_parts:
            self._said[member] = unpack_parts(digest)
            self._judge(voters, suspended(), now_ns)

    def _judge(self, voters: Collection[Member], suspended: Collection[str], now_ns: int) -> None:
        said = [parts for member, parts in self._said.items() if member in voters]
        names = sorted({name for parts in self._said.values() for name in parts})
        counts, contested = dict[str, bytes](), set[str]()
        for name in names:
            digest, count = Counter(parts.get(name, b"") for parts in said).most_common(1)[0]
            is_open = count + len(voters) - len(said) > len(voters) // 2 and now_ns - self._asked_ns < VOTE_TIMEOUT_NS
            if count > len(voters) // 2:
                counts[name] = digest
            elif all(parts.get(name, b"") == digest for parts in said) or (is_open and name != SYSTEM):
                return  # too few have answered
            else:
                contested.add(name)
        plugins = contested - {SYSTEM, SHARED}
        for name in plugins - set(suspended):
            self.suspects[name] = "its rows or answers differ between members, and no majority agrees"
        if plugins <= set(suspended) and (plugins or suspended or SYSTEM not in contested):
            # The rows of suspended plugins do not change, so any member's copy will do. Use the leader's.
            counts |= {name: self._said[self._me].get(name, b"") for name in contested}
        elif plugins:
            return  # wait until they are suspended
        if len(counts) < len(names):
            self.verdict = Verdict(self.asked, b"")
            return
        self.verdict, self.asked = Verdict(self.asked, pack_parts(counts)), 0
        self._note_differing(self._said.values(), self.verdict, suspended, now_ns)

    def _note_differing(self, said: Iterable[Parts], verdict: Verdict, suspended: Collection[str], now_ns: int) -> None:
        counts = unpack_parts(verdict.parts)
        differing = {name for parts in said for name in counts if parts.get(name, b"") != counts[name]}
        for name in sorted(differing - {SYSTEM, SHARED} - set(suspended)):
            index, at_ns = self._differed.get(name, (0, -AGAIN_NS))
            if index != verdict.index and now_ns - at_ns < AGAIN_NS:
                self.suspects[name] = (
                    "its rows or answers differed between members again, soon after they had been repaired"
                )
            self._differed[name] = verdict.index, now_ns
