"""Tests the guards that refuse a stale fencing token, both within a process and in a database."""

from __future__ import annotations

import doctest
import sqlite3
import threading
from contextlib import closing

import duckdb
import pytest

from tauraft import fencing
from tauraft.errors import InvalidArgument, StaleToken
from tauraft.fencing import DUCKDB, MYSQL, POSTGRES, SQLITE, FencedResource


def test_a_fenced_resource_refuses_a_token_below_the_greatest_seen() -> None:
    resource = FencedResource()
    for token in (3, 3, 5):
        resource.check(token)
    with pytest.raises(StaleToken) as error:
        resource.check(4)
    assert error.value.greatest == resource.greatest == 5
    with pytest.raises(TypeError):
        resource.check("6")  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument):
        resource.check(-1)


def test_concurrent_checks_keep_the_greatest_token() -> None:
    resource = FencedResource()
    accepted: list[int] = []

    def write(tokens: range) -> None:
        for token in tokens:
            try:
                resource.check(token)
                accepted.append(token)
            except StaleToken:
                pass

    threads = [threading.Thread(target=write, args=(range(start, 2_000, 4),)) for start in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert resource.greatest == 1_999


def test_the_example_runs() -> None:
    assert doctest.testmod(fencing).failed == 0


def test_duckdb_rejects_a_write_with_a_stale_token() -> None:
    with duckdb.connect() as database:
        database.execute(DUCKDB.create)
        database.execute("CREATE TABLE reports (id INTEGER PRIMARY KEY, body TEXT)")

        def write(token: int, body: str) -> bool:
            database.begin()
            admitted = database.execute(DUCKDB.admit, {"resource": "reports", "token": token}).fetchone()
            if admitted is None:
                database.rollback()
                return False
            database.execute("INSERT OR REPLACE INTO reports VALUES (1, $body)", {"body": body})
            database.commit()
            return True

        assert write(7, "first")
        assert write(7, "the same holder again")
        assert write(9, "the next holder")
        assert not write(7, "woke up too late")
        assert database.execute("SELECT body FROM reports").fetchall() == [("the next holder",)]
        assert database.execute("SELECT * FROM tauraft_fences").fetchall() == [("reports", 9)]


def test_sqlite_rejects_a_write_with_a_stale_token() -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(SQLITE.create)
        database.execute("CREATE TABLE jobs (id INTEGER, state TEXT, fence BIGINT DEFAULT 0)")
        database.execute("INSERT INTO jobs (id, state) VALUES (1, 'new')")
        update = SQLITE.conditional_update("jobs", "state = :state", "id = :id")
        admitted = [
            database.execute(SQLITE.admit, {"resource": "reports", "token": token}).fetchone() for token in (7, 9, 7)
        ]
        assert admitted == [(7,), (9,), None]
        assert database.execute(update, {"state": "done", "id": 1, "token": 5}).fetchone() == (5,)
        assert database.execute(update, {"state": "stale", "id": 1, "token": 4}).fetchone() is None


def test_duckdb_conditional_update_skips_a_row_for_a_stale_token() -> None:
    with duckdb.connect() as database:
        database.execute("CREATE TABLE jobs (id INTEGER, state TEXT, fence BIGINT DEFAULT 0)")
        database.execute("INSERT INTO jobs (id, state) VALUES (1, 'new'), (2, 'new')")
        update = DUCKDB.conditional_update("jobs", "state = $state", "id = $id")

        def set_state(token: int, state: str) -> bool:
            parameters = {"state": state, "id": 1, "token": token}
            return database.execute(update, parameters).fetchone() is not None

        assert set_state(5, "running")
        assert not set_state(4, "stale")
        assert set_state(5, "done")
        assert database.execute("SELECT state, fence FROM jobs ORDER BY id").fetchall() == [("done", 5), ("new", 0)]


def test_mysql_statements_use_for_update_and_greatest_without_returning() -> None:
    """This checks only the SQL text. tests/fencing/test_mysql.py runs it if a MySQL server is installed."""
    assert MYSQL.admit.endswith(" FOR UPDATE") and "GREATEST(greatest, %(token)s)" in MYSQL.remember
    assert "RETURNING" not in MYSQL.conditional_update("t", "a = 1", "id = %(id)s")


def test_sqlalchemy_statements_differ_only_in_parameter_style() -> None:
    assert POSTGRES.for_sqlalchemy().admit == SQLITE.admit == SQLITE.for_sqlalchemy().admit
    assert MYSQL.for_sqlalchemy().remember.endswith("GREATEST(greatest, :token)")
    assert ":token" in MYSQL.for_sqlalchemy().conditional_update("t", "a = 1", "id = :id")


def test_postgres_statements_differ_from_duckdb_only_in_parameter_style() -> None:
    assert POSTGRES.create == DUCKDB.create
    assert POSTGRES.admit == DUCKDB.admit.replace("$resource", "%(resource)s").replace("$token", "%(token)s")
    assert "%(token)s" in POSTGRES.conditional_update("t", "a = 1", "id = %(id)s")
