"""Every transport passes the public suite."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio
import trio.testing

from tauraft.testing.transport_suite import (
    HEAD_START_S,
    TRANSPORT_CHECKS,
    Check,
    TransportHarness,
    addresses_are_tried_in_their_order_whoever_is_connected,
)
from tauraft.transport.libp2p.host import PeerHost
from tauraft.transport.libp2p.transport import NEXT_ADDRESS_S
from tauraft.transport.memory import MemoryTransport
from tauraft.util.addresses import split_address
from tests.transport.harnesses import Libp2pHarness, MemoryHarness

KEY = bytes(range(32))
HARNESSES: dict[str, Callable[[], TransportHarness]] = {
    "libp2p": lambda: Libp2pHarness(),
    "libp2p-sealed": lambda: Libp2pHarness(encryption_keys=[KEY]),
}


@pytest.mark.parametrize("check", TRANSPORT_CHECKS, ids=lambda check: check.__name__)
@pytest.mark.parametrize("delay_s", [(0.0, 0.0), (0.001, 0.05)], ids=["at-once", "delayed"])
def test_the_memory_transport_meets_the_transport_contract(check: Check, delay_s: tuple[float, float]) -> None:
    trio.run(check, MemoryHarness(delay_s), clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.slow
@pytest.mark.parametrize("check", TRANSPORT_CHECKS, ids=lambda check: check.__name__)
@pytest.mark.parametrize("harness", HARNESSES)
def test_each_real_transport_meets_the_transport_contract(check: Check, harness: str) -> None:
    trio.run(check, HARNESSES[harness]())


@pytest.mark.slow
def test_the_check_of_address_order_accepts_a_handshake_that_loses_the_race(monkeypatch) -> None:
    dial = PeerHost.dial

    async def dial_slowly(*arguments):
        await trio.sleep(2 * NEXT_ADDRESS_S)
        return await dial(*arguments)

    monkeypatch.setattr(PeerHost, "dial", dial_slowly)
    trio.run(addresses_are_tried_in_their_order_whoever_is_connected, Libp2pHarness())


@pytest.mark.parametrize(
    ("fault", "delay_s"), [("connected-first", 0.0), ("sorted", 0.0), ("sorted", 2 * HEAD_START_S)]
)
def test_the_check_of_address_order_rejects_a_transport_that_reorders_them(fault, delay_s, monkeypatch) -> None:
    connect, connected = MemoryTransport.connect, set()

    async def reorder(transport, namespace, *, addresses):
        key = None if fault == "sorted" else lambda address: split_address(address)[1] not in connected
        stream = await connect(transport, namespace, addresses=sorted(addresses, key=key))
        connected.add(stream.peer_id)
        await trio.sleep(delay_s)
        return stream

    monkeypatch.setattr(MemoryTransport, "connect", reorder)
    clock = trio.testing.MockClock(autojump_threshold=0)
    failure = pytest.RaisesExc(AssertionError, match="first address")
    with pytest.RaisesGroup(failure, allow_unwrapped=True, flatten_subgroups=True):
        trio.run(addresses_are_tried_in_their_order_whoever_is_connected, MemoryHarness(), clock=clock)
