"""Builds the entries that a leader appends from cluster level 8 on (docs/internals/effects.md), for ``entries.Story``.

This follows ``replica.proposing.preparing``, for a leader that has no entry in flight and no slow handler.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

from tauraft.errors import InvalidCommand
from tauraft.fsm import Message
from tauraft.server.state_machine import PIECE_BYTES, STRUCTURAL, Reach, Registry, reach_of
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.batch import Batch


def entries_for(machine: Machine, batch: Batch, term: int) -> list[Batch]:
    """Return the entries that stand for the commands in ``batch``. Only large effects need more than one."""
    if not machine.logs_effects:
        return [batch]
    messages = [machine.registry.decode(item[4]) for item in batch.items]
    if any(type(message) in STRUCTURAL for message in messages):
        assert all(type(message) in STRUCTURAL for message in messages), f"these cannot share an entry: {messages}"
        return [replace(batch, skips_timers=True)]
    parts = [part for message in messages for part in with_parts(machine.registry, message)]
    reach = max((reach_of(type(part)) for part in parts), default=Reach.BUNDLED)
    if machine.may_be_plain(reach, max(batch.now_ns, machine.state.now_ns), max(batch.wall_ns, machine.state.wall_ns)):
        return [replace(batch, is_plain=True)]
    effects = machine.prepare(machine.applied_index + 1, term, batch, messages).effects
    pieces = [effects[start : start + PIECE_BYTES] for start in range(0, len(effects), PIECE_BYTES)]
    return [
        Batch(batch.now_ns, batch.wall_ns, batch.proposer, (), effects=piece, piece=(number, len(pieces)))
        for number, piece in enumerate(pieces)
    ]


def with_parts(registry: Registry, message: Message[Any]) -> list[Message[Any]]:
    """Return a message and all that it contains, such as the commands of a transaction."""
    found = [message]
    for field in message.encoded_parts:
        for payload in getattr(message, field):
            with suppress(InvalidCommand):  # random commands have arbitrary bytes as their parts
                found += with_parts(registry, registry.decode(payload))
    return found
