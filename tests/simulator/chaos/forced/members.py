"""Provides the steps that change the leader or the membership."""

from __future__ import annotations

import trio

from tauraft.core import EntryKind, MembershipChange, Raft, Step, StepKind
from tauraft.server.replica import Replica
from tauraft.server.replica.intake import confirm_read
from tauraft.simulator.world import SimulatedNode
from tauraft_primitives.kv.messages import Put
from tests.simulator.chaos.faults import _changing
from tests.simulator.chaos.forced.script import Stage, forces, without_workload
from tests.simulator.helpers import damage_last_record


async def form_without_a_founder(stage: Stage) -> None:
    """Kill a founder before it can announce itself, and check the level at which the others serve (SAFETY 27)."""
    lost, other, *_ = stage.world.nodes
    await lost.kill()
    async with stage.program(host=other) as (_, cluster):
        level = (await cluster.status()).level
    assert level == other.newest_level, f"a program started at level {level}"
    lost.start()


@forces("election won")
async def bring_old_leader_back(stage: Stage) -> None:
    """Let a leader timestamp an entry that is lost, and elect it again before the cluster reaches that time (SAFETY 15)."""
    old, world = stage.leader, stage.world
    async with stage.client(home=old) as client, trio.open_nursery() as writes:
        stage.isolate(old.peer_id)
        await trio.sleep(0.7 * world.timing.election_s)
        writes.start_soon(client.submit, Put("at the old leader", b""))
        await world.wait_until(lambda: world.leader not in (None, old))
        async with stage.client(home=stage.leader):  # opening a session commits a timestamp of the new leader
            world.network.heal()
            await stage.elect(old)


@forces("handover from a slow disk")
async def slow_down_the_leader(stage: Stage) -> None:
    await trio.sleep(2)  # while the cluster forms, so many slow writes in a row would cause an ordinary election
    leader = stage.leader
    leader.slow_disk(lambda: 0.2)
    async with stage.client() as client:
        while stage.world.leader is leader:
            await client.submit(Put("on a slow disk", b""))
    leader.slow_disk(None)


@forces("absence recorded", "dead voters demoted")
async def lose_two_of_five(stage: Stage) -> None:
    dead = stage.followers[:2]
    for node in dead:
        await node.kill()
    await stage.reached()
    await stage.nemesis._bring_back(dead)


@forces("replica stopped for lack of a plugin or level")
async def restart_the_founder_without_plugins(stage: Stage) -> None:
    """Check that a founder still counts towards the quorum, although it is alone in its snapshot (SAFETY 27)."""
    founder, spare, survivor = stage.world.nodes
    assert founder.replica is not None
    assert founder.replica.log.snapshot.membership.voters == {founder.replica.roster.me}
    await founder.kill()
    usual, founder.plugins = founder.plugins, ()
    founder.start()
    await stage.reached()
    # As its node does after asking a member.
    founder.replica.inbox.member_filter.introduce([spare.peer_id, survivor.peer_id])
    await stage.elect(survivor)
    await spare.kill()
    async with stage.client(host=survivor) as client:
        await client.submit(Put("stored by the founder", b""))
    await founder.kill()
    founder.plugins = usual
    founder.start()
    spare.start()


@forces("vote handed over by a leaving member")
async def leave_beside_a_learner(stage: Stage) -> None:
    leaving, learner = stage.followers
    await stage.nemesis._at_leader(stage.world.namespace, _changing(StepKind.ADD_LEARNER, learner))
    await trio.sleep(1)
    await stage.nemesis._depart(leaving, stage.random)
    await stage.nemesis._bring_back([leaving])


@forces("dead voter demoted for a departure")
async def leave_beside_a_dead_voter(stage: Stage) -> None:
    leaving, dead = stage.followers
    await dead.kill()
    await stage.nemesis._depart(leaving, stage.random)
    await stage.nemesis._bring_back([leaving, dead])


@forces("removal learned from another member")
async def remove_a_stopped_member(stage: Stage) -> None:
    """Remove a member that is down, and elect another leader, which has no reason to contact that member."""
    removed, other = stage.followers
    await removed.kill()
    await stage.nemesis._at_leader(stage.world.namespace, _changing(StepKind.REMOVE, removed))
    await trio.sleep(1)
    await stage.elect(other)
    removed.start()
    await stage.reached()
    await stage.nemesis._bring_back([])


