"""Provides actions on simulated nodes and clients that the tests of several folders share."""

from __future__ import annotations

from typing import Any

import trio

from tauraft.fsm.payloads import decode_answer, encode_message
from tauraft.simulator.world import SimulatedClient, SimulatedNode


async def ask_stale(client: SimulatedClient, query: Any) -> Any:
    """Send ``query`` as a stale read, which the client's member may answer from its own state."""
    done = trio.Event()
    told: list[Any] = []

    def finish(data: bytes | None, error: BaseException | None) -> None:
        told.extend((data, error))
        done.set()

    client.connector.session.ask(encode_message(query), consistency="stale", timeout_ns=5_000_000_000, done=finish)
    await done.wait()
    if told[1] is not None:
        raise told[1]
    return decode_answer(query, told[0])


def make_full(node: SimulatedNode) -> None:
    node.disk.set_capacity(node.disk.used_bytes)


def make_room(node: SimulatedNode) -> None:
    node.disk.set_capacity(1 << 40)
