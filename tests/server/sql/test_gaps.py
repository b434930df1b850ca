"""Tests one member whose history has a gap: what it refuses, and how it takes files of others (SAFETY 130)."""

import json
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import ClassVar

import duckdb
import pytest
import trio

from tauraft.core import SnapshotMeta
from tauraft.errors import Compacted, decode, encode
from tauraft.fsm import FSM, Table
from tauraft.server.sql.database import Question
from tauraft.server.sql.past_views import PastViews
from tauraft.server.sql.writer import HistoryWriter
from tauraft.storage.snapshot_store import SnapshotCorrupt
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Put
from tests.primitives.harness import Harness
from tests.server.sql.recorded_machine import Desk, desk_at

PRICES = "SELECT value ->> 'value' FROM history WHERE key = 'price' ORDER BY revision"
PRICE = "SELECT decode(value) FROM kv"


class Audit(FSM, name="acme.audit"):
    notes: Table[str, str]
    sql_views: ClassVar[dict[str, str]] = {"audit": "SELECT key FROM history"}


def put(desk, *prices):
    session = desk.replica.open()
    return [session.run(Put("price", price.encode())).value for price in prices]


def miss(desk, *prices):
    trio.run(desk.recorder.flush)
    desk.recorder.close()
    revisions = put(desk, *prices)
    desk.recorder = desk.make()
    trio.run(desk.recorder.open)
    return revisions


def call(desk, method, *arguments):
    return trio.run(desk.recorder.with_writer, lambda writer: method(writer, *arguments))


def copy(source, target, revision):
    piece, content = call(source, HistoryWriter.read, revision, 0)
    return call(target, HistoryWriter.receive, piece, 0, content)


@pytest.fixture
def pair(tmp_path):
    """Yield two recorders of one machine."""
    for name in "ab":
        (tmp_path / name).mkdir()
    with desk_at(tmp_path / "a") as whole, desk_at(tmp_path / "b", replica=whole.replica) as other:
        yield whole, other


@pytest.mark.parametrize("query", ["FROM history", "SELECT count(*) FROM audit", "FROM history WHERE false"])
def test_history_is_refused_across_a_gap_however_the_query_reaches_it(tmp_path, query):
    with desk_at(tmp_path, replica=Harness(KeyValue, Audit)) as desk:
        (first,), (lost,) = put(desk, "1"), miss(desk, "2")
        put(desk, "3")
        for moments in ({}, {"horizon": None}, {"since": first}):
            with pytest.raises(Compacted) as caught:
                desk.ask(query, **moments)
            assert caught.value.oldest == lost
        assert desk.ask(PRICES, since=lost) == [("3",)]


def test_a_refusal_names_a_time_that_is_answered(tmp_path):
    with desk_at(tmp_path) as desk:
        put(desk, "1")
        miss(desk, "2")
        desk.replica.advance(60)
        put(desk, "3")
        with pytest.raises(Compacted) as caught:
            desk.ask(PRICES)
        oldest = decode(encode(caught.value)).oldest_time
        assert desk.ask(PRICE, as_of=oldest) == [("3",)]
        with pytest.raises(Compacted):
            desk.ask(PRICE, as_of=oldest - timedelta(seconds=1))


def test_history_after_a_snapshot_begins_at_its_revision(pair):
    whole, other = pair
    machine = whole.replica.machine
    put(whole, "1")
    session = whole.replica.open()
    machine.listeners.on_changes.remove(other.recorder.backlog._record)
    (last,) = put(whole, "2")
    machine.listeners.on_changes.append(other.recorder.backlog._record)
    with closing(machine.freeze()) as view:
        rows = [row for rows in view.slices(100) for row in rows]
    machine.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, rows)
    whole.replica.renew(session)  # this entry has the snapshot's revision
    put(whole, "3")
    assert other.reach().start == last
    with pytest.raises(Compacted):
        other.ask(PRICE, as_of=last - 1)
    assert other.ask(PRICE, as_of=last) == [("2",)]


def test_a_result_says_where_the_history_began_only_if_it_was_read(tmp_path):
    with desk_at(tmp_path) as desk:
        first, _ = put(desk, "1", "2")
        ask = partial(trio.run, desk.recorder.ask)
        assert ask(Question(PRICE, since=first), 30).since is None
        told = ask(Question(PRICES, since=first), 30)
        assert (told.since, told.since_time) == (
            first,
            datetime.fromtimestamp(desk.replica.machine.state.wall_ns / 1e9, UTC),
        )


def test_the_time_of_the_horizon_is_looked_up_until_it_is_known(tmp_path, monkeypatch):
    def counted(past, revision):
        looked_up.append(revision)
        return look_up(past, revision)

    look_up, looked_up = PastViews._first_us_after, []
    monkeypatch.setattr(PastViews, "_first_us_after", counted)
    with desk_at(tmp_path) as desk:
        ask = partial(trio.run, desk.recorder.ask, Question(PRICES, horizon=desk.horizon), 30)
        assert ask().since_time is None
        put(desk, "1")
        assert {ask().since_time for _ in range(3)} == {desk.ask("SELECT min(at) FROM history")[0][0]}
        with pytest.raises(Compacted):
            desk.ask(PRICES, horizon=None)
        assert len(looked_up) == 2


