"""Tests that recorded changes of sessions are undone exactly (SAFETY 113)."""

from __future__ import annotations

from tauraft.protocol.system import Close, Open
from tauraft.server.state_machine import Batch
from tests.primitives.harness import SECOND_NS, Harness


def test_preparing_keeps_the_nonce_of_a_session_that_ends_before_its_open_is_repeated() -> None:
    replica = Harness()
    machine, opening = replica.machine, Open(b"nonce", b"", SECOND_NS, "peer", "host", 1, None)
    replica.system(opening)
    session = machine.sessions.opened_by(b"nonce")
    assert session is not None
    messages = [Close(session.id), opening]
    items = [(0, 0, 0, 0, replica.registry.encode(message)) for message in messages]
    machine.prepare(machine.applied_index + 1, 1, Batch(replica.now_ns, replica.wall_ns, "leader", items), messages)
    assert [machine.sessions.opened_by(b"nonce")] == list(machine.sessions)
