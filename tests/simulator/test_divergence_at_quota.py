"""Pins the bounds of the window in which, below level 8, one plugin's divergence can affect another's write."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count

import pytest

import tauraft
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.testing import SimulatedCluster


@dataclass(frozen=True, slots=True)
class Collect(Command[None], fsm="test.reports"):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(("free_bytes", "wait_s", "fits"), [(100_000, 0, True), (30_000, 3, False)])
@pytest.mark.usefixtures("before_effects")
def test_a_write_below_the_quota_or_after_the_window_has_one_outcome(free_bytes: int, wait_s: int, fits: bool) -> None:
    calls = count()

    class Reports(FSM, name="test.reports", version=1):
        reports: Table[str, bytes]

        @applies(Collect)
        def collect(self, command: Collect, context: Context) -> None:
            self.reports["last"] = bytes(20_000 if next(calls) else 0)  # smaller on the leader, which applies it first

    with SimulatedCluster(plugins=[Reports]) as cluster:
        client = cluster.client(cluster.leader)
        client.set_quota(client.quota().used_bytes + free_bytes)
        client.submit(Collect())
        for _ in range(wait_s):
            cluster.advance(1)
            client.kv.delete("nothing")
        try:
            client.kv.put("order", bytes(15_000))
            is_acknowledged = True
        except tauraft.QuotaExceeded:
            is_acknowledged = False
        for _ in range(5):
            cluster.advance(2)
            client.kv.delete("nothing")
        assert is_acknowledged == (client.kv.get("order") is not None) == fits
