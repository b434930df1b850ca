"""A client beyond a limit of its member gets an error that names the limit."""

from __future__ import annotations

import pytest

from tauraft.client.evidence import Greetings
from tauraft.testing.transport_suite import NAMESPACE, echo
from tauraft.transport import local_socket, sockets
from tauraft.transport.libp2p import muxer
from tauraft.transport.transport import LimitReached
from tauraft.util.addresses import split_address
from tests.transport.harnesses import Libp2pHarness
from tests.transport.local_server import NAMESPACE as LOCAL_NAMESPACE, served
from tests.transport.probes import KEY, answers, descriptors


def always(sock, spare):
    return True


@pytest.mark.parametrize("keys", [[KEY], []], ids=["key", "no-key"])
@pytest.mark.parametrize(
    ("module", "name", "value", "words"),
    [
        pytest.param(muxer, "MAX_CONNECTIONS", 0, "limit of 0 connections", id="connections"),
        pytest.param(muxer, "MAX_STREAMS", 0, "limit of 0 network clients", id="streams"),
        pytest.param(muxer, "is_among_the_last", always, "ulimit -n", id="few-descriptors"),
        pytest.param(sockets, "is_among_the_last", always, "ulimit -n", id="no-descriptors"),
    ],
)
async def test_a_full_member_names_its_limit(monkeypatch, keys, module, name, value, words):
    harness = Libp2pHarness(encryption_keys=keys)
    async with harness.start("node") as node, harness.start("client") as client:
        node.serve(NAMESPACE, echo)
        with monkeypatch.context() as patch, pytest.raises(LimitReached, match=words):
            patch.setattr(module, name, value)
            await client.connect(NAMESPACE, addresses=node.addresses)
        await answers(client, node)


async def test_a_client_without_descriptors_names_its_own_limit():
    harness = Libp2pHarness()
    async with harness.start("node") as node, harness.start("client") as client:
        with descriptors(0), pytest.raises(LimitReached, match=r"this process .*ulimit -n"):
            await client.connect(NAMESPACE, addresses=node.addresses)


async def test_a_full_node_names_its_limit_to_a_local_client(monkeypatch, tmp_path):
    monkeypatch.setattr(sockets, "is_among_the_last", always)
    greetings = Greetings(lambda: "")
    async with served(tmp_path) as (path, tasks):
        with pytest.raises(LimitReached), greetings.attempt():
            await local_socket.connect_local(path, LOCAL_NAMESPACE, tasks)
    assert "ulimit -n" in greetings.reason


@pytest.mark.parametrize("limit", ["MAX_CONNECTIONS", "MAX_STREAMS"])
async def test_a_node_that_has_not_joined_yet_reaches_a_member_that_is_full_of_clients(monkeypatch, limit):
    monkeypatch.setattr(muxer, limit, 1)
    harness = Libp2pHarness(encryption_keys=[KEY])
    async with harness.start("node") as node, harness.start("client") as client, harness.start("new") as new:
        node.serve(NAMESPACE, echo)
        new.serve(NAMESPACE, echo)
        await client.connect(NAMESPACE, addresses=node.addresses)
        await answers(new, node)


async def test_a_node_that_has_not_joined_cannot_displace_clients_with_many_connections(monkeypatch):
    monkeypatch.setattr(muxer, "MAX_CONNECTIONS", 2)
    harness = Libp2pHarness(encryption_keys=[KEY])
    async with harness.start("node") as node, harness.start("client") as client, harness.start("new") as new:
        node.serve(NAMESPACE, echo)
        new.serve(NAMESPACE, echo)
        await answers(client, node)
        for _ in range(4):
            await new._host.dial(node.peer_id, split_address(node.addresses[0])[0])
        assert client.peer_id in node.connected_peers()
