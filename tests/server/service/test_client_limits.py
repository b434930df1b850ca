"""Tests the limits on one client's use of a replica, with requests that a well-behaved client would not send."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256
from typing import Any

import pytest
import trio
import trio.testing

from tauraft import errors
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.limits import MAX_SQL_QUERIES, MESSAGES_A_SLICE
from tauraft.protocol import (
    Ask,
    Attach,
    Call,
    Failed,
    Hello,
    Open,
    Opened,
    Response,
    Submit,
    Welcome,
    decode_to_client,
    encode,
    system as system,
)
from tauraft.server.service import pending_commands
from tauraft.server.service.sql_limits import SqlLimits
from tauraft.server.state_machine.sessions import session_runner
from tauraft.server.state_machine.sessions.store import Outcome, StoredState
from tauraft.transport.transport import StreamClosed
from tests.async_tests import run_on_virtual_clock
from tests.primitives.harness import SECOND_NS, Harness
from tests.server.service.connected_session import attached, world
from tests.server.service.leaks import count_objects
from tests.server.service.memory_replica import Add, Count, Give, Take
from tests.server.service.recording_client import Heard


@pytest.mark.parametrize("ttl_ns", [1, SECOND_NS - 1, 3_601 * SECOND_NS, 1 << 62])
@pytest.mark.virtual_clock
async def test_a_session_ttl_out_of_range_is_refused_with_the_limits(ttl_ns: int) -> None:
    async with world() as here:
        heard = Heard()
        here.service.connect_local(heard).send(Open(b"nonce", b"hash", ttl_ns))
        await trio.sleep(1)
        (failed,) = heard.messages
        assert isinstance(failed, Failed)
        error = errors.decode(failed.error)
        assert isinstance(error, errors.InvalidArgument) and "1 to 3600 s" in str(error)
        assert not here.service._changes.opens


@pytest.mark.virtual_clock
async def test_a_client_whose_session_is_refused_says_why_it_did_not_start() -> None:
    async with world(ttl_s=1e6) as here:
        await trio.sleep(1)
        assert "1 to 3600 s" in here.session.refusal


def test_one_peer_gets_at_most_half_of_the_session_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_runner, "MAX_SESSIONS", 10)
    machine = (harness := Harness()).machine

    def opened(peer_id: str, count: int) -> int:
        before = len(machine.sessions)
        for number in range(count):
            harness.system(system.Open(f"{peer_id}{number}".encode(), b"", SECOND_NS, peer_id, peer_id, 1, None))
        return len(machine.sessions) - before

    assert opened("greedy", 20) == 5
    assert opened("other", 2) == 2
    harness.restore()
    machine = harness.machine
    assert opened("greedy", 20) == 0, "counted after a restart too"
    harness.advance(2)
    assert len(machine.sessions) == 0 and opened("greedy", 20) == 5, "those that have ended give their places back"


def test_many_peers_on_one_host_get_at_most_half_of_the_session_slots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens when a program creates a client for each request and never closes any."""
    monkeypatch.setattr(session_runner, "MAX_SESSIONS", 10)
    harness = Harness()
    for number in range(20):
        harness.system(system.Open(b"%d" % number, b"", SECOND_NS, f"client {number}", "leaky", 1, None))
    assert len(harness.machine.sessions) == 5
    harness.system(system.Open(b"other", b"", SECOND_NS, "other", "other", 1, None))
    assert len(harness.machine.sessions) == 6


@pytest.mark.virtual_clock
async def test_a_second_hello_closes_the_connection() -> None:
    async with world() as here:
        heard = Heard()
        link = here.service.connect_local(heard)
        for _ in range(100):
            link.send(Hello(1, "x", "x", 1))
        await trio.sleep(1)
        assert len([message for message in heard.messages if isinstance(message, Welcome)]) <= 1
        assert "Hello twice" in heard.closed


class Flood:
    """A stream that delivers all its frames in one burst, and then closes."""

    peer_id, rank, is_local, has_room, waiting_bytes = "flood", Rank.MEMBER, False, True, 0

    def __init__(self, frames: Sequence[bytes]) -> None:
        self._frames = frames
        self.answers = 0

    async def receive(self) -> Sequence[bytes]:
        await trio.lowlevel.checkpoint()
        if not self._frames:
            raise StreamClosed("over")
        frames, self._frames = self._frames, ()
        return frames

    def send(self, frame: bytes) -> None:
        self.answers += 1

    async def aclose(self) -> None: ...


