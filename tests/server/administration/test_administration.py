"""Tests administration calls with invalid arguments, which a third-party client might send."""

from __future__ import annotations

from typing import Any

import pytest

from tauraft.errors import InvalidCommand
from tauraft.simulator.world import World

pytestmark = pytest.mark.untimed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("nonsense", {}),
        ("add_voter", {}),
        ("add_voter", {"peer_id": "node-1", "address": 5}),
        ("remove_server", {"peer_id": [1]}),
        ("transfer_leadership", {"to": {"a": 1}}),
        ("resume_plugin", {}),
        ("sql", {"parameters": []}),
        ("sql", {"query": "SELECT 1"}),
        ("sql", {"query": "SELECT 1", "parameters": [], "timeout": "soon"}),
        ("sql", {"query": "SELECT ?", "parameters": [{"date": "yesterday"}]}),
        ("sql", {"query": "SELECT ?", "parameters": [{"decimal": "much"}]}),
        ("sql", {"query": "SELECT ?", "parameters": [{"no such type": ""}]}),
        ("sql", {"query": "SELECT ?", "parameters": [{}]}),
        ("sql", {"query": "SELECT ?", "parameters": [{"datetime": 1 << 62}]}),
        ("sql", {"query": "SELECT 1", "parameters": [], "as_of": "then"}),
    ],
)
@pytest.mark.simulation(seed=1, replicas=1)
async def test_an_unknown_call_or_invalid_arguments_raise_invalid_command(
    world: World, method: str, arguments: dict[str, Any]
) -> None:
    """Otherwise the replica would treat the error as its own failure, log a traceback and report an unknown outcome."""
    world.start_all()
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    with pytest.raises(InvalidCommand):
        await leader.administration.call(method, arguments)
