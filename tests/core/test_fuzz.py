"""Runs a small cluster through seeded random faults, and checks the safety properties of the Raft paper.

Messages are lost, duplicated and reordered. Disk writes and applying lag behind, with several ``Ready`` batches in
flight. Replicas crash and lose their unwritten state, and snapshots compact the log. Voters and learners are added and
removed, singly and through joint consensus, and leadership is transferred. The seed also selects one of ``PROFILES``,
which sets how often each action occurs.

These properties are checked after each step:

- Election safety: each term has at most one leader.
- Leader completeness: every committed entry is in the log of every later leader.
- Durability: an entry that a leader commits is already on the disks of a quorum of its membership.
- State machine safety: all replicas apply the same entry at an index, once, in order, and only after storing it.
- Reads: a read sees everything that was committed before it was requested.

Two more are checked periodically. Logs that have the same term at an index are identical up to that index (log
matching), and no intact disk is mistaken for one that was restored from a backup.

Finally the faults stop, and the cluster must elect a leader and commit an entry.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from tauraft.core.membership import MembershipChange, Step, StepKind, Transition
from tauraft.core.messages import Entry, Index, Member, Message, Role
from tauraft.core.quorum import VoteResult, joint_vote_result
from tauraft.core.raft import MembershipChangeRefused, ProposalDropped, TransferRefused
from tests.core.network import Disk, Replica, member, voters
from tests.tiers import seeds

pytestmark = pytest.mark.untimed

_NAMES = "abcde"

# The relative weight of each action. A profile takes the weights that it does not list from "all".
PROFILES = {
    "all": {
        "deliver": 500, "write": 200, "tick": 120, "propose": 100, "read": 30, "crash": 10, "compact": 10, "report": 10,
        "transfer": 5, "lose_leader": 5, "campaign": 3, "change": 7, "apply": 100, "isolate": 0,
    },
    "disks": {"write": 80, "crash": 25, "apply": 60, "propose": 200},
    "members": {"change": 60, "apply": 60, "campaign": 6},
    "transfers": {"transfer": 40, "campaign": 10, "lose_leader": 10},
    "snapshots": {"compact": 60, "report": 20, "crash": 15, "propose": 150},
    "partitions": {"isolate": 12, "tick": 250, "read": 60},
}  # fmt: skip


class Chaos:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        profile = sorted(PROFILES)[seed % len(PROFILES)]
        chances = {**PROFILES["all"], **PROFILES[profile]}
        self.kinds = sorted(chances)
        self.weights = [chances[kind] for kind in self.kinds]
        self.names = _NAMES[: self.random.choice((3, 5))]
        options = {
            "election_ticks": 5,
            "pre_vote": self.random.random() < 0.7,
            "check_quorum": self.random.random() < 0.7,
            "max_append_bytes": self.random.choice((4, 100, 10_000)),
            "max_inflight": self.random.choice((1, 2, 256)),
            "max_uncommitted_bytes": self.random.choice((20, 1 << 20)),
            "max_committed_bytes_per_ready": self.random.choice((1, 1 << 20)),
        }
        # Some of the replicas start as non-members or as learners.
        founders = self.random.choice((self.names, self.names, self.names[:3], self.names[:1]))
        learners = self.random.choice(("", self.names[len(founders) :]))
        membership = voters(founders, learners)
        self.replicas = {
            name: Replica(member(name), Disk(membership), seed * 10 + number, **options)
            for number, name in enumerate(self.names)
        }
        for replica in self.replicas.values():
            replica.is_writing_at_once = False
            replica.is_applying_at_once = self.random.random() < 0.5
        self.wire: list[Message] = []
        self.isolated = ""
        self.leader_of_term: dict[int, str] = {}
        self.decided: dict[Index, Entry] = {}
        self.decided_last = 0
        self.known_commit: dict[tuple[str, int], Index] = {}
        self.known_membership = dict.fromkeys(self.names, membership)
        self.proposed = 0
        self.read_floor: dict[tuple[str, int, int], int] = {}
        self.reads_asked = 0
        self.loss = self.random.choice((0.0, 0.05, 0.2))
        self.withholds = seed // len(PROFILES) % 2 == 1

    def act(self) -> None:
        name = self.random.choice(self.names)
        replica = self.replicas[name]
        (kind,) = self.random.choices(self.kinds, self.weights)
        happen: Callable[[str, Replica], None] = getattr(self, "_" + kind)
        happen(name, replica)
        self.send(replica)
        self.check(name)

    def send(self, replica: Replica) -> None:
        if self.withholds:
            replica.raft.withhold_from_all_but(frozenset())
            if self.random.random() < 0.05:
                replica.raft.send_withheld()
        self.wire.extend(replica.turn())

    # The random actions on a replica.

    def _deliver(self, name: str, replica: Replica) -> None:
        for _ in range(self.random.randrange(4)):
            self._deliver_one()

    def _deliver_one(self) -> None:
        if not self.wire:
            return
        # Messages mostly arrive in order, but some are reordered, lost or duplicated.
        position = 0 if self.random.random() < 0.7 else self.random.randrange(len(self.wire))
        message = self.wire.pop(position)
        names = message.sender.peer_id, message.to.peer_id
        if self.random.random() < self.loss or self.isolated in names:
            return
        if self.random.random() < 0.05:
            self.wire.append(message)
        receiver = self.replicas[message.to.peer_id]
        receiver.raft.step(message)
        self.send(receiver)
        self.check(message.to.peer_id)

    def _write(self, name: str, replica: Replica) -> None:
        if replica.unwritten:
            self.wire.extend(replica.finish_write())

    def _apply(self, name: str, replica: Replica) -> None:
        if replica.unapplied:
            replica.apply_one()

    def _tick(self, name: str, replica: Replica) -> None:
        replica.raft.tick()

    def _propose(self, name: str, replica: Replica) -> None:
        try:
            self.proposed += 1
            replica.raft.propose(b"%d" % self.proposed)
        except ProposalDropped:
            pass

    def _read(self, name: str, replica: Replica) -> None:
        self.reads_asked += 1
        self.read_floor[name, replica.starts, self.reads_asked] = self.decided_last
        replica.raft.read_index(self.reads_asked)

    def _crash(self, name: str, replica: Replica) -> None:
        replica.crash()
        replica.raft.campaign_at_start()

    def _compact(self, name: str, replica: Replica) -> None:
        applied = replica.raft.log.applied
        # Compact only entries that are applied and on disk, and only if no queued write could replace them.
        if applied > replica.disk.base[0] and not replica.unwritten:
            replica.disk.take_snapshot(applied, replica.raft.membership, keep=self.random.randrange(3))

    def _report(self, name: str, replica: Replica) -> None:
        replica.raft.report_unreachable(self._anyone())
        replica.raft.report_snapshot(self._anyone(), self.random.random() < 0.5)

    def _transfer(self, name: str, replica: Replica) -> None:
        try:
            replica.raft.transfer(self._anyone())
        except TransferRefused:
            pass

    def _lose_leader(self, name: str, replica: Replica) -> None:
        replica.raft.leader_connection_lost()

    def _campaign(self, name: str, replica: Replica) -> None:
        replica.raft.campaign()

    def _isolate(self, name: str, replica: Replica) -> None:
        self.isolated = self.random.choice((name, ""))

    def _change(self, name: str, replica: Replica) -> None:
        steps = tuple(
            Step(self.random.choice(tuple(StepKind)), self._anyone())
            for _ in range(self.random.choice((0, 1, 1, 2, 3)))
        )
        try:
            replica.raft.change_membership(MembershipChange(steps, self.random.choice(tuple(Transition))))
        except MembershipChangeRefused:
            pass

    def _anyone(self) -> Member:
        return member(self.random.choice(self.names))

    # The invariants.

    def check(self, name: str) -> None:
        replica = self.replicas[name]
        raft = replica.raft
        life = name, replica.starts
        assert raft.commit >= self.known_commit.get(life, 0), f"{name} takes a commit back"
        if raft.role is Role.LEADER:
            assert self.leader_of_term.setdefault(raft.term, name) == name, "two leaders in one term"
            if raft.commit > self.known_commit.get(life, 0) and raft.commit > self.decided_last:
                self._check_is_durable(replica)
        self.known_commit[life] = raft.commit
        self.known_membership[name] = raft.membership
        for entry in replica.applied:
            known = self.decided.setdefault(entry.index, entry)
            assert known == entry, f"{name} applied another entry {entry.index}"
        replica.applied.clear()
        self.decided_last = max(self.decided_last, raft.commit)
        if raft.role is Role.LEADER:
            self._check_leader_is_complete(replica)
        for read in replica.reads:
            floor = self.read_floor.pop((name, replica.starts, read.context), None)
            assert floor is None or read.index >= floor, f"{name} would serve a read of the past"
        replica.reads.clear()

    def _check_is_durable(self, replica: Replica) -> None:
        index, term = replica.raft.commit, replica.raft.log.term(replica.raft.commit)
        holding = {
            one.me: True
            for one in self.replicas.values()
            if one.disk.base[0] >= index or (one.disk.last_index() >= index and one.disk.term(index) == term)
        }
        # The newly committed entry may itself have changed the membership, so accept a quorum of either one.
        memberships = self.known_membership[replica.me.peer_id], replica.raft.membership
        assert VoteResult.WON in (joint_vote_result(one, holding) for one in memberships), "committed, not on the disks"

    def _check_leader_is_complete(self, replica: Replica) -> None:
        log = replica.raft.log
        # A deposed leader may lack entries that a later leader has committed.
        if replica.raft.term != max(self.leader_of_term):
            return
        assert log.last_index >= self.decided_last, "a leader lacks what was committed"
        for index in range(max(log.first_index, self.decided_last - 3), self.decided_last + 1):
            if index in self.decided:
                assert log.term(index) == self.decided[index].term, "a leader has another entry than was committed"

    def check_trust(self) -> None:
        for replica in self.replicas.values():
            progress = replica.raft.status().progress.values()
            assert not any(one.is_distrusted for one in progress), "an honest disk is taken for a restored one"

    def check_logs_match(self) -> None:
        logs = [{entry.index: entry for entry in replica.disk.log} for replica in self.replicas.values()]
        for number, one in enumerate(logs):
            for other in logs[:number]:
                common = sorted(one.keys() & other.keys())
                agreed = [index for index in common if one[index].term == other[index].term]
                if agreed:
                    upto = [index for index in common if index <= agreed[-1]]
                    assert all(one[index] == other[index] for index in upto), "logs agree, and not before"

    def recover(self) -> None:
        """Stop all faults, and check that a leader soon commits an entry that all its members apply."""
        self.loss = 0.0
        self.isolated = ""
        goal, goal_term = 0, 0
        for _ in range(400):
            for name, replica in self.replicas.items():
                replica.is_applying_at_once = True
                while replica.unapplied:
                    replica.apply_one()
                replica.raft.tick()
                self.send(replica)
                while replica.unwritten:
                    self.wire.extend(replica.finish_write())
                    self.send(replica)
                self.check(name)
            wire, self.wire = self.wire, []
            for message in wire:
                receiver = self.replicas[message.to.peer_id]
                receiver.raft.step(message)
                if receiver.raft.log.pending_snapshot is None:
                    self.check(message.to.peer_id)
            leader = max(self.replicas.values(), key=lambda replica: (replica.raft.is_leader, replica.raft.term))
            if not leader.raft.is_leader:
                continue
            if goal_term != leader.raft.term:
                try:
                    goal, goal_term = leader.raft.propose(b"last")
                except ProposalDropped:
                    continue
            members = [self.replicas[one.peer_id].raft for one in sorted(leader.raft.membership.all_members())]
            if all(one.log.applied >= goal for one in members):
                return
        raise AssertionError("no progress, though nothing fails any more")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(48, before_soak=2 * len(PROFILES)))  # each profile, with and without withholding
def test_committed_entries_survive_random_faults(seed: int) -> None:
    chaos = Chaos(seed)
    for step in range(4000):
        chaos.act()
        if step % 200 == 0:
            chaos.check_logs_match()
            chaos.check_trust()
    chaos.recover()
    chaos.check_logs_match()
