"""Tests fencing on real MySQL and MariaDB servers: those in PATH, and the executables listed in ``MYSQL_SERVERS``."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tauraft import errors
from tauraft.fencing import MYSQL
from tests.docs.pages import DOCS, snippets
from tests.polling import wait_until

pymysql = pytest.importorskip("pymysql", reason="needs the package pymysql")

NAMED = os.environ.get("MYSQL_SERVERS", "").split(os.pathsep)
SERVERS = [found for name in (*NAMED, "mysqld", "mariadbd") if name and (found := shutil.which(name))]

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not SERVERS, reason="there is no mysqld or mariadbd")]


@pytest.fixture(scope="module", params=SERVERS or [""])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start a server that listens only on a Unix socket, and yield the socket's path."""
    at, program = tmp_path_factory.mktemp("mysql"), Path(request.param).resolve()
    data, socket = at / "data", at / "socket"
    common = ["--no-defaults", f"--datadir={data}"]
    if os.geteuid() == 0:
        common.append("--user=root")
    if "mariadb" in program.name:
        share = program.parents[1] / "share" / "mysql"
        common += [f"--lc-messages-dir={share}", f"--plugin-dir={at}", "--skip-grant-tables"]
        (data / "mysql").mkdir(parents=True)
        tables = b"".join((share / f"mysql_system_tables{part}.sql").read_bytes() for part in ("", "_data"))
        subprocess.run(
            [program, *common, "--bootstrap"], input=b"USE mysql;\n" + tables, check=True, capture_output=True
        )
    else:
        subprocess.run([program, *common, "--initialize-insecure"], check=True, capture_output=True)
    with (at / "log").open("wb") as log:
        running = subprocess.Popen(
            [program, *common, f"--socket={socket}", f"--pid-file={at / 'pid'}", "--skip-networking"],
            stdout=log,
            stderr=log,
        )
    try:
        wait_until(lambda: socket.exists() or running.poll() is not None, "it listens", timeout_s=60)
        assert running.poll() is None, (at / "log").read_text(errors="replace")[-3_000:]
        with pymysql.connect(unix_socket=str(socket), user="root") as connection, connection.cursor() as cursor:
            cursor.execute("CREATE DATABASE shop")
            cursor.execute("USE shop")
            cursor.execute(MYSQL.create)
            cursor.execute(
                "CREATE TABLE jobs (id INTEGER PRIMARY KEY, state TEXT, fence BIGINT DEFAULT 0) ENGINE = InnoDB"
            )
        yield str(socket)
    finally:
        running.terminate()
        running.wait(60)


def connected(server: str) -> Any:
    flags = pymysql.constants.CLIENT.FOUND_ROWS
    return pymysql.connect(unix_socket=server, user="root", database="shop", client_flag=flags)


def admitted(cursor: Any, resource: str, token: int) -> bool:
    given = {"resource": resource, "token": token}
    cursor.execute(MYSQL.remember, given)
    cursor.execute(MYSQL.admit, given)
    return cursor.fetchone() is not None


def test_mysql_rejects_a_stale_token_per_resource(server: str) -> None:
    with connected(server) as connection, connection.cursor() as cursor:
        assert [admitted(cursor, "ledger", token) for token in (7, 7, 9, 7)] == [True, True, True, False]
        assert admitted(cursor, "Ledger", 1), "another resource"


def test_a_stale_token_is_rejected_in_a_transaction_with_an_older_snapshot(server: str) -> None:
    with connected(server) as late, late.cursor() as sleeper, connected(server) as next_, next_.cursor() as successor:
        assert admitted(sleeper, "reports", 5)
        late.commit()
        sleeper.execute("SELECT * FROM tauraft_fences")  # fixes the snapshot that this transaction's plain reads see
        assert admitted(successor, "reports", 6)
        outcome: list[bool] = []
        writes = threading.Thread(target=lambda: outcome.append(admitted(sleeper, "reports", 5)))
        writes.start()
        writes.join(0.2)
        assert outcome == [], "it waits for the successor's commit"
        next_.commit()
        writes.join(30)
        assert outcome == [False]


def test_conditional_update_skips_a_row_for_a_stale_token(server: str) -> None:
    update = MYSQL.conditional_update("jobs", "state = %(state)s", "id = %(id)s")
    with connected(server) as connection, connection.cursor() as cursor:
        cursor.execute("INSERT INTO jobs (id, state) VALUES (1, 'new')")
        changed = [cursor.execute(update, {"state": "done", "id": 1, "token": token}) for token in (5, 5, 4)]
        assert changed == [1, 1, 0]


def test_the_sqlalchemy_recipe_rejects_a_stale_token_on_mysql(server: str) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy", reason="needs the package sqlalchemy")
    (recipe,) = [one for one in snippets(DOCS / "reference" / "fencing-recipes.md", "python") if one.note == "fence.py"]
    fence = ModuleType("fence")
    exec(compile(recipe.text, str(recipe.page), "exec"), vars(fence))
    engine = sqlalchemy.create_engine(f"mysql+pymysql://root@/shop?unix_socket={server}")
    for token, is_taken in ((7, True), (9, True), (7, False)):
        refused = nullcontext() if is_taken else pytest.raises(errors.StaleToken)
        with refused, fence.Session(engine) as session, session.begin():
            fence.fence(session, "recipe", token)
    engine.dispose()
