"""Tests backpressure: a slow client gets its answers as it reads, and one that stops reading is disconnected."""

from __future__ import annotations

import logging
from collections import deque
from typing import Any

import pytest
import trio
import trio.testing

from tauraft.keys import Rank
from tauraft.protocol import Response, decode_to_client
from tauraft.server.service.connections import READING_TIMEOUT_S, StreamConnection
from tauraft.transport.peer_log import PeerLog
from tauraft.transport.transport import StreamOverloaded


class Narrow:
    """A stream whose send buffer holds at most ``room`` frames."""

    peer_id = "peer"
    is_local, rank = False, Rank.MEMBER

    def __init__(self, room: int) -> None:
        self.room = room
        self.sent: deque[bytes] = deque()

    @property
    def has_room(self) -> bool:
        return len(self.sent) < self.room

    @property
    def waiting_bytes(self) -> int:
        return sum(map(len, self.sent))

    def send(self, frame: bytes) -> None:
        if len(self.sent) >= self.room:
            raise StreamOverloaded("full")
        self.sent.append(frame)


@pytest.mark.virtual_clock
async def test_buffered_responses_are_sent_in_order_as_the_client_reads(nursery: trio.Nursery) -> None:
    stream: Any = Narrow(2)
    end = StreamConnection(stream, "peer", "", nursery.start_soon, PeerLog(logging.getLogger("test")))
    served = []
    for number in range(5):
        end.deliver(Response(number, 0, b"", 0))
    assert end.postpone(lambda: served.append("query"), 10)
    found = []
    while len(found) < 5:
        assert not served or len(found) + len(stream.sent) == 5, "its answer is made when there is room for it"
        found.append(decode_to_client(stream.sent.popleft()))
        await trio.sleep(READING_TIMEOUT_S / 2)
    assert found == [Response(number, 0, b"", 0) for number in range(5)]
    assert served == ["query"] and not end.is_closed


@pytest.mark.virtual_clock
async def test_queries_are_postponed_while_the_connection_is_full(nursery: trio.Nursery) -> None:
    """Otherwise each of a client's streams could keep a maximum-size answer in memory."""
    stream: Any = Narrow(0)
    end = StreamConnection(stream, "peer", "", nursery.start_soon, PeerLog(logging.getLogger("test")))
    served = list[int]()
    for number in range(3):
        assert end.postpone(lambda number=number: served.append(number), 10)
    await trio.sleep(READING_TIMEOUT_S / 2)
    assert served == []
    stream.room = 1
    await trio.sleep(1)
    assert served == [0, 1, 2]
    stream.room = 0
    assert end.postpone(lambda: served.append(3), 10)
    await trio.sleep(READING_TIMEOUT_S + 1)
    assert end.is_closed and len(served) == 3


class Slow(Narrow):
    """A stream that is busy sending a large answer for its first 30 seconds."""

    @property
    def waiting_bytes(self) -> int:
        return max(0, int(3 * READING_TIMEOUT_S - trio.current_time()) * 100_000)

    def send(self, frame: bytes) -> None:
        if self.waiting_bytes:
            raise StreamOverloaded("full")
        super().send(frame)


@pytest.mark.virtual_clock
async def test_a_slow_reader_is_not_disconnected(nursery: trio.Nursery) -> None:
    stream: Any = Slow(1)
    end = StreamConnection(stream, "peer", "", nursery.start_soon, PeerLog(logging.getLogger("test")))
    end.deliver(Response(1, 0, b"", 0))
    await trio.sleep(3 * READING_TIMEOUT_S + 1)
    assert len(stream.sent) == 1 and not end.is_closed


@pytest.mark.virtual_clock
async def test_a_client_that_stops_reading_is_disconnected_after_the_timeout(nursery: trio.Nursery) -> None:
    stream: Any = Narrow(1)
    end = StreamConnection(stream, "peer", "", nursery.start_soon, PeerLog(logging.getLogger("test")))
    for number in range(3):
        end.deliver(Response(number, 0, b"", 0))
    await trio.sleep(READING_TIMEOUT_S - 1)
    assert not end.is_closed
    await trio.sleep(2)
    assert end.is_closed


@pytest.mark.virtual_clock
async def test_consecutive_responses_are_sent_together(nursery: trio.Nursery) -> None:
    """Otherwise an answer that follows the answer to a lock release would be sent one loop iteration later."""
    stream: Any = Narrow(5)
    later: list[bytes] = []
    stream.send_later = later.append
    end = StreamConnection(stream, "peer", "", nursery.start_soon, PeerLog(logging.getLogger("test")))
    end.deliver(Response(1, 0, b"", 0), is_followed=True)
    end.deliver(Response(2, 0, b"", 0))
    assert (len(later), len(stream.sent)) == (1, 1)