@forces("vote cast in a term that was already stored")
@without_workload
async def vote_for_the_second_candidate(stage: Stage) -> None:
    """Let a member learn of a term from a candidate whose log is too short, and then vote for another one."""

    def last_index(node: SimulatedNode) -> int:
        return node.replica.raft.log.last_index if node.replica else 0

    await trio.sleep(1)  # a further entry would leave both candidates behind
    voter, (behind, ahead), network = stage.leader, stage.followers, stage.world.network
    network.link(voter.peer_id, behind.peer_id).delay_s = 0.6, 0.6
    async with stage.client(home=voter):  # opening a session commits an entry
        await stage.world.wait_until(lambda: last_index(behind) < last_index(ahead) == last_index(voter))
        network.link(ahead.peer_id, voter.peer_id).delay_s = 0.05, 0.05
        for node in (behind, ahead):
            assert node.replica is not None
            node.replica.raft.start_campaign(is_transfer=True)  # this skips the pre-vote, which only one would win
            node.replica.intake.wake()
        await stage.reached()
    stage.world.calm_links()


@forces("progress of a member with a damaged log forgotten")
@without_workload
async def damage_a_record_that_replaced_entries(stage: Stage) -> None:
    """Bring back a former leader's uncommitted entries, after it has acknowledged their replacements (SAFETY 23)."""
    await trio.sleep(1)
    old, world = stage.leader, stage.world
    stage.isolate(old.peer_id)
    index, term = _raft(old).propose([b""] * 20, EntryKind.NOOP)
    await world.wait_until(lambda: world.leader not in (None, old))
    await trio.sleep(1)
    world.network.heal()
    await world.wait_until(lambda: _raft(stage.leader).acknowledged()[_raft(old).me] >= index)
    await old.kill()
    damage_last_record(old.disk)
    stage.isolate(old.peer_id)
    old.start()
    await world.wait_until(lambda: old.replica is not None)
    assert _raft(old).log.matches(index, term), "the damaged record had replaced no entry"
    world.network.heal()
    await world.wait_until(lambda: _raft(old).commit >= index)
    assert not _raft(old).log.matches(index, term), "a member must never commit an entry that its leader has replaced"
    await world.wait_until(lambda: _raft(old).may_vote)


@forces("leader doubted by a member with a damaged log")
@without_workload
async def damage_the_record_of_a_vote(stage: Stage) -> None:
    """Let a member forget that it has elected a new leader, and then reach only the deposed one (SAFETY 23)."""
    await trio.sleep(1)
    old, (new, voter), world = stage.leader, stage.followers, stage.world
    await world.wait_until(lambda: len({_raft(node).last_index for node in world.nodes}) == 1)
    stage.isolate(old.peer_id)
    world.network.link(new.peer_id, voter.peer_id).delay_s = 0.15, 0.15
    _raft(new).start_campaign(is_transfer=True)
    _replica(new).intake.wake()
    await world.wait_until(lambda: _raft(new).is_leader)
    await voter.kill()
    damage_last_record(voter.disk)
    world.network.heal()
    stage.isolate(new.peer_id)
    voter.start()
    await world.wait_until(lambda: voter.replica is not None)
    assert _raft(voter).term == _raft(old).term, "the damaged record did not hold the vote"
    index, _ = _raft(old).propose(b"", EntryKind.NOOP)
    await trio.sleep(world.timing.election_s)
    assert _raft(old).commit < index, "a deposed leader must not commit with a member that has elected its successor"
    world.network.heal()
    world.calm_links()
    await world.wait_until(lambda: _raft(voter).may_vote)


@forces("entry and read released by a smaller quorum")
@without_workload
async def demote_the_other_voter_during_a_read(stage: Stage) -> None:
    """Make the leader the only voter while an entry and a read wait for the other one. ``checkers.reads`` judges that."""
    await trio.sleep(1)
    leader, (other,) = _replica(stage.leader), stage.followers
    stage.world.network.link(leader.roster.peer_id, other.peer_id).delay_s = 0.1, 0.1
    leader.intake.propose_change(MembershipChange((Step(StepKind.ADD_LEARNER, _raft(other).me),)))
    await trio.sleep(0.05)
    leader.raft.propose(b"", EntryKind.NOOP)
    await confirm_read(leader.intake)
    stage.world.calm_links()


def _replica(node: SimulatedNode) -> Replica:
    assert node.replica is not None
    return node.replica


def _raft(node: SimulatedNode) -> Raft:
    return _replica(node).raft
