"""Tests that the example SQLite log store meets tauraft's requirements, and that a node can restart from it."""

from __future__ import annotations

import importlib
import itertools
from pathlib import Path

import pytest

import tauraft
from tauraft.storage.log_store import LogCorrupt, LogStore, StorageFailed
from tauraft.testing import check_log_store
from tauraft.testing.log_store_suite import Home, make_entries


def test_the_sqlite_log_passes_check_log_store(tmp_path: Path) -> None:
    example = importlib.import_module("sqlite_log")
    numbers = itertools.count()

    def new_home() -> Home:
        directory = tmp_path / str(next(numbers))
        directory.mkdir()

        def open_again() -> LogStore:
            log: LogStore = example.SQLiteLog(str(directory))
            return log

        return open_again

    check_log_store(new_home)


def test_a_missing_log_is_not_recreated_and_a_failed_log_refuses_appends(tmp_path: Path) -> None:
    example = importlib.import_module("sqlite_log")
    with pytest.raises(LogCorrupt, match="is gone"):
        example.SQLiteLog(str(tmp_path), must_exist=True).open()
    log = example.SQLiteLog(str(tmp_path))
    log.open()
    log._db.execute("DROP TABLE entries")
    for _ in range(2):
        with pytest.raises(StorageFailed, match="start this node again"):
            log.append(make_entries(1, 1))


@pytest.mark.slow
def test_a_node_restarts_from_the_sqlite_log(tmp_path: Path) -> None:
    example = importlib.import_module("sqlite_log")
    for force_bootstrap in (True, False):
        with tauraft.Cluster(
            "/raft/ledger",
            data_dir=tmp_path / "node",
            storage="acme.sqlite",
            plugins=[example],
            preset="local",
            force_bootstrap=force_bootstrap,
        ) as cluster:
            assert cluster.counter("starts").add(1) == (1 if force_bootstrap else 2)