@pytest.mark.virtual_clock
async def test_a_flood_from_one_client_does_not_starve_others() -> None:
    async with world() as here, trio.open_nursery() as nursery:
        count = 20 * MESSAGES_A_SLICE
        asks = [Ask(number, "stale", encode_message(Count("a")), 0) for number in range(1, count + 1)]
        flood = Flood([encode(ask) for ask in asks])
        nursery.start_soon(here.service.serve_stream, flood)
        while not flood.answers:
            await trio.lowlevel.checkpoint()
        heard = Heard()
        here.service.connect_local(heard).send(asks[0])
        while not heard.messages:
            await trio.lowlevel.checkpoint()
        assert isinstance(heard.messages[0], Response)
        assert flood.answers < count // 2
        while flood.answers < count:
            await trio.lowlevel.checkpoint()


class Patient(Flood):
    """A ``Flood`` that stays open after its burst, so that it receives all the answers."""

    def __init__(self, frames: Sequence[bytes]) -> None:
        super().__init__(frames)
        self.is_answered = trio.Event()

    def send(self, frame: bytes) -> None:
        super().send(frame)
        self.is_answered.set()

    async def receive(self) -> Sequence[bytes]:
        return await super().receive() if self._frames else await trio.sleep_forever()


@pytest.mark.parametrize("reads_at_once", [True, False])
def test_the_service_yields_to_the_event_loop_between_large_answers(
    reads_at_once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a few clients that each request 200 MiB could block a leader until it loses its leadership."""
    monkeypatch.setattr("tauraft.server.service.requests.encode_direct_answer", lambda *arguments: bytes(1 << 20))

    async def story() -> None:
        async with world() as here, trio.open_nursery() as nursery:
            count = MESSAGES_A_SLICE // 2
            asks = [Ask(number, "stale", encode_message(Count("a")), 0) for number in range(1, count + 1)]
            client = Patient([encode(ask) for ask in asks])
            client.has_room = reads_at_once
            nursery.start_soon(here.service.serve_stream, client)
            if not reads_at_once:
                await trio.testing.wait_all_tasks_blocked()
                client.has_room = True
            await client.is_answered.wait()
            seen = set()
            while client.answers < count:
                await trio.lowlevel.checkpoint()
                seen.add(client.answers)
            assert len(seen) > count // 2
            nursery.cancel_scope.cancel()

    run_on_virtual_clock(story)


class Greedy(Flood):
    """A client that submits commands endlessly, and counts how many of its frames the service has read."""

    def __init__(self) -> None:
        super().__init__(())
        self.read = 0
        self._session = 0

    def send(self, frame: bytes) -> None:
        told = decode_to_client(frame)
        if isinstance(told, Opened):
            self._session = told.session

    async def receive(self) -> Sequence[bytes]:
        await trio.lowlevel.checkpoint()
        if not self._session:
            await trio.sleep(0.1)
            return [encode(Open(b"greedy", sha256(b"secret").digest(), 10 * SECOND_NS))]
        self.read += 1
        if self.read == 1:
            return [encode(Attach(self._session, b"secret", 0))]
        return [encode(Submit(self._session, self.read, 1, 0, encode_message(Take("lock"))))]


@pytest.mark.parametrize("bound", ["MAX_UNANSWERED", "MAX_UNANSWERED_BYTES"])
def test_the_service_stops_reading_from_a_client_at_its_unanswered_limit(
    bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    most = 100 * (len(encode_message(Take("lock"))) if bound.endswith("BYTES") else 1)
    monkeypatch.setattr(pending_commands, bound, most)

    async def story() -> None:
        async with world() as here, trio.open_nursery() as nursery:
            await attached(here)
            await here.do(Take("lock"))
            greedy = Greedy()
            nursery.start_soon(here.service.serve_stream, greedy)
            await trio.sleep(5)
            read = greedy.read
            assert 100 < read < 110
            assert await here.do(Add("a")) == 1, "others go on"
            for _ in range(5):
                await here.do(Give("lock"))
            await trio.sleep(1)
            assert read < greedy.read < read + 10, "about as many as were answered"
            nursery.cancel_scope.cancel()

    run_on_virtual_clock(story)


@pytest.mark.virtual_clock
async def test_a_clients_sql_queries_are_limited_and_cancelled_on_disconnect() -> None:
    async with world() as here:
        running: list[str] = []

        async def call(method: str, arguments: dict[str, Any]) -> Any:
            if arguments["query"] == "short":
                return "told"
            running.append(arguments["query"])
            try:
                await trio.sleep_forever()
            finally:
                running.remove(arguments["query"])

        here.replica.call = call  # type: ignore[method-assign]
        greedy, other = Heard(), Heard()
        link = here.service.connect_local(greedy)
        for number in range(1, 60):
            link.send(Call(number, "sql", {"query": "endless", "timeout": 1e300 if number % 2 else 5.0}))
        await trio.sleep(1)
        assert len(running) == MAX_SQL_QUERIES // 2
        here.service.connect_local(other).send(Call(1, "sql", {"query": "short"}))
        await trio.sleep(1)
        assert [type(message) for message in other.messages] == [Response]
        await trio.sleep(10)
        refused = [errors.decode(message.error) for message in greedy.messages if isinstance(message, Failed)]
        assert refused and {type(error) for error in refused} == {errors.Overloaded}
        link.close()
        await trio.sleep(1)
        assert not running


@pytest.mark.parametrize("what", ["call", "query"])
def test_a_repeatedly_failing_request_logs_one_traceback(
    what: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise a client in a retry loop would fill the disk with tracebacks."""

    async def story() -> None:
        async with world() as here:

            async def call(method: str, arguments: dict[str, Any]) -> Any:
                return len(arguments["name"])

            def answer(query: Any, now_ns: int) -> Any:
                raise ValueError("this was not foreseen")

            monkeypatch.setattr(here.replica, "call", call)
            monkeypatch.setattr(here.replica, "answer", answer)
            heard = Heard()
            link = here.service.connect_local(heard)
            for number in range(1, 50):
                link.send(
                    Call(number, "status", {"name": 5})
                    if what == "call"
                    else Ask(number, "stale", encode_message(Count("a")), 0)
                )
            await trio.sleep(1)
            assert [type(message) for message in heard.messages] == [Failed] * 49

    run_on_virtual_clock(story)
    assert len([record for record in caplog.records if record.exc_info]) == 1


@pytest.mark.virtual_clock
async def test_unanswered_commands_are_swept_in_bounded_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_commands, "SWEPT_AT_ONCE", 10)
    async with world() as here:
        await attached(here)
        here.replica.lose_proposals = 1
        results = [here.begin(Add("a"), waits=False) for _ in range(55)]
        await trio.sleep(0.01)
        looked, stored = Counter[float](), here.replica.stored

        def counted(session: int, sequence: int) -> Outcome | StoredState:
            looked[trio.current_time()] += 1
            return stored(session, sequence)

        monkeypatch.setattr(here.replica, "stored", counted)
        assert sorted([await result.value() for result in results]) == list(range(1, 56))
        assert max(looked.values()) == 10


