"""Tests the bounded in-memory log of recent row changes. Covers: SAFETY 30."""

from __future__ import annotations

import pytest
from hypothesis import given, settings, strategies as st

from tauraft.core.messages import Membership, SnapshotMeta
from tauraft.errors import Compacted
from tauraft.protocol.system import Retire
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import KV, Get, PutIf
from tests.primitives.harness import Harness
from tests.server.state_machine.upgrades.desks import activate
from tests.watch.board import Board, Clear, Note, Pin, PinMany

pytestmark = pytest.mark.untimed


def test_the_change_log_stays_within_its_byte_limit_and_reports_its_oldest_revision() -> None:
    replica = Harness(Board)
    alice, log = replica.open(), replica.machine.change_log
    log._max_bytes = 100_000
    revisions = [alice.run(Pin("a", "x" * 1_000)).value for _ in range(500)]
    assert 0 < log._bytes <= 100_000
    kept = [frame.revision for frame in log.frames(log.number_after(log.base))]
    assert kept == revisions[-len(kept) :]
    assert log.base == revisions[-len(kept) - 1]
    table = log.table("acme.board/notes")
    assert table is not None
    assert log.at(table, log.base).get("a").revision == log.base
    with pytest.raises(Compacted) as caught:
        log.at(table, log.base - 1)
    assert caught.value.oldest == log.base


def test_a_change_larger_than_the_bound_is_not_kept() -> None:
    replica = Harness(Board)
    alice, log = replica.open(), replica.machine.change_log
    log._max_bytes = 10_000
    last = alice.run(PinMany("a", 1_000, "x" * 100)).value
    assert log.base == last
    assert log._bytes == 0


def test_frame_numbers_stay_valid_across_evictions() -> None:
    replica = Harness(Board)
    alice, log = replica.open(), replica.machine.change_log
    log._max_bytes = 2_000
    for turn in range(1_500):
        start = log.end
        revision = alice.run(Pin("a", "x" * (turn % 50))).value
        [frame] = log.frames(start)
        assert frame.revision == revision
    assert len(log._frames) < 1_000


def test_the_change_log_omits_system_tables() -> None:
    replica = Harness(Board)
    alice, log = replica.open(), replica.machine.change_log
    alice.run(Pin("a", "x", seconds=5.0))
    [frame] = log.frames(log.end - 1)
    assert [change[0] for change in frame.changes] == ["acme.board/notes"]
    assert log.table("tauraft.system/timers") is None


def test_a_session_end_is_one_frame_across_all_plugins() -> None:
    replica = Harness(Board, KeyValue)
    alice, log = replica.open(), replica.machine.change_log
    alice.run(PinMany("a", 5, "x"))
    alice.run(PutIf("k", b"", attach=0))
    start = log.end
    alice.end()
    [frame] = log.frames(start)
    assert {change[0] for change in frame.changes} == {"acme.board/notes", "tauraft.kv/kv", "tauraft.kv/attached"}
    assert len(frame.changes) == 7
    assert frame.session is None


def test_loading_a_snapshot_restarts_the_change_log_at_its_revision() -> None:
    replica = Harness(Board)
    alice, log = replica.open(), replica.machine.change_log
    revision = alice.run(Pin("a", "x")).value
    view = replica.machine.freeze()
    rows = [row for rows in view.slices(100) for row in rows]
    replica.machine.load(SnapshotMeta(view.index, view.term, Membership()), view.extra, iter(rows))
    view.close()
    assert (log.base, log.revision) == (revision, revision)
    table = log.table("acme.board/notes")
    assert table is not None
    assert log.at(table, revision).get("a") == Note("x", alice.id, revision)


def test_the_history_of_a_retired_plugin_is_gone_until_a_snapshot_replaces_the_state() -> None:
    replica = Harness(KeyValue)
    read = Get("k", replica.open().run(PutIf("k", b"")).value.revision)
    view = replica.machine.freeze()
    rows = [row for rows in view.slices(100) for row in rows]
    view.close()
    replica.system(Retire(KV))
    activate(replica, KeyValue)
    with pytest.raises(Compacted):
        replica.query(read)
    replica.machine.load(SnapshotMeta(view.index, view.term, Membership()), view.extra, rows)
    assert replica.query(read) is not None


COMMANDS = st.lists(
    st.one_of(
        st.builds(Pin, st.sampled_from("abc"), st.text(max_size=2)),
        st.builds(PinMany, st.sampled_from("abc"), st.integers(0, 3), st.text(max_size=2)),
        st.builds(Clear, st.sampled_from(["", "a", "b"])),
    ),
    max_size=30,
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(COMMANDS, COMMANDS)
def test_a_historical_read_returns_the_rows_of_that_revision(before: list[Pin], after: list[Pin]) -> None:
    replica = Harness(Board)
    alice, log = replica.open(), replica.machine.change_log
    states: dict[int, list[tuple[str, Note]]] = {}
    for command in [*before, *after]:
        alice.run(command)
        states[replica.machine.state.revision] = list(replica.fsm(Board).notes.items())
    table = log.table("acme.board/notes")
    assert table is not None
    for revision, rows in states.items():
        past = log.at(table, revision)
        assert list(past.range()) == rows
        assert list(past.range("a0", "b")) == [(key, row) for key, row in rows if "a0" <= key < "b"]
        assert [past.get(key) for key, _ in rows] == [row for _, row in rows]
        assert past.get("nothing") is None
