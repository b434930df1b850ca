"""Times the moving windows of the library ``limits``."""

from __future__ import annotations

from importlib import import_module

import limits

from benchmarks.features.meter import Meter
from benchmarks.features.side import ADDRESS, REDIS
from benchmarks.peer_servers import redis_server


def of_tauraft(meter: Meter) -> None:
    import_module("tauraft_integrations.limits")  # registers the storage
    _measure(meter, ADDRESS)


def of_peer(meter: Meter) -> None:
    with redis_server(REDIS) as port:
        _measure(meter, f"redis://127.0.0.1:{port}")


def _measure(meter: Meter, address: str) -> None:
    limiter = limits.strategies.MovingWindowRateLimiter(limits.storage.storage_from_string(address))
    hits = meter.size(2_000)
    limit = limits.RateLimitItemPerHour(hits)
    for _ in range(hits):
        limiter.hit(limit)
    meter.repeat("`limits`, a refused hit", lambda: limiter.hit(limit), 1_000)
    meter.repeat(f"`limits`, statistics of a window of {hits:,}", lambda: limiter.get_window_stats(limit), 1_000)
