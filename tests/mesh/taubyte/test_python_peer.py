"""A stock py-libp2p peer uses a cluster through Taubyte's commands."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from libp2p.custom_types import TProtocol
from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID, InsecureTransport

import tauraft
from tauraft.hookspecs import hookimpl
from tauraft.keys import Key, Rank
from tauraft.limits import MAX_VALUE_BYTES
from tauraft.server.mesh.taubyte.gateway import SESSION_LABEL
from tests.mesh.hosts import create_new_key_pair, host_in_thread, stock_host
from tests.mesh.taubyte.peer import NAMESPACE, TIMEOUT_S, Peer, request, sealed
from tests.polling import wait_until

pytestmark = pytest.mark.slow

KEY = bytes(range(32))
CLIENT_KEY = Key(Rank.MEMBER, KEY).derive(Rank.CLIENT).secret
OPERATOR_KEY = Key(Rank.MEMBER, KEY).derive(Rank.OPERATOR).secret
SUCCESS = {"success": True}
BARRIER = {"barrier": 30 * 10**9}
PATIENT = {"timeout": 30_000.0}


class Policy:
    """Refuses the (rank, action) pairs in ``refused``, and records the authorization checks for ``peer_id``."""

    def __init__(self, peer_id: str) -> None:
        self.peer_id = peer_id
        self.refused: set[tuple[str, str]] = set()
        self.asked: set[tuple[str, str]] = set()

    @hookimpl
    def tauraft_authorize(self, peer: str, action: str, rank: str) -> bool:
        if peer == self.peer_id:
            self.asked.add((rank, action))
        return (rank, action) not in self.refused


def node(**options: Any) -> tauraft.Cluster:
    defaults = {"libp2p": ["127.0.0.1:0"], "storage": "memory", "force_bootstrap": True, "timeout": TIMEOUT_S}
    return tauraft.Cluster(NAMESPACE, **defaults | options)


@pytest.fixture(scope="module")
def plain() -> Iterator[tauraft.Cluster]:
    with node(insecure=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def guarded(peer: Peer) -> Iterator[tuple[tauraft.Cluster, Policy]]:
    policy = Policy(peer.id)
    with node(encryption_key=KEY, plugins=[policy]) as cluster:
        yield cluster, policy


@pytest.fixture
def keyed(guarded: tuple[tauraft.Cluster, Policy]) -> tauraft.Cluster:
    return guarded[0]


@pytest.fixture
def policy(guarded: tuple[tauraft.Cluster, Policy]) -> Iterator[Policy]:
    guarded[1].asked.clear()
    yield guarded[1]
    guarded[1].refused.clear()


# The commands.


@pytest.mark.parametrize("key", [None, KEY, OPERATOR_KEY, CLIENT_KEY], ids=["no key", "member", "operator", "client"])
def test_a_peer_sets_gets_lists_and_deletes_a_key(peer: Peer, plain, keyed, key: bytes | None) -> None:
    cluster = plain if key is None else keyed
    assert peer.command(cluster, "set", {"key": "round/é", "value": b"\x00\xff", **PATIENT}, key) == SUCCESS
    assert cluster.get("round/é") == b"\x00\xff"
    for barrier in {}, BARRIER:
        assert peer.command(cluster, "get", {"key": "round/é", **barrier}, key) == {"value": b"\x00\xff", "found": True}
    assert peer.command(cluster, "keys", {"prefix": "round/"}, key) == {"keys": ["round/é"]}
    for _ in range(2):
        assert peer.command(cluster, "delete", {"key": "round/é", **PATIENT}, key) == SUCCESS
    assert peer.command(cluster, "get", {"key": "round/é"}, key) == {"value": None, "found": False}
    assert peer.command(cluster, "keys", {"prefix": "round/"}, key) == {"keys": []}


@pytest.mark.parametrize(("value", "stored"), [("é", "é".encode()), (b"", b"")])
def test_a_value_may_be_text_or_empty(peer: Peer, plain, value: Any, stored: bytes) -> None:
    assert peer.command(plain, "set", {"key": "value", "value": value, **PATIENT}) == SUCCESS
    assert peer.command(plain, "get", {"key": "value"}) == {"value": stored, "found": True}


def test_the_first_command_of_a_peer_may_set_the_largest_value(keyed) -> None:
    value = os.urandom(MAX_VALUE_BYTES)
    with host_in_thread("newcomer") as running:
        assert Peer(*running).command(keyed, "set", {"key": "large", "value": value, **PATIENT}, KEY) == SUCCESS
        assert Peer(*running).command(keyed, "get", {"key": "large"}, KEY)["value"] == value


def test_a_peer_that_writes_too_much_before_it_reads_is_told_why(peer: Peer, plain) -> None:
    answer = peer.command(plain, "set", {"key": "huge", "value": bytes(2 * MAX_VALUE_BYTES)})
    assert (answer["code"], plain.get("huge")) == ("too-large", None)


def test_keys_lists_all_pages_or_refuses(peer: Peer, plain, monkeypatch) -> None:
    names = [f"page/{number}" for number in range(5)]
    for name in names:
        plain.set(name, b"")
    monkeypatch.setattr("tauraft_plugins.kv.fsm.MAX_PAGE", 2)
    assert peer.command(plain, "keys", {"prefix": "page/"}) == {"keys": names}
    assert set(names) <= set(peer.command(plain, "keys", None)["keys"])
    monkeypatch.setattr("tauraft.server.mesh.taubyte.commands.MAX_LISTED_KEYS", 4)
    assert peer.command(plain, "keys", {"prefix": "page/"})["code"] == "too-large"


@pytest.mark.parametrize(
    ("name", "body", "text"),
    [
        ("set", {"value": b"v"}, "missing or invalid key"),
        ("set", {"key": b"bad", "value": b"v"}, "missing or invalid key"),
        ("set", {"key": "bad", "value": None}, "missing or invalid value"),
        ("set", {"key": "bad", "value": 1}, "missing or invalid value"),
        ("set", {"key": "bad", "value": b"v", "timeout": "5s"}, "invalid timeout"),
        ("set", {"key": "", "value": b"v"}, "key"),
        ("set", {"key": "k" * 513, "value": b"v"}, "512"),
        ("keys", {"prefix": 1}, "invalid prefix"),
        *[
            ("get", {"key": "bad", "barrier": barrier}, "invalid barrier")
            for barrier in (0, -1, 30 * 10**9 + 1, "1", True, None, float("nan"))
        ],
        ("frobnicate", {}, "not registered"),
    ],
)
def test_an_invalid_command_is_refused_with_its_reason(peer: Peer, plain, name: str, body: Any, text: str) -> None:
    answer = peer.command(plain, name, body)
    assert text in answer["error"]
    assert (answer["outcome"], plain.get("bad")) == ("not-applied", None)


@pytest.mark.parametrize("name", ["joinVoter", "exportFSM", "healAck"])
def test_a_taubyte_node_cannot_join_or_merge(peer: Peer, keyed, name: str) -> None:
    answer = peer.command(keyed, name, {"peer": peer.id, "timeout": 5000.0}, KEY)
    assert "a Taubyte node cannot join" in answer["error"]
    assert "no leader" not in answer["error"]
    assert len(keyed.members()) == 1


def test_many_commands_at_once_all_succeed(keyed) -> None:
    names = [f"burst/{number:02}" for number in range(40)]
    with host_in_thread("busy") as running, ThreadPoolExecutor(len(names)) as threads:
        busy = Peer(*running)
        assert "error" in busy.command(keyed, "get", {})  # connects, but leaves the peer unauthenticated
        answers = threads.map(
            lambda name: busy.command(keyed, "set", {"key": name, "value": b"", **PATIENT}, KEY), names
        )
        assert list(answers) == [SUCCESS] * len(names)
    assert keyed.keys("burst/") == names


def test_the_gateway_opens_its_session_when_needed_and_replaces_a_lost_one(peer: Peer) -> None:
    def sessions(namespace: Any) -> list[int]:
        return [row.id for row in namespace.replica.machine.sessions if row.label == SESSION_LABEL]

    def is_written() -> bool:
        return peer.command(cluster, "set", {"key": "k", "value": b"v", **PATIENT}) == SUCCESS

    with node(insecure=True) as cluster:
        in_engine = partial(cluster._caller.look, timeout=None)
        assert in_engine(sessions) == []
        assert is_written()
        [first] = in_engine(sessions)
        in_engine(lambda namespace: namespace.service._changes.close_once(first))
        wait_until(lambda: first not in in_engine(sessions), "the session ends")
        assert is_written()
        assert len(in_engine(sessions)) == 1


# Keys and authorization.


@pytest.mark.parametrize("key", [None, b"w" * 32], ids=["no key", "wrong key"])
@pytest.mark.parametrize("name", ["set", "delete", "get", "keys", "exchangePeers", "clusterInfo", "joinVoter"])
def test_a_peer_without_the_key_changes_and_learns_nothing(peer: Peer, keyed, name: str, key: bytes | None) -> None:
    keyed.set("secret", b"kept")
    body = {"key": "secret", "value": b"changed"} if name == "set" else {"key": "secret"}
    answer = peer.command(keyed, name, body, key)
    assert (answer["code"], set(answer)) == ("wrong-key", {"error", "code", "outcome"})
    assert keyed.get("secret") == b"kept"


def test_a_replayed_write_changes_nothing(peer: Peer, keyed) -> None:
    frame = request("set", sealed(KEY, {"key": "replay", "value": b"old", **PATIENT}))
    assert "error" not in peer.send(keyed, frame)
    keyed.set("replay", b"new")
    assert peer.send(keyed, frame)["code"] == "replayed"
    assert keyed.get("replay") == b"new"


@pytest.mark.parametrize("fields", [{"value": b"v"}, BARRIER], ids=["set", "get"])
def test_the_body_of_another_command_deletes_nothing(peer: Peer, keyed, fields: dict[str, Any]) -> None:
    keyed.set("renamed", b"kept")
    assert peer.command(keyed, "delete", {"key": "renamed", **fields}, KEY)["code"] == "invalid-command"
    assert keyed.get("renamed") == b"kept"


def test_a_rank_that_may_only_read_cannot_write(peer: Peer, keyed, policy: Policy) -> None:
    keyed.set("ranked", b"kept")
    policy.refused = {("client", "submit:tauraft.kv/Put"), ("client", "submit:tauraft.kv/Delete")}
    assert peer.command(keyed, "get", {"key": "ranked"}, CLIENT_KEY)["value"] == b"kept"
    assert peer.command(keyed, "set", {"key": "ranked", "value": b"v"}, CLIENT_KEY)["code"] == "not-authorized"
    assert peer.command(keyed, "delete", {"key": "ranked"}, CLIENT_KEY)["code"] == "not-authorized"
    assert keyed.get("ranked") == b"kept"
    assert peer.command(keyed, "delete", {"key": "ranked", **PATIENT}, OPERATOR_KEY) == SUCCESS


@pytest.mark.parametrize(
    ("name", "action"),
    [
        ("get", "commands"),
        ("clusterInfo", "commands"),
        ("get", "query:tauraft.kv/Get"),
        ("keys", "query:tauraft.kv/Keys"),
        ("clusterInfo", "call:status"),
        ("exchangePeers", "call:status"),
    ],
)
def test_reads_are_authorized_for_the_sender(peer: Peer, keyed, policy: Policy, name: str, action: str) -> None:
    policy.refused = {("operator", action)}
    assert peer.command(keyed, name, {"key": "k"}, OPERATOR_KEY)["code"] == "not-authorized"
    assert ("operator", action) in policy.asked


def test_without_a_key_only_listed_peers_are_served(peer: Peer) -> None:
    with node(insecure=True, allow=[peer.id]) as cluster, host_in_thread("unlisted") as running:
        assert peer.command(cluster, "set", {"key": "k", "value": b"listed", **PATIENT}) == SUCCESS
        assert Peer(*running).command(cluster, "set", {"key": "k", "value": b"v"})["code"] == "not-authorized"
        assert cluster.get("k") == b"listed"


def test_a_connection_on_which_peer_ids_can_be_forged_is_refused() -> None:
    async def send(address: str) -> dict[str, Any]:
        pair = create_new_key_pair()
        plaintext = {TProtocol(PLAINTEXT_PROTOCOL_ID): InsecureTransport(pair)}
        async with stock_host("plaintext", key_pair=pair, sec_opt=plaintext) as host:
            return await Peer(host, None).exchange(address, NAMESPACE, request("set", {"key": "k", "value": b"v"}))

    with host_in_thread("application") as (host, _), node(libp2p=(), host=host, insecure=True) as cluster:
        assert trio.run(send, cluster.addresses[0])["code"] == "not-secured"
        assert cluster.get("k") is None


# Several members.


@contextmanager
def three_members(directory: Path, policies: list[Policy]) -> Iterator[list[tauraft.Cluster]]:
    with ExitStack() as stack:
        members: list[tauraft.Cluster] = []
        for number, policy in enumerate(policies):
            joining = {"peers": members[0].addresses, "force_bootstrap": False, "expect": 3} if members else {}
            options = {"data_dir": directory / str(number), "storage": "segment", "discovery": [], **joining}
            members.append(stack.enter_context(node(encryption_key=KEY, plugins=[policy], **options)))
        wait_until(lambda: [one.role for one in members[0].members()] == ["voter"] * 3, "all vote", timeout_s=TIMEOUT_S)
        yield members


def test_any_member_serves_a_peer_and_only_local_reads_work_without_a_majority(peer: Peer, tmp_path: Path) -> None:
    send = partial(peer.command, key=CLIENT_KEY)
    policies = [Policy(peer.id) for _ in range(3)]
    with three_members(tmp_path, policies) as members:
        authorizers = []
        for number, member in enumerate(members):
            for policy in policies:
                policy.asked.clear()
            assert send(member, "set", {"key": "k", "value": bytes([number]), **PATIENT}) == SUCCESS
            authorizers.append(sum(("client", "submit:tauraft.kv/Put") in policy.asked for policy in policies))
            assert send(members[number - 1], "get", {"key": "k", **BARRIER})["value"] == bytes([number])
        # The leader also authorized the original peer, and not the member that forwarded the command.
        assert max(authorizers) >= 2

        first, last, ids = members[0], members[1], {member.peer_id for member in members}
        wait_until(lambda: send(last, "clusterInfo", {})["leader"] in ids, "a leader is named", timeout_s=TIMEOUT_S)
        info = send(last, "clusterInfo", {})
        assert (info["nodeID"], info["memberCount"]) == (last.peer_id, 3)
        assert 1 <= info["term"] < info["lastIndex"]
        told = send(last, "exchangePeers", {"start": 1, "seenAt": {peer.id: 0}})
        assert told["seenAt"] == dict.fromkeys(ids, 0)
        assert 10**12 < told["start"] < 10**13  # milliseconds

        first.close()
        members[2].close()
        assert send(last, "get", {"key": "k"})["value"] == b"\x02"
        assert send(last, "keys", {}) == {"keys": ["k"]}
        assert send(last, "get", {"key": "k", "barrier": 1})["code"] in ("no-leader", "unavailable")
        assert send(last, "delete", {"key": "k", "timeout": 1})["code"] in ("no-leader", "unavailable")
        last.close(timeout=0)
