"""Protects a resource from a former lock holder, by rejecting fencing tokens below the greatest one seen.

A paused process may resume after its lock has passed to another, and write before it notices. Nothing in that process
can prevent this (SAFETY 17), but the resource can. The new holder's token is greater, so once the resource has seen it,
the resource rejects the old token.

- For a resource within one process, use ``FencedResource``.
- For a database, use the statements in ``POSTGRES``, ``SQLITE``, ``DUCKDB`` or ``MYSQL``. Run ``admit`` before the
  write, in the same transaction. If it returns no row, the token is stale and you must roll back. With ``MYSQL``, run
  ``remember`` before ``admit``. If each row has its own fence column, ``conditional_update`` checks and writes at once.
- For the cluster's own key-value store, use ``cluster.fenced(token)``, which also checks that the lock is still held.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import Final

from tauraft.errors import InvalidArgument, StaleToken

__all__ = ["DUCKDB", "MYSQL", "POSTGRES", "SQLITE", "FencedResource", "FencingSQL"]


class FencedResource:
    """Rejects stale fencing tokens by remembering the greatest token seen. It is thread-safe.

    >>> resource = FencedResource()
    >>> resource.check(7)
    >>> resource.check(7)
    >>> resource.check(6)
    Traceback (most recent call last):
    ...
    tauraft.errors.StaleToken: token 6 is stale, because token 7 is newer; the lock was lost, so stop working
    """

    def __init__(self, greatest: int = 0) -> None:
        self._lock = threading.Lock()
        self._greatest = _number(greatest)

    @property
    def greatest(self) -> int:
        """The greatest token seen so far, or 0 if there was none."""
        return self._greatest

    def check(self, token: int) -> None:
        """Accept and remember ``token``, or raise ``StaleToken`` if a greater token has been seen."""
        _number(token)
        with self._lock:
            greatest = self._greatest
            if token >= greatest:
                self._greatest = token
                return
        raise StaleToken(
            f"token {token} is stale, because token {greatest} is newer; the lock was lost, so stop working",
            greatest=greatest,
        )


@dataclass(frozen=True, slots=True)
class FencingSQL:
    """The SQL statements that check fencing tokens in one kind of database.

    Run ``create`` once to create the table of tokens. Then check the token before each write, in the same transaction
    as the write:

    - In MySQL and MariaDB, first run ``remember`` to store the token. Other databases need no separate statement for
      that, so their ``remember`` is empty.
    - Run ``admit``. If it returns no row, the token is stale, and you must not write.

    ``remember`` and ``admit`` both take the parameters ``resource`` and ``token``.
    """

    create: str
    admit: str
    _parameter: str
    remember: str = ""
    _returning: str = " RETURNING {}"

    def for_sqlalchemy(self) -> FencingSQL:
        """Return these statements with ``:name`` placeholders, for use with ``sqlalchemy.text``."""

        def renamed(statement: str) -> str:
            for name in ("resource", "token"):
                statement = statement.replace(self._parameter.format(name), f":{name}")
            return statement

        return replace(self, admit=renamed(self.admit), remember=renamed(self.remember), _parameter=":{}")

    def conditional_update(self, table: str, assignments: str, where: str, fence: str = "fence") -> str:
        """Build an UPDATE that changes a row only if its ``fence`` column is at most the ``token`` parameter.

        The statement also stores the token in that column. The arguments are inserted without escaping, so never take
        them from user input. If the statement returns no row, the token is stale or the row does not exist.

        MySQL and MariaDB never return a row, so check that ``cursor.rowcount`` is 1 instead. Connect with
        ``client_flag=CLIENT.FOUND_ROWS``, as SQLAlchemy does. Otherwise the count is also 0 if the row already had the
        new values.
        """
        token = self._parameter.format("token")
        return (
            f"UPDATE {table} SET {assignments}, {fence} = {token} WHERE ({where}) AND {fence} <= {token}"
            f"{self._returning.format(fence)}"
        )


_CREATE: Final = "CREATE TABLE IF NOT EXISTS tauraft_fences (resource TEXT PRIMARY KEY, greatest BIGINT NOT NULL)"


def _admit(resource: str, token: str) -> str:
    return (
        f"INSERT INTO tauraft_fences (resource, greatest) VALUES ({resource}, {token}) "
        "ON CONFLICT (resource) DO UPDATE SET greatest = excluded.greatest "
        "WHERE tauraft_fences.greatest <= excluded.greatest RETURNING greatest"
    )


POSTGRES: Final = FencingSQL(_CREATE, _admit("%(resource)s", "%(token)s"), "%({})s")
"""The statements for psycopg, whose placeholders look like ``%(name)s``.

``admit`` locks the resource's row, so a second writer waits until the first one commits.
"""

DUCKDB: Final = FencingSQL(_CREATE, _admit("$resource", "$token"), "${}")
"""The statements for DuckDB, whose placeholders look like ``$name``."""

SQLITE: Final = FencingSQL(_CREATE, _admit(":resource", ":token"), ":{}")
"""The statements for ``sqlite3`` with SQLite 3.35 or later, whose placeholders look like ``:name``."""

# Neither MySQL nor MariaDB has ``ON CONFLICT ... WHERE``. ``FOR UPDATE`` reads the latest committed row. A plain SELECT
# would read the transaction's snapshot and could accept a stale token.
MYSQL: Final = FencingSQL(
    "CREATE TABLE IF NOT EXISTS tauraft_fences (resource VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin PRIMARY KEY, "
    "greatest BIGINT NOT NULL) ENGINE = InnoDB",
    "SELECT greatest FROM tauraft_fences WHERE resource = %(resource)s AND greatest <= %(token)s FOR UPDATE",
    "%({})s",
    "INSERT INTO tauraft_fences (resource, greatest) VALUES (%(resource)s, %(token)s) "
    "ON DUPLICATE KEY UPDATE greatest = GREATEST(greatest, %(token)s)",
    "",
)
"""The statements for MySQL and MariaDB. Run ``remember`` before ``admit``.

They suit PyMySQL, mysqlclient and other drivers whose placeholders look like ``%(name)s``.
"""


def _number(token: int) -> int:
    if type(token) is not int:
        raise TypeError(f"token must be an int, got {type(token).__name__}")
    if token < 0:
        raise InvalidArgument(f"a fencing token must not be negative, got {token}", option="token")
    return token