@pytest.mark.virtual_clock
async def test_a_client_with_too_many_attaches_waiting_for_a_lagging_replica_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No reply can refuse an ``Attach``, so the client would otherwise wait for an answer until its session expired."""
    monkeypatch.setattr("tauraft.server.service.requests.MAX_PENDING", 4)  # one client gets half
    async with world() as here:
        here.replica.committed = 100
        heard = Heard()
        link = here.service.connect_local(heard)
        for _ in range(3):
            assert not heard.closed
            link.send(Attach(7, b"secret", 100))
            await trio.testing.wait_all_tasks_blocked()
        assert "too many" in heard.closed


async def test_finished_sql_queries_take_no_memory_while_their_client_stays_connected() -> None:
    limits, counts = SqlLimits(), []
    for _ in range(3):
        await limits.run("client", {}, trio.lowlevel.checkpoint)
        counts.append(count_objects(limits))
    assert counts[-1] == counts[0]


@pytest.mark.virtual_clock
async def test_a_client_that_opens_too_many_sessions_at_once_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.server.service.session_changes.MAX_OPENING", 4)  # one client gets half
    async with world(only_reads=True) as here:
        here.replica.lose_leader()
        heard = Heard()
        link = here.service.connect_local(heard)
        for nonce in (b"1", b"2", b"3"):
            assert not heard.closed
            link.send(Open(nonce, b"hash", 10 * SECOND_NS))
            await trio.testing.wait_all_tasks_blocked()
        assert "too many sessions" in heard.closed


@pytest.mark.virtual_clock
async def test_a_query_is_refused_if_too_many_wait_for_their_client_to_read(
    monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    monkeypatch.setattr("tauraft.server.service.connections.MAX_HELD_BYTES", 200)  # enough for one query
    async with world() as here:
        client, frames = Patient([encode(Ask(number, "stale", encode_message(Count("a")), 0)) for number in (1, 2)]), []
        client.has_room, client.send = False, frames.append
        nursery.start_soon(here.service.serve_stream, client)
        await trio.testing.wait_all_tasks_blocked()
        [failed] = map(decode_to_client, frames)
        assert failed.request == 2 and isinstance(errors.decode(failed.error), errors.Overloaded)
