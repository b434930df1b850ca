"""Tests how one member sends a request to another member."""

from __future__ import annotations

from typing import Any, cast

import msgpack
import pytest
import trio
import trio.testing

from tauraft import errors
from tauraft.protocol import Response, encode
from tauraft.server.administration.forwarding import ask_member
from tauraft.server.replica import LeaderInfo
from tauraft.server.service.connections import not_served
from tauraft.transport.transport import CONNECT_TIMEOUT_S, PeerUnreachable, StreamClosed, Transport


class Answering:
    """A fake transport that is also its only stream. It returns the given frames in order, and then closes."""

    protocol = 1

    def __init__(self, *frames: Any) -> None:
        self._frames = [encode(frame) for frame in frames]

    async def connect(self, *place: object, **member: object) -> Answering:
        return self

    def send(self, frame: bytes) -> None: ...

    async def receive(self) -> list[bytes]:
        if not self._frames:
            raise StreamClosed("closed")
        return [self._frames.pop(0)]

    async def aclose(self) -> None: ...


def ask(*frames: Any) -> Any:
    transport = cast(Transport, Answering(*frames))
    return trio.run(ask_member, transport, "/raft/test", LeaderInfo("B", ()), "examine", {})


def test_a_response_is_returned_even_after_a_not_served_notice() -> None:
    """Such a member first reports that it serves no sessions.

    If that notice were mistaken for the response, `tauraft doctor` would report that the member does not answer.
    """
    assert ask(not_served("waiting: 2 of 5 members running"), Response(1, 0, msgpack.packb({"leader": None}))) == {
        "leader": None
    }


def test_a_not_served_notice_without_a_response_raises_no_leader_with_its_reason() -> None:
    with pytest.raises(errors.NoLeader, match="it stops"):
        ask(not_served("it stops"))
    with pytest.raises(StreamClosed):
        ask()


class Slow(Answering):
    """A transport on which the first ``timeouts`` attempts to open a stream time out."""

    def __init__(self, timeouts: int, connected: list[str]) -> None:
        super().__init__(Response(1, 0, msgpack.packb("answer")))
        self.timeouts, self.connected_peers = timeouts, lambda: connected

    async def connect(self, *place: object, **member: object) -> Answering:
        if not self.timeouts:
            return self
        self.timeouts -= 1
        await trio.sleep(CONNECT_TIMEOUT_S)
        raise PeerUnreachable("B did not answer")

    def ask(self) -> Any:
        request = cast(Transport, self), "/raft/test", LeaderInfo("B", ()), "examine", dict[str, Any]()
        return trio.run(ask_member, *request, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_member_that_is_connected_but_slow_to_accept_a_stream_is_tried_again() -> None:
    assert Slow(2, ["B"]).ask() == "answer"


@pytest.mark.parametrize(("timeouts", "connected"), [(1, []), (3, ["B"])])
def test_a_member_that_is_disconnected_or_never_accepts_is_unreachable(timeouts: int, connected: list[str]) -> None:
    with pytest.raises(PeerUnreachable):
        Slow(timeouts, connected).ask()
