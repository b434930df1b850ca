"""The checks at each step of a simulated run find a broken rule at once, without a crash and without harm to a client."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from tauraft.core.roles import leader
from tauraft.fsm.turns import GivenInTurn
from tauraft.machine.notifications import Notifications
from tauraft.machine.sessions import Sessions
from tauraft.replica import Replica
from tauraft.simulator.world import SeedFailed, run_world
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.rwlocks.messages import AcquireRw
from tests.primitives.harness import Harness
from tests.simulator.chaos.checkers.durability import checking_durability
from tests.simulator.chaos.checkers.hold_tables import HoldTables, WrongHolds
from tests.simulator.chaos.replay.logs import recording
from tests.simulator.chaos.replay.shadow import check_shadows


def play_without_faults():
    async def story(world):
        world.start_all()
        async with world.client() as client:
            for number in range(20):
                await client.submit(Put(str(number), b""))

    with checking_durability(), recording() as logs:
        run_world(0, story, replicas=2)
    return check_shadows(logs, 0)


def save_without_vote(log, state):
    log.append((), replace(state, vote=None))


def send_before_writing(replica, ready, write=Replica._write):
    if ready.entries:
        replica._send(ready.messages_after_persist)
    write(replica, ready)


def commit_with_half(membership, match):
    return max(map(match, membership.voters))


def test_a_run_of_the_unchanged_code_passes():
    assert play_without_faults()["shadow reloaded from a snapshot"]


@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        (SegmentLog, "save_hard_state", save_without_vote, "on disk before it is sent.*Vote"),
        (Replica, "_write", send_before_writing, "on disk before it is sent.*AppendReply"),
        (MemoryFileSystem, "sync_inode", lambda *arguments: None, "must survive a power cut"),
        (leader, "joint_committed_index", commit_with_half, "on a majority of disks"),
        (Sessions, "to_change", lambda sessions, number: sessions.get(number), "the shadow"),
    ],
    ids=["vote", "acknowledgement", "sync", "majority", "snapshot"],
)
def test_a_broken_rule_fails_a_run_without_faults(owner, name, bug, rule):
    with patch.object(owner, name, bug), pytest.raises(SeedFailed, match=rule):
        play_without_faults()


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
