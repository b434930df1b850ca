"""Typical uses of cron functions, for the type checker. A function that cannot accept its tick is a type error."""

from __future__ import annotations

import tauraft


def declared(cluster: tauraft.Cluster) -> None:
    @cluster.cron("@daily", name="report", retries=2)
    def report(tick: tauraft.Tick) -> int:
        return tick.token

    cluster.cron("@hourly", name="short")(lambda tick: print(tick.scheduled_at))

    @cluster.cron("@daily", name="wrong")  # type: ignore[type-var]
    def takes_nothing() -> None: ...


async def declared_awaited(cluster: tauraft.AsyncCluster) -> None:
    @cluster.cron("@daily", name="report")
    async def report(tick: tauraft.AsyncTick) -> None:
        tick.check()

    @cluster.cron("@daily", name="plain")
    def plain(tick: tauraft.AsyncTick) -> None:
        tick.check()
