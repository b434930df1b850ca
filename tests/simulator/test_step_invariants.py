"""The checks at each step of a simulated run find a broken rule at once, without a crash and without harm to a client."""

from dataclasses import replace
from unittest.mock import patch

import pytest
import trio

from tauraft.core import Raft
from tauraft.core.roles import leader
from tauraft.fsm.tables import FrozenView
from tauraft.fsm.turns import GivenInTurn
from tauraft.server.replica import opening
from tauraft.server.replica.output import Output
from tauraft.server.state_machine import Machine
from tauraft.server.state_machine.notifications import Notifications
from tauraft.server.state_machine.sessions.store import Sessions
from tauraft.simulator.world import SeedFailed, run_world
from tauraft.storage.file_system import read_whole
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog
from tauraft.testing import SimulatedCluster
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.rwlocks.messages import AcquireRw
from tests.primitives.harness import Harness
from tests.simulator import two_clusters
from tests.simulator.chaos.checkers import invariants
from tests.simulator.chaos.checkers.durability import NotDurable
from tests.simulator.chaos.checkers.hold_tables import HoldTables, WrongHolds
from tests.simulator.chaos.replay.logs import recording
from tests.simulator.chaos.replay.shadow import check_shadows


async def write(world, count=20):
    async with world.client() as client:
        for number in range(count):
            await client.submit(Put(str(number), b""))


async def write_and_restart(world):
    world.may_stop = lambda node, error: True  # this must not hide a broken rule
    world.segment_bytes, world.snapshot_commands = 4_096, 30
    world.start_all()
    await write(world)
    await world.nodes[0].kill()
    world.nodes[0].start()
    await write(world, 2)


def save_without_vote(log, state):
    log.append((), replace(state, vote=None))


def send_before_writing(output, ready, write=Output._write):
    if ready.entries:
        output._outbox.send(ready.messages_after_persist)
    write(output, ready)


def commit_with_half(membership, match):
    return max(map(match, membership.voters))


def start_without_vote(config, state, *parts, **options):
    return Raft(config, replace(state, vote=None), *parts, **options)


def load_a_wrong_revision(machine, state, adopt=Machine.adopt):
    return adopt(machine, replace(state, revision=state.revision + 1))


def change_without_a_copy(sessions, number):
    return sessions.get(number)


def test_the_checkers_do_not_change_the_course_of_a_run(monkeypatch):
    ends = []

    async def story(world):
        await write_and_restart(world)
        ends.append((trio.current_time(), world.random.random(), [node.disk.operations for node in world.nodes]))

    run_world(0, story, replicas=2)
    monkeypatch.setattr(invariants, "attach_checkers", lambda replica: None)
    run_world(0, story, replicas=2)
    assert ends[0] == ends[1]


@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        (SegmentLog, "save_hard_state", save_without_vote, "on disk before it is sent.*Vote"),
        (Output, "_write", send_before_writing, "on disk before it is sent.*AppendReply"),
        (MemoryFileSystem, "sync_inode", lambda *arguments: None, "must survive a power cut"),
        (leader, "joint_committed_index", commit_with_half, "on a majority of disks"),
        (opening, "Raft", start_without_vote, "its vote must be kept.*a restart"),
        (Sessions, "to_change", change_without_a_copy, "must not see later entries"),
        (FrozenView, "preserve", lambda *arguments: None, "must not see later entries"),
        (Machine, "adopt", load_a_wrong_revision, "must give the live state"),
    ],
    ids=["vote", "acknowledgement", "sync", "majority", "restart", "sessions", "rows", "load"],
)
def test_a_broken_rule_fails_an_ordinary_run(owner, name, bug, rule):
    with patch.object(owner, name, bug), pytest.raises(SeedFailed, match=rule):
        run_world(0, write_and_restart, replicas=2)


def test_a_broken_rule_fails_a_run_of_whole_nodes():
    with patch.object(SegmentLog, "save_hard_state", save_without_vote), pytest.raises(ExceptionGroup) as raised:
        two_clusters.play(0, 2, two_clusters.met)
    assert raised.group_contains(NotDurable)


def test_a_simulated_cluster_is_checked_too():
    with patch.object(HoldTables, "after_entry") as check, SimulatedCluster(replicas=1) as cluster:
        cluster.client().kv.put("key", b"")
    assert check.called


def test_a_committed_entry_that_is_missing_after_a_restart_is_found():
    async def story(world):
        node, path = world.nodes[0], "/node/log/0000000001.segment"
        world.segment_bytes = 1 << 18
        world.start_all()
        await write(world, 1)
        earlier = read_whole(node.disk, path)
        await write(world, 1)
        await node.kill()
        node.disk.open(path).write(0, earlier)
        node.start()
        await trio.sleep(1)

    with pytest.raises(SeedFailed, match="a committed entry must stay on disk"):
        run_world(0, story, replicas=1)


def test_the_shadow_finds_a_snapshot_that_has_seen_later_entries():
    with recording() as logs:
        run_world(0, write_and_restart, replicas=1)
    assert check_shadows(logs, 0)["shadow reloaded from a snapshot"]
    with patch.object(Sessions, "to_change", change_without_a_copy), pytest.raises(SeedFailed, match="the shadow"):
        check_shadows(logs, 0)


def end_a_writer_before_a_reader():
    replica, tables = Harness(RwLocks), HoldTables()
    writer, reader = replica.open(), replica.open()
    writer.run(AcquireRw("x", "write"))
    writer.learn()
    reader.run(AcquireRw("x", "read"))
    tables.after_entry(replica.machine)
    writer.end()
    tables.after_entry(replica.machine)


@pytest.mark.parametrize(
    ("owner", "name", "answer", "rule"),
    [
        (Notifications, "tell_ended", False, "ended session"),
        (GivenInTurn, "_advance", None, "could be granted"),
        (GivenInTurn, "is_held", True, "still passes"),
        (RwLocks, "_has_room", True, "a writer shares"),
    ],
)
def test_wrong_tables_of_holds_are_found(owner, name, answer, rule):
    end_a_writer_before_a_reader()
    with patch.object(owner, name, lambda *arguments: answer), pytest.raises(WrongHolds, match=rule):
        end_a_writer_before_a_reader()
