"""Tests that applying waits for a history that is behind, but not for one that hangs (SAFETY 132)."""

import os
import signal
import time
from dataclasses import dataclass, replace

import pytest
import trio
import trio.testing

import tauraft
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.server.sql import backlog, brake
from tauraft.server.sql.process import DatabaseProcess
from tauraft.server.sql.writer import HistoryWriter
from tests.primitives.harness import Harness
from tests.server.sql.recorded_machine import desk_at


@dataclass(frozen=True)
class Page:
    text: bytes
    views: int = 0


class Pages(FSM, name="acme.pages"):
    pages: Table[str, Page]

    @applies
    def view(self, context: Context) -> None:
        page = self.pages.get("home") or Page(bytes(200_000))
        self.pages["home"] = replace(page, views=page.views + 1)


@pytest.mark.slow
def test_a_writer_that_outruns_the_history_is_slowed_and_loses_nothing(tmp_path, monkeypatch):
    def write_slowly(writer, batch):
        time.sleep(0.05)
        write(writer, batch)

    write = HistoryWriter.write
    monkeypatch.setattr(HistoryWriter, "write", write_slowly)
    for name, size in {"BATCH_BYTES": 1_000, "BEHIND_BYTES": 4_000, "MAX_BYTES": 8_000}.items():
        monkeypatch.setattr(backlog, name, size)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    with tauraft.Cluster("/raft/shop", data_dir=tmp_path / "data", preset="local", expect=1, timeout=60) as cluster:
        written = [(cluster.kv.put("file", bytes(1_000)),) for _ in range(40)]
        assert list(cluster.sql("SELECT revision FROM history WHERE key = 'file' ORDER BY 1")) == written


@pytest.mark.slow
def test_a_sql_process_that_hangs_is_ended_before_it_costs_any_history(tmp_path, monkeypatch):
    def note_child(database):
        children.append(database.pid)
        return cursor(database)

    cursor, children = DatabaseProcess.cursor, []
    monkeypatch.setattr(DatabaseProcess, "cursor", note_child)
    for name, size in {"BATCH_BYTES": 1_000, "BEHIND_BYTES": 4_000, "MAX_BYTES": 40_000}.items():
        monkeypatch.setattr(backlog, name, size)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    with tauraft.Cluster("/raft/shop", data_dir=tmp_path / "data", preset="local", expect=1, timeout=60) as cluster:
        cluster.sql("SELECT 1")
        os.kill(children[0], signal.SIGSTOP)
        written = [(cluster.kv.put("file", bytes(1_000)),) for _ in range(100)]
        assert list(cluster.sql("SELECT revision FROM history WHERE key = 'file' ORDER BY 1")) == written


@pytest.mark.parametrize(("is_urgent", "longest_s"), [(False, 0.2), (True, 1.0)])
def test_a_history_that_hangs_holds_applying_only_for_a_few_seconds(is_urgent, longest_s):
    async def story():
        held = []
        one = brake.Brake(lambda: None)
        one.on_change = lambda is_engaged: held.append((is_engaged, trio.current_time()))
        async with trio.open_nursery() as tasks:
            tasks.start_soon(one.run)
            for _ in range(2):
                for _ in range(600):
                    await trio.sleep(0.1)
                    one.engage(is_urgent)
                one.note_written(is_behind=True)
            tasks.cancel_scope.cancel()
        return held

    held = trio.run(story, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [is_engaged for is_engaged, _ in held] == [True, False] * (len(held) // 2)
    waits = [end - start for (_, start), (_, end) in zip(held[::2], held[1::2], strict=True)]
    assert max(waits) == pytest.approx(longest_s)
    assert sum(waits) == pytest.approx(10, abs=0.5)  # the patience returns when a batch is written


def test_a_counter_in_a_large_row_does_not_count_as_being_behind(tmp_path):
    with desk_at(tmp_path, replica=Harness(Pages)) as desk:
        session = desk.replica.open()
        for _ in range(100):
            session.run(Pages.view())
        assert not desk.recorder.backlog.is_behind
        assert sum(batch.shared_bytes for batch in desk.recorder.backlog.batches) > backlog.BEHIND_BYTES
