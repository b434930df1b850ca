"""At the quota, commands that grow the state are refused, but everything needed to free space still works."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import msgpack
import pytest

from tauraft.core import SnapshotMeta
from tauraft.errors import QuotaExceeded
from tauraft.fsm import FSM, Context, applies, reserve_commands
from tauraft.limits import KIB, MIB
from tauraft.protocol.system import Activate, AdaptQuota, Retire, SetQuota
from tauraft.server.state_machine import Machine, Registry, levels
from tauraft.util.names import SYSTEM
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Delete, Get, Put
from tests.primitives.harness import Harness, SessionOf
from tests.server.state_machine.quota_plugin import (
    NAME,
    HandOver,
    Hold,
    Store,
    Things,
    Wait,
    is_refused,
    transaction,
    used,
)

QUOTA = 64 * KIB


class LargerThings(Things, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        for number in range(10):
            self.things[f"new {number}"] = (bytes(MIB),)


class FailingThings(Things, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        self.things.clear()
        raise ValueError("as asked")


def filled(*fsms: type[FSM]) -> tuple[Harness, SessionOf]:
    """Return a replica whose quota has no room for another row."""
    replica = Harness(KeyValue, Things)
    for fsm in fsms:
        replica.registry.add(fsm)
    session = replica.open()
    replica.system(SetQuota(QUOTA, False))
    for size in (4_000, 0):
        with suppress(QuotaExceeded):
            for number in range(1_000):
                _ = session.run(Put(f"{size}/{number}", bytes(size))).value
    assert QUOTA - 300 < used(replica) <= QUOTA
    return replica, session


def use_up_the_reserve(session: SessionOf) -> None:
    names = map(str, count())
    for size in (MIB, 64 * KIB, 4 * KIB, 0):
        assert any(is_refused(session, Hold(next(names), size)) for _ in range(50))


def test_a_refused_command_changes_no_row_sets_no_timer_and_answers_no_waiter() -> None:
    replica, session = filled()
    waiting = session.run(Wait())
    digest, order = replica.machine.tables.digest(), replica.machine.state.timers.order
    assert is_refused(session, Put("new", b"", 60)) and is_refused(session, Store("new", 0))
    assert (replica.machine.tables.digest(), replica.machine.state.timers.order) == (digest, order)
    assert not waiting.is_done


def test_the_refusal_has_the_form_that_every_release_decodes_as_refused() -> None:
    _, session = filled()
    outcome = session.run(Put("new", bytes(KIB))).outcome
    assert outcome is not None
    code, text, result, attributes = msgpack.unpackb(outcome.data)
    assert (code, result, attributes) == ("quota-exceeded", "not-applied", {"quota_bytes": QUOTA})
    assert "quota of 64 KiB" in text and "tauraft set-quota" in text


def test_reads_deletes_and_updates_of_the_same_size_go_on_above_the_quota() -> None:
    replica, session = filled()
    replica.system(SetQuota(KIB, False))
    for _ in range(300):  # enough updates that the revision and the version need more bytes
        assert not is_refused(session, Put("4000/0", b"x" * 4_000))
    assert is_refused(session, Put("4000/0", bytes(4_100)))
    assert not is_refused(session, Put("4000/0", b"less")) and not is_refused(session, Delete("4000/1"))
    assert replica.query(Get("4000/0")) is not None


def test_deleting_or_raising_the_quota_makes_room() -> None:
    replica, session = filled()
    session.run(Delete("4000/0"))
    assert not is_refused(session, Put("a", bytes(3_000))) and is_refused(session, Put("b", bytes(3_000)))
    replica.system(SetQuota(2 * QUOTA, False))
    assert not is_refused(session, Put("b", bytes(3_000))) and is_refused(session, Put("c", bytes(QUOTA)))
    replica.system(SetQuota(0, False))
    assert not is_refused(session, Put("c", bytes(QUOTA)))


def test_a_transaction_is_judged_by_its_net_effect() -> None:
    replica, session = filled()
    assert is_refused(session, transaction(Delete("4000/0"), Put("a", bytes(3_000)), Put("b", bytes(3_000))))
    assert replica.query(Get("4000/0")) is not None and replica.query(Get("a")) is None
    assert not is_refused(session, transaction(Put("a", bytes(3_000)), Delete("4000/0")))


def test_a_command_that_adds_a_row_is_not_a_small_update() -> None:
    replica = Harness(Things)
    session = replica.open()
    session.run(Store("large", 5_000))
    before = used(replica)
    session.run(Store("a", 0))
    row_bytes = used(replica) - before
    replica.system(SetQuota(used(replica), False))
    assert is_refused(session, transaction(Store("large", 5_001 - row_bytes), Store("b", 0)))
    assert not is_refused(session, transaction(Store("large", 5_000 - row_bytes), Store("b", 0)))


def test_a_transaction_uses_the_reserve_only_if_all_its_parts_may() -> None:
    _, session = filled()
    assert not is_refused(session, transaction(Hold("a", 0), Hold("b", 0)))
    assert is_refused(session, transaction(Put("c", b""), Hold("c", 0)))
    assert is_refused(session, transaction(Hold("c", 0), Put("c", b"")))


def test_the_reserve_is_limited_and_its_second_half_is_for_existing_holds() -> None:
    replica, session = filled()
    waiting = session.run(Wait())
    use_up_the_reserve(session)
    assert QUOTA + 4 * MIB - KIB < used(replica) <= QUOTA + 4 * MIB
    assert not is_refused(session, HandOver()) and waiting.is_done
    assert not is_refused(session, Hold("0", 4 * MIB))
    assert is_refused(session, Hold("1", 4 * MIB))


def test_timers_withdrawals_and_sessions_go_on_when_the_reserve_is_used_up() -> None:
    replica = Harness(Things)
    session, other = replica.open(), replica.open()
    session.run(Store("by timer", MIB, after_s=5))
    replica.system(SetQuota(QUOTA, False))
    other.run(Wait())
    use_up_the_reserve(session)
    other.end()
    replica.advance(5)
    assert {"by timer", "withdrawn"} <= set(replica.fsm(Things).things)
    assert not is_refused(replica.open(), Hold("0", 0))


def test_holds_work_under_a_quota_far_below_the_state_until_the_reserve_follows_it_down() -> None:
    replica = Harness(KeyValue, Things)
    session = replica.open()
    for number in range(10):
        session.run(Put(str(number), bytes(1_000_000)))
    replica.system(SetQuota(QUOTA, False))
    assert not is_refused(session, Hold("small", KIB))
    for number in range(10):
        session.run(Delete(str(number)))
    replica.system(AdaptQuota(QUOTA))
    assert is_refused(session, Hold("large", 5 * MIB))


def test_adapt_quota_does_not_override_an_operators_quota() -> None:
    replica, session = filled()
    replica.system(AdaptQuota(100 * MIB))
    assert is_refused(session, Put("new", bytes(KIB)))


def test_an_upgrade_may_exceed_the_quota_and_leaves_a_reserve() -> None:
    replica, session = filled(LargerThings)
    replica.system(Activate(NAME, 2, replica.registry.digest_of(NAME, 2)))
    assert used(replica) > 10 * MIB
    assert not is_refused(session, Hold("a", KIB)) and is_refused(session, Store("b", 0))


@pytest.mark.parametrize("version_2", [LargerThings, FailingThings])
def test_a_restored_replica_counts_as_one_that_applied_the_whole_history(version_2: type[FSM]) -> None:
    replica = Harness(KeyValue, Things, level=2)
    replica.registry.add(version_2)
    session = replica.open()
    session.run(Store("before level 3", 100))
    replica.system(Activate(SYSTEM, levels.HAS_QUOTA, levels.DIGEST, "tauraft"))
    replica.system(SetQuota(QUOTA, False))
    for command in (Store("a", 10), Store("a", 999, fails=True), Store("b", QUOTA), Put("k", b"v", 60)):
        session.run(command)
    replica.system(Activate(NAME, 2, replica.registry.digest_of(NAME, 2)))
    before = used(replica), {table.name: table.size_bytes for table in replica.machine.tables}
    replica.restore()
    assert (used(replica), {table.name: table.size_bytes for table in replica.machine.tables}) == before
    assert is_refused(session, Store("b", QUOTA))


def test_rows_count_the_same_in_a_process_without_their_plugin() -> None:
    replica = Harness(KeyValue, Things)
    replica.open().run(transaction(Store("a", 100), Put("k", b"v")))
    view, registry = replica.machine.freeze(), Registry()
    registry.keeps_unknown = True
    without = Machine(registry)
    rows = [row for rows in view.slices(100) for row in rows]
    without.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, rows)
    assert without.tables.size_bytes() == used(replica)


def test_retiring_a_plugin_frees_its_space() -> None:
    replica = Harness(KeyValue, Things)
    session = replica.open()
    session.run(Store("a", 2 * QUOTA))
    replica.system(SetQuota(QUOTA, False))
    assert is_refused(session, Put("k", b"v"))
    replica.system(Retire(NAME))
    assert not is_refused(session, Put("k", b"v"))


def test_members_that_disagree_on_the_reserve_cannot_run_the_same_version() -> None:
    class Plain(FSM, name=NAME, version=1):
        @applies(Hold)
        def hold(self, command: Hold, context: Context) -> None: ...

    class Marked(FSM, name=NAME, version=1):
        @applies(Hold, uses_reserve=True)
        def hold(self, command: Hold, context: Context) -> None: ...

    assert Registry([Plain]).supported() != Registry([Marked]).supported()


def test_reserve_commands_are_inherited_unless_their_handler_is_redeclared() -> None:
    class Next(Things, version=2):
        def hold(self, command: Hold, context: Context) -> None: ...

        @applies(HandOver)
        def pass_on(self, command: HandOver, context: Context) -> None: ...

    assert set(reserve_commands(Next)) == {Hold, Wait}
