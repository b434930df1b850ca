"""Tests the database that answers SQL queries directly, without its subprocess."""

from __future__ import annotations

import pytest

from tauraft.errors import Refused
from tauraft.sql import database
from tauraft.sql.database import Database, Question


def test_a_statement_that_would_write_is_refused_even_if_it_passes_for_a_select(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(database, "only_reads", lambda cursor, query: None)
    made = Database(None, 100 << 20)
    with pytest.raises(Refused, match="read-only"):
        made.cursor().run(Question("DELETE FROM internal.state", (), None))
