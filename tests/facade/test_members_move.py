"""Tests that a client with a long-lived connection learns the members' new addresses."""

from __future__ import annotations

from dataclasses import replace
from hashlib import sha256
from typing import Any

import pytest
import trio

from tauraft.protocol import (
    Attach,
    Attached,
    Hello,
    Open,
    Opened,
    Welcome,
    decode_to_client,
    encode,
)
from tauraft.simulator.world import World


@pytest.mark.simulation(seed=5)
async def test_a_connected_client_is_notified_of_a_members_new_address(world: World) -> None:
    world.start_all()
    node = await world.wait_for_leader()
    async with world.network.transport("somebody") as transport:
        stream = await transport.connect(world.namespace, peer_id=node.peer_id, addresses=[f"/memory/{node.peer_id}"])

        async def hear(kind: type[Any]) -> Any:
            with trio.fail_after(10):
                while True:
                    for frame in await stream.receive():
                        message = decode_to_client(frame)
                        if isinstance(message, kind):
                            return message

        stream.send(encode(Hello(stream.protocol, "somebody", "", 1)))
        await hear(Welcome)
        stream.send(encode(Open(b"n" * 16, sha256(b"secret").digest(), 10_000_000_000)))
        opened = await hear(Opened)
        stream.send(encode(Attach(opened.session, b"secret", 0)))
        await hear(Attached)

        assert node.replica is not None
        other = next(one for one in world.nodes if one is not node)
        assert other.replica is not None
        moved = replace(other.replica.maintenance.upkeep.announcement(), addresses=("/memory/elsewhere",))
        node.replica.propose_system(moved)
        welcome = await hear(Welcome)
        assert {member.peer_id: member.addresses for member in welcome.members}[other.peer_id] == ("/memory/elsewhere",)
