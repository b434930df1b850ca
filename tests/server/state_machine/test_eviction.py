"""History gives way before a write is refused, in bounded work, and identically on every replica (SAFETY 54)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import repeat
from random import Random
from typing import Any

import pytest

from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, QueryContext, Table, applies
from tauraft.fsm.history import HistoryRecord, KeepsHistory
from tauraft.limits import KIB, MIB
from tauraft.protocol.system import Activate, EvictHistory, SetQuota, Suspend
from tauraft.server.state_machine import Registry, levels
from tauraft.server.state_machine.eviction import MAX_EVICTED
from tauraft.util.names import SYSTEM
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.kv.messages import Delete, Put
from tauraft_primitives.queues.messages import Enqueue, Pop
from tests.primitives.harness import Harness, SessionOf
from tests.server.state_machine.quota_plugin import Hold, Things, is_refused, transaction, used

pytestmark = pytest.mark.untimed

NAME = "test.diary"


@dataclass(frozen=True, slots=True)
class Note(Command[None], fsm=NAME):
    count: int
    size: int = 0


class Plain(FSM, name=NAME, version=1):
    notes: Table[int, bytes]

    @applies(Note)
    def note(self, command: Note, context: Context) -> None:
        for _ in range(command.count):
            self.notes[context.new_revision()] = bytes(command.size)


class Diary(KeepsHistory, Plain, version=1):
    def evictable(self, context: QueryContext) -> Iterator[HistoryRecord]:
        for revision in self.notes:
            yield ((self.notes, revision),)


def full_of_history(
    count: int = 200, size: int = 0, *, diary: type[FSM] = Diary, level: int = levels.NEWEST
) -> tuple[Harness, SessionOf]:
    """Return a replica that has ``count`` records of history, and is exactly at its quota."""
    replica = Harness(KeyValue, Things, Queues, diary, level=level)
    session = replica.open()
    session.run(Note(count, size))
    replica.system(SetQuota(MIB, False))  # the quota's own row counts too
    replica.system(SetQuota(used(replica), False))
    return replica, session


def notes(replica: Harness) -> list[int]:
    return list(replica.fsm(Diary).notes)


def test_a_write_of_another_plugin_evicts_just_enough_of_the_oldest_records() -> None:
    replica, session = full_of_history()
    before, quota_bytes = notes(replica), used(replica)
    assert not is_refused(session, Put("k", bytes(10 * KIB)))
    assert notes(replica) == before[-len(notes(replica)) :]
    assert quota_bytes - 300 < used(replica) <= quota_bytes


def test_a_write_too_large_even_after_eviction_evicts_nothing() -> None:
    replica, session = full_of_history()
    digest = replica.machine.tables.digest()
    assert is_refused(session, Put("k", bytes(100 * KIB)))
    assert replica.machine.tables.digest() == digest


def test_a_write_may_need_the_history_of_several_plugins() -> None:
    replica, session = full_of_history()
    for _ in range(20):
        session.run(Enqueue("q", b""))
        session.run(Pop("q"))
    assert len(replica.fsm(Queues).ledger) == 20
    assert not is_refused(session, Put("k", bytes(48 * KIB)))
    assert notes(replica) == [] and 0 < len(replica.fsm(Queues).ledger) < 20


def test_a_write_far_above_the_quota_evicts_no_more_than_it_adds() -> None:
    replica, session = full_of_history(2_000)
    replica.system(SetQuota(KIB, False))
    assert not is_refused(session, Put("k", b""))
    assert len(notes(replica)) == 2_000 - 2


def test_a_command_never_evicts_a_record_that_it_has_just_written() -> None:
    replica, session = full_of_history(1)
    assert is_refused(session, Note(10))
    assert len(notes(replica)) == 1


def test_history_is_evicted_before_a_lock_is_refused() -> None:
    replica = Harness(Things, Diary)
    session = replica.open()
    session.run(Note(10, 100 * KIB))
    replica.system(SetQuota(KIB, False))
    assert not is_refused(session, Hold("fills the reserve", 4 * MIB - KIB)) and len(notes(replica)) == 10
    assert not is_refused(session, Hold("needs more", 150 * KIB)) and len(notes(replica)) == 8


def test_a_cluster_that_filled_up_at_level_3_accepts_writes_from_level_4_on() -> None:
    replica, session = full_of_history(level=3)
    assert is_refused(session, Put("k", b"v")) and len(notes(replica)) == 200
    assert replica.machine.plan_evictions(MIB, 0) == []
    replica.system(Activate(SYSTEM, levels.EVICTS_HISTORY, levels.DIGEST, "tauraft"))
    assert not is_refused(session, Put("k", b"v"))


def test_a_suspended_plugin_keeps_its_history() -> None:
    replica, session = full_of_history()
    replica.system(Suspend(NAME, 1, "as asked"))
    replica.system(EvictHistory(NAME, 0, 0))
    assert is_refused(session, Put("k", bytes(KIB))) and len(notes(replica)) == 200


def _raises(diary: Any) -> Iterator[HistoryRecord]:
    yield ((diary.notes, next(iter(diary.notes))),)
    raise SystemExit


def _refuses(diary: Any) -> None:
    raise Refused("not-active", "as context.read() does")


@pytest.mark.parametrize(
    "records",
    [
        _raises,
        _refuses,
        lambda diary: repeat(()),
        lambda diary: repeat(((diary.notes, next(iter(diary.notes))),)),
        lambda diary: [[(diary.notes, key)] * 2 for key in diary.notes],
        lambda diary: [((diary.notes, -1),)],
        lambda diary: [((diary.other, "old"),)],
        lambda diary: diary.notes.clear(),
        lambda diary: None,
    ],
    ids=[
        "raises",
        "refuses",
        "empty",
        "repeated",
        "row twice",
        "missing",
        "another plugin's",
        "writes",
        "not iterable",
    ],
)
def test_a_faulty_evictable_is_logged_and_eviction_continues_with_other_plugins(
    records: Callable[[Any], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    replica, session = full_of_history()
    for command in (Put("old", bytes(5 * KIB)), *[Enqueue("q", b""), Pop("q")] * 10):
        session.run(command)
    before, logged = notes(replica), list[BaseException]()
    replica.machine.diagnostics.on_plugin_error = logged.append
    monkeypatch.setattr(Diary, "other", replica.fsm(KeyValue).kv, raising=False)
    monkeypatch.setattr(Diary, "evictable", lambda self, context: records(self))
    assert not is_refused(session, Put("k", bytes(3 * KIB)))
    assert notes(replica) == before and len(logged) == 1 and "old" in replica.fsm(KeyValue).kv


def test_a_plugin_may_reuse_the_lists_that_it_yields(monkeypatch: pytest.MonkeyPatch) -> None:
    def evictable(self: Diary, context: QueryContext) -> Iterator[Any]:
        row: list[Any] = [self.notes, None]
        record = [row]
        for revision in self.notes:
            row[1] = revision
            yield record

    replica, _ = full_of_history()
    monkeypatch.setattr(Diary, "evictable", evictable)
    replica.system(EvictHistory(NAME, 0, 0))
    assert notes(replica) == []


def test_one_logged_eviction_deletes_a_bounded_number_of_records() -> None:
    replica, _ = full_of_history(MAX_EVICTED + 10)
    replica.system(EvictHistory(NAME, 0, 0))
    assert len(notes(replica)) == 10


def test_a_logged_eviction_spares_the_newest_records() -> None:
    replica, _ = full_of_history()
    newest = notes(replica)[-30:]
    replica.system(EvictHistory(NAME, 0, 30))
    assert notes(replica) == newest


def test_a_repeated_eviction_deletes_nothing_more() -> None:
    replica, _ = full_of_history()
    [command] = replica.machine.plan_evictions(10 * KIB, 0)
    before = used(replica)
    replica.system(command)
    replica.system(command)
    assert 10 * KIB <= before - used(replica) < 10 * KIB + 300


def test_a_logged_eviction_does_not_depend_on_the_rows_of_other_plugins() -> None:
    (one, _), (other, _) = full_of_history(), full_of_history()
    for replica, size in ((one, 0), (other, 100 * KIB)):
        replica.open().run(Hold("differs", size))
    [command] = one.machine.plan_evictions(10 * KIB, 0)
    for replica in (one, other):
        replica.system(command)
    assert notes(one) == notes(other) and len(notes(one)) < 200


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_replica_that_loads_snapshots_evicts_the_same_rows(seed: int) -> None:
    random = Random(seed)
    (plain, plain_session), (restored, restored_session) = full_of_history(), full_of_history()
    for _ in range(150):
        key = str(random.randrange(12))
        command = random.choice(
            [
                Note(random.randrange(8), random.randrange(300)),
                Put(key, bytes(random.randrange(16 * KIB))),
                Delete(key),
                transaction(*[Enqueue("q", b""), Pop("q")] * 3),
            ]
        )
        if random.random() < 0.2:
            restored.restore()
        assert plain_session.run(command).outcome == restored_session.run(command).outcome
    assert plain.machine.row_digests() == restored.machine.row_digests()
    assert plain.machine.counts.evicted_records > 200 and plain.machine.counts.quota_refusals


def test_members_that_disagree_on_keeping_history_cannot_run_the_same_version() -> None:
    assert Registry([Plain]).supported() != Registry([Diary]).supported()


def test_keeps_history_requires_an_evictable_method() -> None:
    with pytest.raises(TypeError, match="must define evictable"):

        class Forgetful(KeepsHistory, FSM, name=NAME, version=1): ...


@pytest.mark.parametrize(("level", "is_starved"), [(3, True), (4, False)])
def test_small_updates_leave_space_for_new_locks_from_level_4_on(level: int, is_starved: bool) -> None:
    replica = Harness(KeyValue, Things, level=level)
    session = replica.open()
    session.run(transaction(*[Put(str(number), b"") for number in range(100)]))
    replica.system(SetQuota(KIB, False))
    session.run(Hold("large", 4 * MIB - 4 * KIB if is_starved else 2 * MIB - 4 * KIB))
    refused = [
        is_refused(session, transaction(*[Put(str(number), bytes(size)) for number in range(count)]))
        for count, sizes in ((100, range(5, 100, 5)), (1, range(0, 2_000, 5)))
        for size in sizes
    ]
    assert not refused[0] and refused[-1]
    assert is_refused(session, Hold("new", KIB)) == is_starved
