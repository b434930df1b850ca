"""The recipe for SQLAlchemy in docs/reference/fencing-recipes.md."""

from __future__ import annotations

from types import ModuleType

import pytest

pytest.importorskip("sqlalchemy", reason="needs the package sqlalchemy")

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from tauraft import errors
from tauraft.testing import MemoryCluster
from tests.docs.pages import DOCS, snippets


def test_a_stale_token_rolls_the_transaction_back() -> None:
    (recipe,) = [one for one in snippets(DOCS / "reference" / "fencing-recipes.md", "python") if one.note == "fence.py"]
    page = ModuleType("fence")
    exec(compile(recipe.text, str(recipe.page), "exec"), vars(page))
    engine = create_engine("sqlite://")
    page.prepare(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE balances (amount INTEGER)"))
        connection.execute(text("INSERT INTO balances VALUES (0)"))
    with MemoryCluster() as cluster:
        earlier = cluster.lock("ledger").acquire()
        earlier.release()
        page.pay_in(cluster, engine, 10)
        refused = pytest.raises(errors.StaleToken, match="another process has locked ledger")
        with refused, Session(engine) as session, session.begin():
            session.execute(text("UPDATE balances SET amount = 0"))
            page.fence(session, "ledger", earlier.token)
    with engine.connect() as connection:
        assert connection.execute(text("SELECT amount FROM balances")).scalar() == 10
    engine.dispose()
