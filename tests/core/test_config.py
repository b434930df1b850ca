"""Tests which settings the core accepts."""

from __future__ import annotations

import pytest

from tauraft.core.raft import RaftConfig
from tests.core.network import CLUSTER
from tests.core.scripted import (
    A,
)


@pytest.mark.parametrize(
    ("name", "lowest"), [("heartbeat_ticks", 1), ("election_ticks", 2), ("max_inflight", 1), ("max_inflight_bytes", 1)]
)
def test_a_setting_is_refused_below_its_lowest_workable_value(name: str, lowest: int) -> None:
    RaftConfig(A, CLUSTER, **{name: lowest})
    with pytest.raises(ValueError, match=name):
        RaftConfig(A, CLUSTER, **{name: lowest - 1})
