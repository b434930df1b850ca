"""Tests that SQL, browsing and the metrics show a plugin's pending timers."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest

from tauraft import Refused
from tauraft.fsm import FSM, Context, applies
from tauraft.testing import MemoryCluster

ODD_KEY = 'tab\t"é"\n'


class Bells(FSM, name="acme.bells"):
    @applies
    def set(self, context: Context, count: int) -> datetime:
        context.schedule("broken", timedelta(seconds=1), Bells.fail())
        context.schedule("date", context.wall_time + timedelta(days=2), Bells.fail())
        context.schedule(ODD_KEY, timedelta(days=3), Bells.fail(), clock="cluster")
        for number in range(count):
            context.schedule(f"z/{number}", timedelta(days=1), Bells.fail())
        return context.wall_time

    @applies
    def cancel(self, context: Context, key: str) -> None:
        context.cancel(key)

    @applies
    def fail(self, context: Context) -> None:
        raise KeyError


@pytest.mark.slow
def test_sql_browsing_and_the_metrics_show_the_pending_timers():
    count = 4_500  # more than one load
    with MemoryCluster(plugins=[Bells]) as cluster:
        began = cluster.submit(Bells.set(count))
        cluster.advance(2)
        expected = [
            ("acme.bells", "broken", "acme.bells/fail", "cluster", "failed", None),
            ("acme.bells", "date", "acme.bells/fail", "wall", "pending", 2),
            ("acme.bells", ODD_KEY, "acme.bells/fail", "cluster", "pending", 3),
            ("acme.bells", "z/0", "acme.bells/fail", "data", "pending", 1),
        ]
        by_sql = list(cluster.sql("FROM Timers WHERE plugin = 'acme.bells' ORDER BY key LIMIT 4"))
        browsed = [row.values() for row in cluster.browse("timers", under=["acme.bells"], limit=4).items]
        for rows in (by_sql, browsed):
            assert [(*cells, at and round((at - began) / timedelta(days=1), 6)) for *cells, at in rows] == expected

        cluster.submit(Bells.cancel("date"))
        assert list(cluster.sql("SELECT count(*) FROM timers WHERE plugin = 'acme.bells'")) == [(count + 2,)]
        metrics = {sample.name: sample.value for sample in cluster.metrics()}
        assert (metrics["tauraft_timers"], metrics["tauraft_timers_failed"]) == (count + 2, 1)
        for query in ("FROM timers", "SELECT count(*) FROM timers"):
            with pytest.raises(Refused, match="timers have no history"):
                cluster.as_of(revision=cluster.status().revision).sql(query)
