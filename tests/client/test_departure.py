"""Tests the request of a closing process to remove its member. ``tests/simulator/test_departures.py`` has clusters."""

from __future__ import annotations

from random import Random

import pytest
import trio

from tauraft.client.departure import LEAVE_TIMEOUT_S, depart
from tauraft.protocol import Hello
from tests.server.service.connected_session import World
from tests.server.service.memory_replica import clock


@pytest.mark.virtual_clock
async def test_a_departure_gives_up_in_time_if_no_replica_ever_answers() -> None:
    dialer = World(break_at=None).dialer
    dialer.is_down = True
    assert "in time" in await depart(dialer, "A", clock, Random(1), Hello(1, "test", "host", 1))
    assert trio.current_time() == pytest.approx(LEAVE_TIMEOUT_S)
