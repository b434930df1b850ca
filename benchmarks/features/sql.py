"""Times SQL queries, beside the same queries on a DuckDB table in the caller's process."""

from __future__ import annotations

from collections.abc import Callable

from benchmarks.features.meter import Meter
from benchmarks.features.side import BODY, NAMESPACE

_TOTAL = "SELECT count(*), sum(octet_length(value)) FROM kv"
_ONE = "SELECT value FROM kv WHERE key = ?"


def of_tauraft(meter: Meter) -> None:
    import tauraft

    keys = meter.size(10_000)
    with tauraft.Cluster(NAMESPACE) as cluster:
        for first in range(0, keys, 1_000):
            with cluster.kv.batch() as batch:
                for number in range(first, min(keys, first + 1_000)):
                    batch.put(str(number), BODY)
        past = cluster.as_of(revision=cluster.kv.put("0", "before"))
        cluster.kv.put("0", "after")
        _measure(meter, keys, lambda: cluster.sql(_ONE, [str(keys // 2)]), lambda: past.sql(_TOTAL))


def of_peer(meter: Meter) -> None:
    import duckdb

    keys = meter.size(10_000)
    with duckdb.connect("peer.duckdb") as db:
        columns = "number::TEXT AS key, encode(?) AS value, number AS revision"
        db.execute(f"CREATE TABLE kv AS SELECT {columns} FROM range(?) AS numbers(number)", [BODY, keys])
        past = _TOTAL.replace(
            "kv", "(SELECT arg_max(value, revision) AS value FROM kv WHERE revision < ? GROUP BY key)"
        )
        _measure(
            meter,
            keys,
            lambda: db.execute(_ONE, [str(keys // 2)]).fetchall(),
            lambda: db.execute(past, [keys]).fetchall(),
        )


def _measure(meter: Meter, keys: int, one_row: Callable[[], object], past_total: Callable[[], object]) -> None:
    meter.repeat(f"SQL, one row of {keys:,} by key", one_row, 100)
    meter.repeat(f"SQL, a sum over {keys:,} keys with `as_of`", past_total, 30)
