"""Times Django's cache."""

from __future__ import annotations

import django
from django.conf import settings
from django.core.cache import cache

from benchmarks.features.meter import Meter
from benchmarks.features.side import ADDRESS, BODY, REDIS
from benchmarks.peer_servers import redis_server


def of_tauraft(meter: Meter) -> None:
    _measure(meter, "tauraft_integrations.django.cache.TauraftCache", ADDRESS)


def of_peer(meter: Meter) -> None:
    with redis_server(REDIS) as port:
        _measure(meter, "django.core.cache.backends.redis.RedisCache", f"redis://127.0.0.1:{port}")


def _measure(meter: Meter, backend: str, location: str) -> None:
    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": location}})
    django.setup()
    pages = {f"page/{number}": BODY for number in range(meter.size(200))}
    cache.set_many({**pages, "visits": 0})
    meter.repeat(f"Django cache, `get_many` of {len(pages):,}", lambda: cache.get_many(pages), 100)
    threads = meter.size(16)
    meter.repeat(f"Django cache, `incr` by {threads} threads", lambda: cache.incr("visits"), 60, threads=threads)
