"""A client's handshake with a busy member outlasts its caller, and is never begun twice."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from tauraft.testing.transport_suite import NAMESPACE, echo
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.libp2p.handshake_queue import Priority
from tauraft.transport.transport import (
    CONNECT_TIMEOUT_S,
    HANDSHAKE_TIMEOUT_S,
    PeerUnreachable,
    StillConnecting,
    dial_can_wait,
)
from tests.transport.harnesses import Libp2pHarness
from tests.transport.probes import KEY, carriers_of


class Scene:
    """A client, and a member whose handshakes wait for ``turn``. Time passes only through ``clock.jump``."""

    def __init__(self, clock, client, busy):
        self.clock, self.client, self.busy = clock, client, busy
        self.turn, self.knocks = trio.Event(), []
        self._has_knocked = trio.Event()
        busy._host._listeners[0]._gate._queue.wait = self._wait

    async def _wait(self, priority):
        self.knocks.append(priority)
        self._has_knocked.set()
        await self.turn.wait()

    async def connect(self):
        return await self.client.connect(NAMESPACE, peer_id=self.busy.peer_id, addresses=self.busy.addresses)

    async def time_out(self, connect):
        """Return the error that ``connect`` raises when its time runs out after the key check."""

        async def jump():
            await self._has_knocked.wait()
            self.clock.jump(CONNECT_TIMEOUT_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(jump)
            with pytest.raises(PeerUnreachable) as raised:
                await connect()
        return raised.value


def play(story):
    async def run():
        harness = Libp2pHarness(encryption_keys=[KEY])
        async with harness.start("client") as client, harness.start("busy") as busy:
            busy.serve(NAMESPACE, echo)
            await story(Scene(clock, client, busy))

    clock = trio.testing.MockClock()
    trio.run(run, clock=clock)


@pytest.mark.parametrize("waits", [False, True])
def test_the_next_attempt_uses_the_handshake_that_timed_out(waits):
    async def story(scene):
        dial_can_wait.set(True)
        slow = await scene.time_out(scene.connect)
        assert isinstance(slow, StillConnecting)
        scene.turn.set()
        if waits:
            await slow.wait()
        await scene.connect()
        assert (scene.knocks, len(carriers_of(scene.busy))) == ([Priority.SPARE], 1)

    play(story)


def test_a_handshake_that_never_gets_its_turn_ends():
    async def story(scene):
        dial_can_wait.set(True)
        slow = await scene.time_out(scene.connect)
        scene.clock.jump(HANDSHAKE_TIMEOUT_S)
        await slow.wait()
        assert scene.client.connected_peers() == []

    play(story)


def test_a_client_that_can_wait_no_longer_dials_again_with_a_higher_priority():
    async def story(scene):
        dial_can_wait.set(True)
        await scene.time_out(scene.connect)
        dial_can_wait.set(False)
        scene.turn.set()
        await scene.connect()
        assert scene.knocks == [Priority.SPARE, Priority.CLIENT]

    play(story)


def test_a_client_that_cannot_wait_gives_up_a_silent_handshake():
    async def story(scene):
        await scene.time_out(scene.connect)
        await trio.testing.wait_all_tasks_blocked()
        assert scene.client._client_dials.handshake_with(scene.busy.peer_id) is None

    play(story)


def test_a_client_that_cannot_wait_keeps_a_handshake_that_makes_progress(monkeypatch):
    async def story(scene):
        write = GuardedStream.write

        async def write_slowly(stream, data):
            if scene.knocks and stream.on_data is not None:  # the client sends at most twice for each answer
                scene.clock.jump(CONNECT_TIMEOUT_S * 0.4)
            await write(stream, data)

        monkeypatch.setattr(GuardedStream, "write", write_slowly)
        scene.turn.set()
        with pytest.raises(StillConnecting) as slow:
            await scene.connect()
        await slow.value.wait()
        await scene.connect()
        assert scene.knocks == [Priority.CLIENT]

    play(story)