def test_a_change_names_its_command_and_its_session_also_once_it_is_sealed(pair):
    whole, _ = pair
    session = whole.replica.open()
    revision = session.run(Put("price", b"1")).value
    for _ in range(2):
        [(command, sender)] = whole.ask("SELECT command, sender FROM history WHERE key = 'price'")
        assert (command, json.loads(sender)["session"]) == ("tauraft.kv/Put", session.id)
        call(whole, HistoryWriter.read, revision, 0)


def test_overlapping_copies_fill_gaps_and_repeat_no_change(pair):
    whole, other = pair
    revisions = []
    for number in range(0, 9, 3):
        revisions += put(whole, f"{number}") + miss(other, f"{number + 1}") + put(whole, f"{number + 2}")
        other.ask("SELECT 1")
        assert copy(whole, other, other.reach().start)
    for _ in range(2):
        assert other.ask(PRICES) == whole.ask(PRICES) == [(f"{number}",) for number in range(9)]
        assert other.ask(PRICE, as_of=revisions[1]) == [("1",)]
        other.restart()


@pytest.mark.parametrize("has_same_end", [False, True])
def test_a_copy_outranks_a_file_that_ends_at_a_gap(pair, tmp_path, has_same_end):
    whole, other = pair
    (right,) = put(whole, "right")
    if has_same_end:
        call(whole, HistoryWriter.read, right, 0)  # this seals the file
    trio.run(other.recorder.flush)
    (tmp_path / "c").mkdir()
    with desk_at(tmp_path / "c") as diverged:
        put(diverged, "wrong")
        put(whole, "later")
        miss(diverged, "later")
        assert call(diverged, HistoryWriter.doubtful_revisions)
        assert copy(whole, diverged, diverged.reach().start)
        if has_same_end:
            assert call(diverged, HistoryWriter.doubtful_revisions) == [right]
            assert copy(whole, diverged, right)
        assert diverged.ask(PRICES) == [("right",), ("later",)]
        assert not call(diverged, HistoryWriter.doubtful_revisions)


def test_a_file_that_does_not_fit_is_wanted_again_only_with_a_larger_budget(pair):
    whole, other = pair
    other.max_bytes = 100
    miss(other, "1")
    assert other.reach().has_gap
    assert not copy(whole, other, other.reach().start)
    other.restart()
    assert not other.reach().has_gap
    other.max_bytes *= 1_000
    other.restart()
    assert (other.reach().has_gap, other.reach().dropped) == (True, 0)


def test_a_damaged_copy_is_not_stored(pair):
    whole, other = pair
    (lost,) = miss(other, "1")
    piece, content = call(whole, HistoryWriter.read, lost, 0)
    with pytest.raises(SnapshotCorrupt):
        call(other, HistoryWriter.receive, piece, 0, bytes(len(content)))
    assert other.reach().start == lost
    assert not list(other.directory.glob("cop*"))


def test_a_deleted_file_is_a_gap(pair):
    whole, _ = pair
    revisions = [call(whole, HistoryWriter.read, *put(whole, price), 0)[0].end for price in "123"]
    sorted(whole.directory.glob("*.parquet"))[1].unlink()
    whole.restart()
    assert whole.reach().start == revisions[1]


@pytest.mark.parametrize("was_rolled_back", [True, False])
@pytest.mark.parametrize("has_first_revision", [True, False])
def test_an_earlier_releases_file_after_a_gap_is_trusted_from_its_first_revision_only_if_it_has_that(
    tmp_path, has_first_revision, was_rolled_back
):
    with desk_at(tmp_path) as desk:
        session = desk.replica.open()
        (lost,) = miss(desk, "1")
        if not has_first_revision:
            desk.replica.open()
        session.run(Put("price", b"2"))
        trio.run(desk.recorder.flush)
        marks = next(tmp_path.glob("horizon-*"))
        if was_rolled_back:
            marks.rename(f"{str(marks).removesuffix('-2')}-1")
        else:
            marks.unlink()
        for _ in range(2):
            desk.restart()
            assert desk.reach().start == lost + (not has_first_revision)
            assert desk.ask(PRICES, since=desk.reach().start) == [("2",)]


def test_a_file_that_duckdb_has_sealed_is_read_up_to_its_gap(tmp_path):
    desk = Desk(tmp_path)
    trio.run(desk.recorder.open)
    (first,) = put(desk, "1")
    miss(desk, "2")
    (sealed,) = tmp_path.glob("*.parquet")
    with duckdb.connect() as database:  # as 816798e did
        database.execute(f"CREATE TABLE changes AS SELECT * EXCLUDE (command, sender) FROM '{sealed}'")
        database.execute(f"COPY changes TO '{sealed}' (FORMAT parquet, COMPRESSION zstd)")
    desk.restart()
    assert desk.reach().ranges[1] == (desk.horizon, first)
    assert desk.ask("SELECT revision, command FROM partial_history WHERE key = 'price'") == [(first, None)]
    desk.recorder.close()
