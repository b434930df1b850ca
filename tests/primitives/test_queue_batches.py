"""Tests that one command with many items stores the same rows as one command per item."""

from __future__ import annotations

from typing import Any

import pytest

from tauraft.fsm import Message
from tauraft.protocol.system import Transaction
from tauraft.server.state_machine import Registry
from tauraft.testing.fsm_player import Player, Send
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues.messages import Enqueue

BODIES = [b"%d" % number for number in range(40)]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"priority": 3, "dedupe_for": 2.0, "headers": {"b": "1", "a": "2"}},
        {"group": "g"},
        {"delay": 1.0},
        {"ttl": 1.0},
    ],
    ids="-".join,
)
def test_a_batch_of_items_stores_the_rows_of_a_transaction(options: dict[str, Any]) -> None:
    registry = Registry([Queues])

    def rows_after(command: Message[Any]) -> dict[str, dict[Any, Any]]:
        player = Player(registry, Queues)
        assert player.play(Send(0, command)).error is None
        return {table.name: dict(table) for table in player.replica.machine.tables}

    singles = Transaction(tuple(registry.encode(Enqueue("q", body, **options)) for body in BODIES))
    assert rows_after(Enqueue("q", BODIES[0], more=tuple(BODIES[1:]), dates_ids=True, **options)) == rows_after(singles)
