"""Tests that a temporary lack of file descriptors costs no history, and fails only the queries during it."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest
import trio
import trio.testing

from tauraft.errors import Compacted, Unavailable
from tauraft.server.sql import history, lines, recorder, writer
from tauraft_primitives.kv.messages import Put
from tests.server.sql.recorded_machine import desk_at

VALUE = b"x" * 2_000  # one change fills a file


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "_MAX_FILE_BYTES", len(VALUE))
    monkeypatch.setattr(lines, "BLOCK_BYTES", len(VALUE))


@contextmanager
def shortage(directory: Path, *, after_calls: int = 0) -> Iterator[list[str]]:
    """Fail the calls that need a descriptor in ``directory``, and yield the list of their paths."""
    calls, refused = itertools.count(), []

    def call(real: Callable[..., Any], path: Any, *arguments: Any, **options: Any) -> Any:
        if str(path).startswith(str(directory)) and next(calls) >= after_calls:
            refused.append(path)
            raise OSError(errno.EMFILE, "Too many open files")
        return real(path, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in ("open", "listdir"):
            patch.setattr(os, name, partial(call, getattr(os, name)))
        yield refused


def sealed_revisions(directory: Path) -> list[int]:
    files = [pyarrow.parquet.ParquetFile(path) for path in sorted(directory.glob("*.parquet"))]
    return [row["revision"] for file in files for row in file.read().to_pylist() if row["view"] == "tauraft_kv_kv"]


@pytest.mark.slow
def test_a_shortage_at_any_step_of_sealing_loses_and_repeats_no_change(tmp_path: Path) -> None:
    for step in itertools.count():
        (directory := tmp_path / str(step)).mkdir()
        with desk_at(directory) as desk:
            session = desk.replica.open()
            written = [session.run(Put(key, VALUE)).value for key in "ab"]
            with shortage(directory, after_calls=step) as refused:
                trio.run(desk.recorder.flush)
                trio.run(desk.recorder.flush)
            written.append(session.run(Put("c", VALUE)).value)
            trio.run(desk.recorder.flush)
        assert sealed_revisions(directory) == written, step
        assert len(list(directory.glob("*-g.*"))) == 1, step
        if not refused:
            break
    assert step > 10


@pytest.mark.parametrize("during", ["start", "sealing", "loading"])
def test_a_query_misses_nothing_during_a_shortage_and_sees_all_history_afterwards(tmp_path: Path, during: str) -> None:
    with desk_at(tmp_path) as desk:
        session = desk.replica.open()
        first = session.run(Put("a", VALUE)).value
        trio.run(desk.recorder.flush)
        with shortage(tmp_path):
            if during == "start":
                desk.restart()
            session.run(Put("b", VALUE if during == "sealing" else b""))
            with suppress(Compacted, Unavailable):
                assert desk.ask("SELECT count(*) FROM history WHERE view = 'tauraft_kv_kv'") == [(2,)]
        assert desk.ask("SELECT key FROM kv", as_of=first) == [("a",)]


def test_postponed_changes_are_written_without_a_further_command(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def story() -> None:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(desk.recorder.run)
            with shortage(tmp_path):
                await desk.recorder.flush()
                await trio.sleep(5)
            await trio.sleep(2 * recorder.REOPEN_S)
            tasks.cancel_scope.cancel()

    with desk_at(tmp_path) as desk:
        written = [desk.replica.open().run(Put(key, VALUE)).value for key in "ab"]
        trio.run(story, clock=trio.testing.MockClock(autojump_threshold=0))
    assert sealed_revisions(tmp_path) == written
    assert len(caplog.records) == 1


def test_a_lasting_shortage_does_not_let_the_pending_changes_grow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "SPARE_BYTES", 5 * len(VALUE))
    with desk_at(tmp_path) as desk, shortage(tmp_path):
        for key in "abcdefgh":
            desk.replica.open().run(Put(key, VALUE))
            trio.run(desk.recorder.flush)
        assert sum(map(len, desk.recorder._writer.history.live_lines())) <= writer.SPARE_BYTES
