"""Under a random load, each message on a carrier arrives intact, once and in order, and nothing stays buffered.

The tests lower the thresholds that control the carrier's scheduling and batching, so that little data reaches all of
them.
"""

from __future__ import annotations

from random import Random

import pytest
import trio

from tauraft.transport.libp2p import carrier as carriers
from tauraft.transport.libp2p.carrier_stream import PART_BYTES, SMALL_BYTES, WINDOW_BYTES, CarrierStream
from tauraft.transport.transport import StreamClosed
from tests.transport.carriers import linked

SIZES = (0, 5, 200, 4_000, SMALL_BYTES - 100, SMALL_BYTES, PART_BYTES, PART_BYTES + 1, 3 * PART_BYTES)


async def send(random: Random, stream: CarrierStream) -> list[bytes]:
    sent: list[bytes] = []
    for _ in range(random.randrange(1, 10)):
        for _ in range(random.choice((1, 3, 30))):
            size = WINDOW_BYTES + 1 if random.random() < 0.005 else random.choice(SIZES)
            sent.append(random.randbytes(8) + bytes([len(sent) % 256]) * size)
            stream.send(sent[-1])
        random.choice((stream.carrier.flush, stream.carrier.flush_later, stream.carrier.flush_soon))()
        await trio.sleep(random.choice((0, 0.001)))
    stream.close_soon()
    return sent


async def receive(random: Random, stream: CarrierStream) -> list[bytes]:
    received: list[bytes] = []
    try:
        while True:
            match random.randrange(4):
                case 0:
                    with trio.move_on_after(0.0005):
                        received += await stream.receive()
                case 1:
                    received.append(await stream.receive_one())
                case _:
                    received += await stream.receive()
    except StreamClosed:
        return received


@pytest.mark.parametrize("seed", range(12))
def test_messages_arrive_whole_and_in_their_order_whatever_else_is_sent(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(carriers, "SMALL_IN_A_ROW_BYTES", 20_000)
    monkeypatch.setattr(carriers, "GATHERED_BYTES", SMALL_BYTES)
    monkeypatch.setattr(carriers, "RECORDS_AT_ONCE", 2)
    monkeypatch.setattr(carriers, "FRAMES_AT_ONCE", 7)
    random = Random(seed)

    async def story() -> None:
        async with linked() as link:

            async def one(sender: CarrierStream, receiver: CarrierStream) -> None:
                async def note(ended: list[bytes]) -> None:
                    ended += await receive(random, receiver)

                received: list[bytes] = []
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(note, received)
                    sent = await send(random, sender)
                assert received == sent

            with trio.fail_after(20):
                async with trio.open_nursery() as nursery:
                    for _ in range(random.randrange(1, 5)):
                        here, there = await link.open()
                        if random.random() < 0.3:
                            here.use_for_bulk()
                        ends = (here, there) if random.random() < 0.6 else (there, here)
                        nursery.start_soon(one, *ends)
            for carrier in (link.left, link.right):
                assert not carrier.end_reason and not carrier._streams
                assert not carrier.queued_bytes and not carrier.kept_bytes

    trio.run(story)
