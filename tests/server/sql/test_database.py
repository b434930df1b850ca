"""Tests the database that answers SQL queries directly, without its subprocess."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import duckdb
import pytest

from tauraft.errors import Refused
from tauraft.server.sql import database
from tauraft.server.sql.database import Database, Question
from tests.server.sql.recorded_machine import rows


def test_a_statement_that_would_write_is_refused_even_if_it_passes_for_a_select(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(database, "only_reads", lambda cursor, query: None)
    made = Database(None, 100 << 20)
    with pytest.raises(Refused, match="read-only"):
        made.cursor().run(Question("DELETE FROM internal.state", (), None))


def test_as_of_needs_no_memory_for_the_changes_of_other_tables(tmp_path: Path) -> None:
    changes = """
        SELECT 2::UBIGINT AS revision, 0::BIGINT AS "at", 'busy' AS view, range || repeat('x', 1000) AS key,
            NULL::VARCHAR AS old, '1' AS new FROM range(60000)
    """
    with duckdb.connect(config={"threads": 1}) as other:
        other.sql(changes).write_parquet(str(tmp_path / "1.parquet"), row_group_size=2_048)
    with closing(Database(str(tmp_path), 40 << 20)) as made:
        made.set_history([("1.parquet", None)])
        made.add_changes(b"3\t0\tquiet\tk\told\tnew\n", 3, 3)
        made.set_views({"quiet": "SELECT value FROM {source} WHERE view = 'quiet'"}, {}, {"quiet": "acme"})
        assert rows(made.cursor().run(Question("FROM quiet", as_of=1))) == [("old",)]


def test_as_of_defines_no_view_and_does_not_affect_the_next_query() -> None:
    with closing(Database(None)) as made:
        made.add_changes(b"3\t0\tquiet\tk\told\tnew\n", 3, 3)
        views = {"quiet": "SELECT value FROM {source} WHERE view = 'quiet'"}
        made.set_views(views, {"short": "FROM quiet"}, {"quiet": "acme"})
        query = "SELECT value, (SELECT count(*) FROM duckdb_views() WHERE temporary AND NOT internal) FROM short"
        assert rows(made.cursor().run(Question(query, as_of=1))) == [("old", 0)]
        assert rows(made.cursor().run(Question(query))) == [("new", 0)]


def test_a_repeated_query_returns_zoned_times_when_its_parameter_changes_the_type() -> None:
    moment = datetime(2030, 1, 2, tzinfo=UTC)
    with closing(Database(None)) as made:
        for value in (1, 2, moment, moment, 3):
            assert rows(made.cursor().run(Question("SELECT ?", [value]))) == [(value,)]


def test_sealing_frees_the_memory_of_old_rows() -> None:
    used = Question("SELECT sum(memory_usage_bytes) FROM duckdb_memory()")
    sizes = []
    with closing(Database(None, 200 << 20)) as made:
        for revision in range(1, 7):
            made.stage_changes(b"%d\t0\tkv\tlarge\t%s\t%s\n" % (revision, b"x" * 1_500_000, b"y" * 1_000_000))
            made.add_changes(b"%d\t0\tkv\tsmall\t\t1\n" % revision, revision, revision)
            made.set_history([], sealed_up_to=revision)
            sizes.append(rows(made.cursor().run(used))[0][0])
        assert rows(made.cursor().run(Question("SELECT sum(strlen(value)) FROM internal.state"))) == [(1_000_001,)]
    assert sizes[-1] - sizes[0] < 2_000_000, sizes


def test_semicolons_and_comments_may_surround_a_query() -> None:
    with closing(Database(None)) as made:
        for form in ("{}; -- comment", "{} /* ; */ ; ; /* é */", "-- é;\n;{};;--x\n", "{} -- comment;"):
            for select in ("SELECT 'é;', ?", "SELECT 'é;', ?, now()"):
                assert rows(made.cursor().run(Question(form.format(select), [1])))[0][:2] == ("é;", 1)
        with pytest.raises(Refused, match="exactly one statement"):
            made.cursor().run(Question("SELECT 1; -- comment\nSELECT 2"))
