"""Tests how replicas detect that their states have diverged, and what they do then (SAFETY 28).

Replicas compare digests at the same log index, with one digest for the system's state and one for each plugin. If a
plugin's state differs on one replica, that replica copies the majority's state. The plugin is suspended if it diverges
again, or if no majority agrees. A replica whose system state differs halts permanently. If no majority agrees on the
system state, all replicas stop serving.
"""

from __future__ import annotations

import msgpack
import pytest
import trio

from tauraft.core.messages import Member
from tauraft.errors import DataDirectoryError, PluginSuspended, Refused, Suspended
from tauraft.server.state_machine.divergence import (
    ROWS_BETWEEN,
    Checkpoints,
    DigestVote,
    Parts,
    digest_of,
    pack_parts,
    unpack_parts,
)
from tauraft.simulator.world import SimulatedNode, World
from tauraft.storage.member_record import load_member
from tauraft.util.names import SYSTEM
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire, Grant, Release
from tests.primitives.harness import SECOND_NS, Harness
from tests.server.replica.biased_plugin import Read, Write, biased, is_suspended_everywhere, start_biased

pytestmark = pytest.mark.untimed

A, B, C, D, E = (Member(name, 1) for name in "ABCDE")


# ---- when a checkpoint is due ----


def test_a_checkpoint_is_due_each_second_or_after_enough_changed_rows() -> None:
    found = Checkpoints()
    assert [found.is_due(SECOND_NS + n, 1) for n in range(3)] == [True, False, False]
    assert found.is_due(2 * SECOND_NS, 0)
    assert [found.is_due(2 * SECOND_NS, ROWS_BETWEEN // 2) for _ in range(4)] == [False, True, False, True]


def test_the_checkpoint_schedule_realigns_after_a_snapshot_is_loaded() -> None:
    always, restarted = Checkpoints(), Checkpoints()
    always.is_due(SECOND_NS, 0)
    always.is_due(SECOND_NS, ROWS_BETWEEN // 2)
    restarted.restart(SECOND_NS)
    dues = [
        (SECOND_NS, ROWS_BETWEEN // 2),
        (SECOND_NS, ROWS_BETWEEN),
        (2 * SECOND_NS, 1),
        (2 * SECOND_NS, ROWS_BETWEEN),
    ]
    assert [always.is_due(*due) for due in dues] == [True, True, True, True]
    assert [restarted.is_due(*due) for due in dues] == [False, False, False, True]


def test_old_checkpoints_are_evicted_and_requests_for_them_get_the_newest() -> None:
    found = Checkpoints()
    for index in range(1, 1_000):
        found.add(index, parts(b"%d" % index))
    assert found.get(1) is None
    assert found.answer(998) == (998, pack_parts(parts(b"998")))
    assert found.answer(1) == found.answer(0) == (999, digest_of(pack_parts(parts(b"999"))))


# ---- the vote, which decides whose state is correct ----


def parts(system: bytes = b"s", **plugins: bytes) -> dict[str, bytes]:
    return {SYSTEM: system, **plugins}


def own(**taken: dict[str, bytes]) -> Checkpoints:
    found = Checkpoints()
    for index, one in taken.items():
        found.add(int(index.strip("i")), one)
    return found


class Court:
    """Feeds members' reports to the ``DigestVote`` of leader A, whose own digests at index 7 are ``mine``.

    A member reports one combined digest until the vote asks about the index. It then reports the digest of each part.
    """

    def __init__(self, mine: dict[str, bytes], voters: str = "ABC") -> None:
        self.vote, self.own = DigestVote(A), own(i7=mine)
        self.voters = {Member(name, 1) for name in voters}
        self.suspended: set[str] = set()
        self.now_ns = 0

    def hears(self, name: str, said: dict[str, bytes], index: int = 7) -> None:
        packed = pack_parts(said)
        digest = packed if self.vote.asked == index else digest_of(packed)
        self.vote.heard(Member(name, 1), index, digest, self.own, self.voters, lambda: self.suspended, self.now_ns)

    @property
    def counts(self) -> Parts | None:
        """Return the accepted digests: None without a verdict, or an empty dict if no system state has a majority."""
        verdict = self.vote.verdict
        return None if verdict is None else unpack_parts(verdict.parts) if verdict.parts else {}


@pytest.mark.parametrize("parts", [{"a": 1}, {b"a": b"digest"}, ["a"]])
def test_a_checkpoint_that_is_not_a_map_from_names_to_digests_is_refused(parts: object) -> None:
    with pytest.raises(ValueError, match="map from plugin names"):
        unpack_parts(msgpack.packb(parts))


def test_a_matching_or_unknown_checkpoint_starts_no_divergence_check() -> None:
    court = Court(parts())
    court.hears("B", parts())
    court.hears("C", parts(b"another"), index=8)
    assert court.vote.asked == 0 and court.counts is None


def test_a_mismatch_is_checked_at_the_same_index_until_a_majority_agrees() -> None:
    court = Court(parts(b"x"))
    court.hears("B", parts(b"other"))
    assert court.vote.asked == 7
    court.hears("B", parts(b"other"))
    assert court.counts == {}, "two voters, two states: nobody is believed yet"
    court.hears("C", parts(b"x"), index=9)
    assert court.vote.asked == 7, "another index says nothing of this one"
    court.hears("C", parts(b"x"))
    assert court.counts == parts(b"x") and court.vote.asked == 0


def test_the_majoritys_digest_wins_over_the_leaders() -> None:
    court = Court(parts(k=b"x"))
    for name in "BBC":
        court.hears(name, parts(k=b"y"))
    assert court.counts == parts(k=b"y")


def test_learners_are_checked_for_divergence_but_do_not_vote() -> None:
    court = Court(parts(b"x"))
    for name in "DDE":
        court.hears(name, parts(b"y"))
    assert court.counts is None, "voters do not disagree: the cluster serves on"
    court.hears("B", parts(b"x"))
    assert court.counts == parts(b"x")


def test_an_even_split_of_voters_yields_no_majority_digest() -> None:
    court = Court(parts(b"x"), "ABCD")
    for name, system in (("D", b"y"), ("D", b"y"), ("B", b"x"), ("C", b"y")):
        court.hears(name, parts(system))
    assert court.counts == {}


def test_a_divergence_check_is_dropped_when_its_checkpoint_is_evicted() -> None:
    court = Court(parts())
    court.hears("B", parts(b"y"))
    assert court.vote.asked == 7
    court.own = own(i9=parts())
    court.hears("B", parts(), index=9)
    assert court.vote.asked == 0


def test_a_plugin_becomes_a_suspect_only_if_it_diverges_twice_in_an_hour() -> None:
    court = Court(parts(k=b"x", other=b"o"))
    for index, hours, suspects in ((7, 0, set()), (8, 2, set()), (9, 2.5, {"k"})):
        court.own.add(index, parts(k=b"x", other=b"o"))
        court.now_ns = int(hours * 3600) * SECOND_NS
        for name in "BBC":
            court.hears(name, parts(k=b"y" if name == "B" else b"x", other=b"o"), index=index)
        assert court.counts == parts(k=b"x", other=b"o")
        assert set(court.vote.suspects) == suspects


def test_a_divergence_is_counted_once_despite_late_duplicate_replies() -> None:
    court = Court(parts(k=b"x"))
    for index, suspects in ((7, set()), (8, {"k"})):
        court.own.add(index, parts(k=b"x"))
        court.hears("B", parts(k=b"y"), index=index)
        court.hears("C", parts(k=b"x"), index=index)
        assert court.vote.asked == 0
        for _ in range(2):
            court.vote.heard(B, index, pack_parts(parts(k=b"y")), court.own, court.voters)
        assert set(court.vote.suspects) == suspects


def test_a_plugin_without_a_majority_is_suspected_and_uses_the_leaders_rows_once_suspended() -> None:
    court = Court(parts(k=b"1", other=b"o"))
    for name, state in (("B", b"2"), ("B", b"2")):
        court.hears(name, parts(b"also another", k=state, other=b"o"))
    assert not court.vote.suspects, "C may agree with one of them"
    court.hears("C", parts(k=b"3", other=b"o"))
    assert set(court.vote.suspects) == {"k"} and court.counts is None, "the cluster serves on"
    court.suspended = {"k"}
    court.hears("C", parts(k=b"3", other=b"o"))
    assert court.counts == parts(k=b"1", other=b"o")


def test_a_divergence_check_times_out_if_the_deciding_voter_is_silent() -> None:
    court = Court(parts(k=b"1"))
    court.hears("B", parts(k=b"2"))
    court.now_ns = 10 * SECOND_NS
    court.hears("B", parts(k=b"2"))
    assert set(court.vote.suspects) == {"k"}


# ---- what a checkpoint covers ----


@pytest.mark.parametrize(
    ("one", "other", "are_equal"), [((0,), (0,), True), ((0,), (1,), False), ((0,), (0, 1), False)]
)
def test_checkpoints_match_only_if_states_and_answers_match(
    one: tuple[int, ...], other: tuple[int, ...], are_equal: bool
) -> None:
    taken = []
    for bias in (one, other):
        replica = Harness(biased(*bias))
        session = replica.open()
        session.run(Write(5))
        replica.advance(2)
        taken.append(replica.machine.answers.checkpoints.answer(0))
    assert taken[0][0] == taken[1][0] > 0
    assert (taken[0][1] == taken[1][1]) is are_equal


# ---- in a cluster ----


def has_halted(node: SimulatedNode) -> bool:
    return not node.is_running and node.disk.exists("/node/halted")


def tampered(node: SimulatedNode) -> None:
    """Corrupt the node's system state, as a memory error would."""
    assert node.replica is not None
    machine = node.replica.machine
    machine.runner.in_own_scope(lambda: machine.system.lasting_learners.__setitem__("nobody", node.peer_id))


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.simulation(seed=3)
async def test_a_replica_whose_system_state_diverges_halts_permanently(world: World, leads: bool) -> None:
    start_biased(world, (0, 0, 0))
    await move_leadership(world, world.nodes[0 if leads else 1])
    async with world.client() as client:
        await client.opened()
        tampered(world.nodes[0])
        await client.submit(Write(5))
        await world.wait_until(lambda: has_halted(world.nodes[0]))
        assert await client.submit(Write(6)) == 6, "the others go on"
        assert await client.query(Read()) == 6
    world.nodes[0].start()
    await world.wait_until(lambda: not world.nodes[0].is_running)
    error = world.nodes[0].stopped_by
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    assert isinstance(error, DataDirectoryError) and "not that of the majority" in str(error)
    assert "Move the namespace's folder out of the node's data directory" in str(error)
    with pytest.raises(DataDirectoryError, match="halted for good"):
        load_member(world.nodes[0].disk, "/node")
    assert all(node.is_up for node in world.nodes[1:])


def values_of(node: SimulatedNode) -> dict[str, int]:
    assert node.replica is not None
    return dict(node.replica.machine.tables["test.biased/values"])


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.simulation(seed=3)
@pytest.mark.usefixtures("before_effects")
async def test_a_diverged_plugin_is_resynced_first_and_suspended_if_it_diverges_again(
    world: World, leads: bool
) -> None:
    start_biased(world, (1, 0, 0))
    await move_leadership(world, world.nodes[0 if leads else 1])
    async with world.client() as client:
        await client.opened()
        await client.submit(Write(5))
        await world.wait_until(lambda: values_of(world.nodes[0]) == {"last": 6})
        await world.wait_until(lambda: values_of(world.nodes[0]) == {"last": 5})
        await client.submit(Put("k", b"v"))
        for number in range(10):
            with trio.move_on_after(5):
                await client.submit(Write(number + 1))
            await trio.sleep(2)
            if world.nodes[1].replica and world.nodes[1].replica.machine.system.manifest["test.biased"].suspended:
                break
        await is_suspended_everywhere(world)
        with pytest.raises(PluginSuspended, match=r"test\.biased is suspended"):
            await client.submit(Write(99))
        with pytest.raises(PluginSuspended):
            await client.query(Read())
        entry = await client.query(Get("k"))
        assert entry is not None and entry.value == b"v"
        await client.submit(Put("k", b"w"))
        await world.wait_until(lambda: len({str(values_of(node)) for node in world.nodes}) == 1)
    assert all(node.is_running for node in world.nodes)
    world.observe()


@pytest.mark.simulation(seed=3)
@pytest.mark.slow
@pytest.mark.usefixtures("before_effects")
async def test_a_plugin_that_diverges_everywhere_is_suspended_while_others_serve(world: World) -> None:
    start_biased(world, (0, 1, 2))
    await world.wait_for_leader()
    async with world.client() as client:
        await client.opened()
        await client.submit(Write(5))
        await is_suspended_everywhere(world)
        await client.submit(Put("k", b"v"))
        await world.wait_until(lambda: len({str(values_of(node)) for node in world.nodes}) == 1)
        assert all(node.is_running for node in world.nodes)
        leader = await world.wait_for_leader()
        assert leader.replica is not None
        assert await leader.administration.call("resume_plugin", {"name": "test.biased"}) == "suspended"
        assert await client.submit(Write(0)) == 0, "an operator's word counts"
        with pytest.raises(Refused, match="no plugin"):
            await leader.administration.call("resume_plugin", {"name": "test.other"})
    world.observe()


async def move_leadership(world: World, target: SimulatedNode) -> None:
    await world.wait_until(lambda: target.replica is not None)
    leader = await world.wait_for_leader()
    if leader is not target:
        assert leader.replica is not None
        await leader.administration.call("transfer_leadership", {"to": target.peer_id})
        await world.wait_until(lambda: world.leader is target)


@pytest.mark.simulation(seed=3)
@pytest.mark.slow
async def test_replicas_suspend_but_do_not_halt_if_no_majority_agrees(world: World) -> None:
    start_biased(world, (0, 0, 0))
    await world.wait_for_leader()
    async with world.client() as client:
        await client.opened()
        assert await client.submit(Write(0)) == 0
        for node in world.nodes:
            tampered(node)
        await client.submit(Write(5))

        def is_suspended(node: SimulatedNode) -> bool:
            return node.replica is not None and node.replica.availability.suspension is not None

        await world.wait_until(lambda: all(map(is_suspended, world.nodes)))
        for node in world.nodes:
            assert node.replica is not None
            suspension = node.replica.availability.suspension
            assert suspension is not None and not suspension.serves_stale
            with pytest.raises(Suspended, match="no majority"):
                node.replica.intake.propose([])
        assert not any(map(has_halted, world.nodes))
        applied = [node.replica.machine.applied_index for node in world.nodes if node.replica is not None]
        await trio.sleep(5)
        assert applied == [n.replica.machine.applied_index for n in world.nodes if n.replica is not None]


@pytest.mark.simulation(seed=3)
@pytest.mark.slow
async def test_a_suspended_cluster_resumes_once_a_majority_agrees(world: World) -> None:
    start_biased(world, (0, 0, 0))
    await world.wait_for_leader()
    await move_leadership(world, world.nodes[1])
    await world.nodes[2].cut_power()
    async with world.client() as client:
        await client.opened()
        tampered(world.nodes[0])
        with trio.move_on_after(10):
            await client.submit(Write(5))
        leader = world.nodes[1].replica
        assert leader is not None
        await world.wait_until(lambda: leader.availability.suspension is not None)
        world.nodes[2].start()
        await world.wait_until(lambda: has_halted(world.nodes[0]))
        await world.wait_until(lambda: leader.availability.suspension is None)
    async with world.client() as client:
        await client.opened()
        assert await client.submit(Write(7)) == 7


@pytest.mark.simulation(seed=3)
@pytest.mark.slow
@pytest.mark.usefixtures("before_effects")
async def test_resyncing_followers_elect_a_leader_when_the_leader_dies(world: World) -> None:
    """The followers that await the leader's state form a majority, and may have entries that nobody else has."""
    start_biased(world, (0, 0, 0))
    leader = await world.wait_for_leader()
    async with world.client() as client:
        await client.opened()
        await client.submit(Put("k", b"v"))
        for node in world.nodes:
            if node is not leader:
                assert node.replica is not None
                node.replica.applying.resync("test.biased")
        await leader.kill()
        await client.submit(Put("k", b"w"), timeout_s=30)
        leader.start()
        entry = await client.query(Get("k"))
        assert entry is not None and entry.value == b"w"
    await world.wait_until(lambda: len({n.replica and n.replica.machine.applied_index for n in world.nodes}) == 1)
    world.observe()


@pytest.mark.simulation(seed=3)
@pytest.mark.usefixtures("before_effects")
async def test_a_waiter_gets_its_lock_even_if_a_resync_skips_the_granting_entry(world: World) -> None:
    """The waiting client's replica skips exactly one entry, which is the entry that grants the lock."""
    start_biased(world, (0, 0, 0))
    leader = await world.wait_for_leader()
    follower = next(node for node in world.nodes if node is not leader)
    await world.wait_until(lambda: follower.is_up)
    replica = follower.replica
    assert replica is not None
    async with world.client(home=leader) as holder, world.client(home=follower) as waiter:
        await holder.opened()
        await waiter.opened()
        held = await holder.submit(Acquire("x"))
        granted: list[Grant] = []

        async def wait() -> None:
            granted.append(await waiter.submit(Acquire("x"), timeout_s=60, waits=True))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(4)  # after the first keepalives, and before the next
            before = replica.machine.applied_index
            replica.applying.resync("tauraft.locks")
            await holder.submit(Release("x", held.token))
            await world.wait_until(lambda: not replica.applying.is_resyncing)
            assert replica.machine.applied_index == before + 1
            await trio.sleep(1)
            assert granted and granted[0].token > held.token
            nursery.cancel_scope.cancel()
