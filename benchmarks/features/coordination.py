"""Times barriers, elections and tooz. Redis has neither of the first two, so it runs the usual substitutes."""

from __future__ import annotations

from collections.abc import Callable

from tooz.coordination import get_coordinator

from benchmarks.features.meter import Meter
from benchmarks.features.side import ADDRESS, NAMESPACE, REDIS
from benchmarks.peer_servers import redis_server

# The last party to arrive puts a token for each of the others into the list of its round.
_ARRIVE = """
local parties, arrived = tonumber(ARGV[1]), redis.call('incr', 'arrived')
local tokens = 'round/' .. math.ceil(arrived / parties)
if arrived % parties > 0 then return tokens end
for _ = 2, parties do redis.call('rpush', tokens, '') end
"""


def of_tauraft(meter: Meter) -> None:
    import tauraft

    with tauraft.Cluster(NAMESPACE) as cluster:

        def lead() -> None:
            with cluster.leadership("bench"):
                pass

        _measure(meter, lambda parties: cluster.cyclic_barrier("bench", parties).wait(), lead)
    _measure_tooz(meter, ADDRESS)


def of_peer(meter: Meter) -> None:
    import redis

    with redis_server(REDIS) as port:
        client = redis.Redis("127.0.0.1", port)
        arrive = client.register_script(_ARRIVE)

        def wait(parties: int) -> None:
            if tokens := arrive(args=[parties]):
                client.blpop(tokens)

        def lead() -> None:
            with client.lock("bench", timeout=10):
                pass

        _measure(meter, wait, lead)
        _measure_tooz(meter, f"redis://127.0.0.1:{port}")


def _measure(meter: Meter, wait: Callable[[int], object], lead: Callable[[], None]) -> None:
    parties = meter.size(8)
    meter.repeat(f"Barrier, one of {parties} parties", lambda: wait(parties), 100, threads=parties)
    meter.repeat("Election, win and resign", lead, 500)


def _measure_tooz(meter: Meter, address: str) -> None:
    coordinator = get_coordinator(address, b"bench")
    coordinator.start()
    coordinator.create_group(b"workers").get()

    def lock() -> None:
        with coordinator.get_lock(b"bench"):
            pass

    def visit() -> None:
        coordinator.join_group(b"workers").get()
        coordinator.leave_group(b"workers").get()

    meter.repeat("tooz, lock and unlock", lock, 500)
    meter.repeat("tooz, join and leave a group", visit, 300)
    coordinator.stop()
