"""Shows how a fencing token protects a database from a lock holder that was paused until its lock expired.

    python fencing.py

The paused holder wakes up and writes, but another holder has written in the meantime. The database rejects the late
write because its token is stale.

Each row stores the highest token that has written to it. An UPDATE changes the row only if the writer's token is at
least as high. The check and the write are a single statement, so there is no race between them.

The ledger uses SQLite, which accepts the statements that tauraft provides for DuckDB. For PostgreSQL, use
``tauraft.fencing.POSTGRES``.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing

import tauraft
from tauraft.fencing import DUCKDB

ADD = DUCKDB.conditional_update("accounts", "balance = balance + $amount", "name = $name")


class Ledger:
    def __init__(self, path: str = ":memory:") -> None:
        self._db = sqlite3.connect(path)
        self._db.execute("CREATE TABLE accounts (name TEXT PRIMARY KEY, balance INTEGER, fence BIGINT NOT NULL)")
        self._db.execute("INSERT INTO accounts VALUES ('till', 0, 0)")
        self._db.commit()

    def add(self, amount: int, token: int) -> None:
        """Add ``amount`` to the balance. Raise ``StaleToken`` and write nothing if a higher token has written."""
        with self._db:
            written = self._db.execute(ADD, {"name": "till", "amount": amount, "token": token}).fetchone()
        if written is None:
            raise tauraft.StaleToken(f"token {token} is stale: another process holds the lock now; nothing was written")

    def close(self) -> None:
        self._db.close()

    def balance(self) -> int:
        (balance,) = self._db.execute("SELECT balance FROM accounts").fetchone()
        return int(balance)


def story(sleeper: tauraft.Hold, cluster: tauraft.Cluster, ledger: Ledger) -> str:
    """Write as the lock's new holder, then try a late write with the token of ``sleeper``. Return the outcome.

    ``sleeper`` stands for a holder that does not know that its lock has expired, because its process or machine was
    suspended.
    """
    with cluster.lock("till", ttl=5) as hold:
        ledger.add(100, hold.token)
    try:
        ledger.add(1_000, sleeper.token)
    except tauraft.StaleToken as refused:
        return str(refused)
    return "the late write went through"


def main() -> None:
    import time

    with tauraft.Cluster("/raft/fencing", storage="memory", preset="local") as cluster:
        sleeper = cluster.lock("till", ttl=1, renew=False).acquire()
        time.sleep(1.5)
        with closing(Ledger()) as ledger:
            print(story(sleeper, cluster, ledger))
            print("balance:", ledger.balance())


if __name__ == "__main__":
    main()
