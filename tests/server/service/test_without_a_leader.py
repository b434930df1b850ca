"""Tests what a client is told by a replica that has no leader, and by a node that is not serving yet."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import msgpack
import pytest
import trio
import trio.testing

from tauraft import errors
from tauraft.client.links.connector import Dialer, LinkFailed
from tauraft.config import cluster_options
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.node.failures import only
from tauraft.node.namespace import Namespace
from tauraft.protocol import Failed, Hello, LeaderIs, Link, LinkUser, Open, decode_to_client, encode
from tauraft.server.replica import LeaderInfo, Suspension
from tests.async_tests import run_on_virtual_clock
from tests.server.service.connected_session import Result, World, attached, world
from tests.server.service.memory_replica import Add, Count, S

WAITING = "waiting: 1 of 3 members running (host2, host3 not reachable)"


@pytest.mark.virtual_clock
async def test_a_client_that_only_reads_is_served_without_a_leader_and_leaves_no_session() -> None:
    async with world(only_reads=True) as here:
        here.replica.leader = None
        await attached(here)
        here.replica.counts["hits"] = 7
        answer = Result()
        here.session.ask(encode_message(Count("hits")), consistency="linearizable", timeout_ns=S, done=answer.done)
        assert await answer.value() == 7
        with pytest.raises(errors.InvalidArgument, match="read-only"):
            here.begin(Add("hits"))
        await trio.sleep(60)
        assert here.session.is_attached and not here.replica.sessions
        closed = trio.Event()
        here.session.close(closed.set)
        assert closed.is_set(), "there is nobody to ask"


def test_the_reason_for_having_no_leader_is_sent_to_clients_and_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story() -> None:
        async with world() as here:
            await attached(here)
            replica, service = here.replica, here.service
            replica.leader, replica.unavailable_reason = None, WAITING
            service.leader_changed(None)
            query = Result()
            here.session.ask(
                encode_message(Count("hits")), consistency="linearizable", timeout_ns=3 * S, done=query.done
            )
            with pytest.raises(errors.NoLeader, match="1 of 3 members running"):
                await query.value()
            replica.unavailable_reason = WAITING.replace(
                "1", "2"
            )  # clients see each new reason, but not all are logged
            await trio.sleep(5)
            assert here.session.why_not_served[1] == replica.unavailable_reason
            replica.leader, replica.unavailable_reason = LeaderInfo("A", ()), ""
            service.leader_changed(replica.leader)
            await trio.sleep(5)
            assert here.session.why_not_served == ("", "")

    run_on_virtual_clock(story)
    said = [record.getMessage() for record in caplog.records if record.name == "tauraft.command_service"]
    assert [WAITING in said[0], "has a leader again" in said[1], len(said)] == [True, True, 2]


def test_a_node_with_a_full_disk_reports_the_disk_and_not_a_missing_leader(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story() -> None:
        async with world() as here:
            await attached(here)
            here.replica.suspension = Suspension("the disk of this replica is full", True)
            here.replica.unavailable_reason = here.replica.suspension.reason
            here.replica.lose_leader()
            await trio.sleep(30)
            assert "disk of this replica is full" in here.session.why_not_served[1]

    run_on_virtual_clock(story)
    assert not [record for record in caplog.records if "no leader" in record.getMessage()]


class FromElsewhere:
    """The stream of a client on another host that tries to open a session."""

    peer_id, rank, is_local = "B", Rank.MEMBER, False

    def __init__(self) -> None:
        self.sent: list[bytes] = []

    def send(self, frame: bytes) -> None:
        self.sent.append(frame)

    async def receive(self) -> list[bytes]:
        await trio.lowlevel.checkpoint()
        return [encode(Hello(1, "", "host", 1)), encode(Open(b"nonce", b"hash", 10 * S))]


def test_remote_clients_get_the_full_disk_error_without_warnings_in_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story() -> None:
        async with world() as here:
            await attached(here)
            here.replica.suspension = Suspension("the disk of this replica is full", True)
            for _ in range(10):
                stream = FromElsewhere()
                with trio.fail_after(10):
                    await here.service.serve_stream(cast(Any, stream))
                (said,) = map(decode_to_client, stream.sent)
                assert isinstance(said, Failed) and b"disk of this replica is full" in said.error

    run_on_virtual_clock(story)
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


class Lacking:
    """A dialer that fails with ``PluginMissing`` until ``is_installed`` is set."""

    has_choice = False

    def __init__(self, dialer: Dialer) -> None:
        self.dialer, self.is_installed = dialer, False

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        if self.is_installed:
            return await self.dialer.dial(user, leader, nursery)
        raise LinkFailed("lacks it", errors.PluginMissing("this cluster runs acme.turns version 2"))


@pytest.mark.parametrize("waits", [True, False])
def test_a_connector_waits_for_a_missing_plugin_or_raises_as_configured(waits: bool) -> None:
    async def story() -> None:
        made = World(None)
        made.connector.dialer = lacking = Lacking(made.dialer)
        made.connector._waits_for_plugins = waits
        async with trio.open_nursery() as nursery:
            nursery.start_soon(made.replica.run)
            nursery.start_soon(made.service.run)
            nursery.start_soon(made.connector.run)
            await trio.sleep(60)
            lacking.is_installed = True
            await attached(made)
            nursery.cancel_scope.cancel()

    if waits:
        run_on_virtual_clock(story)
    else:
        with pytest.raises(BaseExceptionGroup) as told:
            run_on_virtual_clock(story)
        assert isinstance(only(told.value), errors.PluginMissing)


def test_a_connector_that_waits_for_plugins_uses_a_node_that_lacks_one_but_answers() -> None:
    async def story() -> None:
        made = World(None)
        made.connector._start_error = lambda: errors.PluginMissing("its snapshot has acme.turns version 2")
        made.connector._waits_for_plugins = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(made.replica.run)
            nursery.start_soon(made.service.run)
            nursery.start_soon(made.connector.run)
            with trio.fail_after(60):
                await attached(made)
            nursery.cancel_scope.cancel()

    run_on_virtual_clock(story)


def test_a_client_of_a_forming_node_gets_the_reason_and_is_disconnected() -> None:
    sent: list[bytes] = []
    node = SimpleNamespace(is_holder=True)
    namespace = Namespace(cast(Any, node), cluster_options("/raft/test", {}), None)
    namespace.note_waiting("1 of 3 expected nodes are running")

    async def story() -> None:
        with trio.fail_after(60):  # the node ends the connection; a client that keeps waiting reconnects
            await namespace.serve_local(cast(Any, SimpleNamespace(send=sent.append, peer_presence="")))

    trio.run(story, clock=trio.testing.MockClock(autojump_threshold=0))
    (said,) = map(decode_to_client, sent)
    assert isinstance(said, Failed) and not said.session
    assert "1 of 3 expected nodes are running" in msgpack.unpackb(said.error)[1]


@pytest.mark.virtual_clock
async def test_a_new_leader_is_not_logged_if_no_outage_was(caplog: pytest.LogCaptureFixture) -> None:
    async with world() as here:
        await attached(here)
        here.replica.lose_leader()
        here.replica.find_leader()
    assert "has a leader again" not in caplog.text
