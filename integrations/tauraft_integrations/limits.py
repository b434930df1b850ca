"""A storage backend for ``limits``, Flask-Limiter and SlowAPI, which shares rate limits across hosts without Redis.

    import tauraft_integrations.limits  # registers the tauraft:// scheme
    storage = limits.storage.storage_from_string("tauraft:///app")

Each hit is one command of the state machine in ``tauraft_integrations.windows``, which ships with tauraft. All three
strategies of ``limits`` are supported. Once a moving or sliding window has refused a hit, a query answers further hits
for as long as the window is certainly full, so a caller that keeps trying causes few writes (SAFETY 52).
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

from limits.storage.base import MovingWindowSupport, SlidingWindowCounterSupport, Storage

import tauraft
from tauraft_integrations.clusters import AnyCluster, check_address, cluster_at
from tauraft_integrations.windows import Forget, Hit, Look

MAX_REMEMBERED: Final = 10_000  # refused hits; forgetting one costs one more command
DRIFT_MARGIN: Final = 1.03  # the cluster's clock may run 1 % faster than this host's


class TauraftStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """A ``limits`` storage that counts hits in a tauraft cluster.

    Pass either ``uri``, a ``tauraft://`` address (see ``tauraft_integrations.clusters``), or ``cluster``, a started
    cluster object that the caller remains responsible for closing.
    """

    STORAGE_SCHEME = ["tauraft"]  # noqa: RUF012  # the base class declares it as a list

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, *, cluster: AnyCluster | None = None
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        if (uri is None) == (cluster is None):
            raise tauraft.InvalidArgument(
                "pass either an address like tauraft:///app or cluster=, but not both", option="uri"
            )
        self._uri, self._given = uri, cluster
        self._refused: dict[Hit, float] = {}  # when the last command was sent for each hit that was refused
        if uri is not None:
            check_address(uri)  # report an invalid address now, because no connection is made until the first request

    @property
    def _cluster(self) -> AnyCluster:
        """The cluster object. It is looked up on each use, because a forked process needs its own."""
        if self._given is not None:
            return self._given
        assert self._uri is not None
        return cluster_at(self._uri)

    @property
    def base_exceptions(self) -> type[Exception]:
        return tauraft.TauraftError

    def check(self) -> bool:
        """Return whether the cluster is reachable and answers queries."""
        try:
            self._cluster.query(Look("", "fixed"))
        except tauraft.Unavailable:
            return False
        return True

    def reset(self) -> int | None:
        return self._cluster.submit(Forget())

    def clear(self, key: str) -> None:
        self._cluster.submit(Forget(key))

    def _acquire(self, hit: Hit) -> bool:
        """Count ``hit`` if its window has the capacity, and return whether it was counted."""
        cluster = self._cluster
        if (refused_s := self._refused.get(hit)) is not None:
            with suppress(tauraft.Refused):  # an authorization hook may allow hits but no queries
                seen = cluster.query(Look(hit.key, hit.kind, hit.length_ns))
                if seen.refuses(hit, (cluster.now() - refused_s) * DRIFT_MARGIN):
                    return False
        sent_s = cluster.now()
        if cluster.submit(hit) is not None:
            self._refused.pop(hit, None)
            return True
        if len(self._refused) >= MAX_REMEMBERED:
            self._refused.clear()
        self._refused[hit] = sent_s
        return False

    # ---- fixed windows ----

    def incr(self, key: str, expiry: float, amount: int = 1) -> int:
        count = self._cluster.submit(Hit(key, "fixed", expiry, amount))
        assert count is not None  # only a hit with a limit can be refused
        return count

    def get(self, key: str) -> int:
        return self._cluster.query(Look(key, "fixed")).count

    def get_expiry(self, key: str) -> float:
        seen = self._cluster.query(Look(key, "fixed"))
        return time.time() + seen.ends_in  # a clock that was read before the query would give too early a time

    # ---- moving windows ----

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return self._acquire(Hit(key, "moving", expiry, amount, limit))

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        seen = self._cluster.query(Look(key, "moving"))
        return time.time() + (seen.ends_in - expiry if seen.count else 0), seen.count

    # ---- sliding windows ----

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return self._acquire(Hit(key, "sliding", expiry, amount, limit))

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        seen = self._cluster.query(Look(key, "sliding"))
        return seen.before, seen.ends_in if seen.before else 0.0, seen.count, seen.ends_in + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self.clear(key)
