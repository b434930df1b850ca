"""Nodes join a cluster with a join token, and receive the member key in exchange. Covers: SAFETY 35."""

from __future__ import annotations

import time
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.client.links.detour import network
from tauraft.config import cluster_options
from tauraft.facade import job_host
from tauraft.keys import Invitation, Key, Rank
from tauraft.node.joining import join_tokens
from tests.cluster.nodes import Nodes
from tests.polling import wait_until

pytestmark = pytest.mark.slow

MEMBERS = Key(Rank.MEMBER, bytes(range(32)))


def token(cluster: tauraft.Cluster, *, key: Key = MEMBERS, **said: Any) -> str:
    claims = {
        "number": "one", "cluster_id": bytes.fromhex(cluster.status().cluster_id), "uses": 1,
        "expires_s": int(time.time()) + 600,
    }  # fmt: skip
    return key.invite(Invitation(**(claims | said)).encode()).encode().decode()


def tauraft_key(cluster: tauraft.Cluster, *arguments: str) -> str:
    """Run `tauraft key ARGUMENTS` through the node's data directory, and return the output."""
    target = ["-n", cluster.namespace, "--data-dir", str(cluster.options.data_dir)]
    done = CliRunner().invoke(root, [*target, "key", *arguments])
    assert done.exit_code == 0, done.output
    return done.stdout


def test_a_node_with_a_join_token_becomes_a_member_and_needs_the_token_once(nodes: Nodes, tmp_path: Path) -> None:
    (first,) = nodes.start("a", encryption_key=MEMBERS.encode())
    first.set("k", "v")
    (tmp_path / "members.key").write_bytes(MEMBERS.encode())
    told = tauraft_key(first, "invite", str(tmp_path / "members.key"))
    options = {"join_token": told.strip(), "peers": first.addresses}
    second = nodes.make("b", **options).start(timeout=30)
    assert second.get("k") == b"v" and len(first.members()) == 2
    assert (tmp_path / "b" / "members.key").stat().st_mode & 0o777 == 0o600
    second.close(10)
    tauraft_key(first, "revoke", options["join_token"])
    assert nodes.make("b", **options).start(timeout=30).get("k") == b"v"
    with pytest.raises(tauraft.TauraftError, match="it was revoked, or it has reached its limit of uses"):
        nodes.make("c", **options).start(timeout=20)
    assert len(first.members()) == 2


REFUSED = {
    "used by another": ({}, "it has reached its limit of uses"),
    "expired": ({"number": "two", "expires_s": 1}, "it has expired"),
    "of another cluster": ({"number": "two", "cluster_id": bytes(16)}, "it is for another cluster"),
    "for another node": ({"number": "two", "peer_ids": ("12D3KooWSomebodyElse",)}, "it is for other nodes"),
    "made with another key": ({"key": Key(Rank.MEMBER, bytes(32))}, "no encryption key in common"),
}


def test_a_join_token_admits_only_the_nodes_that_it_was_issued_for(nodes: Nodes) -> None:
    (first,) = nodes.start("a", encryption_key=MEMBERS.encode())
    nodes.make("b", join_token=token(first), peers=first.addresses).start(timeout=30)
    for name, (said, why) in REFUSED.items():
        with pytest.raises(tauraft.TauraftError, match=why):
            nodes.make(name.replace(" ", "-"), join_token=token(first, **said), peers=first.addresses).start(timeout=20)
    assert len(first.members()) == 2


def test_a_join_token_in_the_settings_file_is_refused_unless_the_node_has_already_joined(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (first,) = nodes.start("a", encryption_key=MEMBERS.encode())
    secret = token(first, uses=2)
    nodes.make("b", join_token=secret, peers=first.addresses).start(timeout=30).close(10)
    monkeypatch.chdir(tmp_path)
    Path("tauraft.toml").write_text(f'join_token = "{secret}"')
    assert len(nodes.make("b", peers=first.addresses).start(timeout=30).members()) == 2
    with pytest.raises(tauraft.InvalidOption, match=r"join_token is a secret.*TAURAFT_JOIN_TOKEN") as refusal:
        nodes.make("c", peers=first.addresses).start(timeout=20)
    assert secret not in str(refusal.value)


def test_a_learner_join_token_admits_a_node_that_never_votes(nodes: Nodes, tmp_path: Path) -> None:
    (first,) = nodes.start("a", encryption_key=MEMBERS.encode())
    (tmp_path / "members.key").write_bytes(MEMBERS.encode())
    # Two such nodes and the first would be three voters, before the others have even started.
    for name in ("b1", "b2"):
        told = tauraft_key(first, "invite", str(tmp_path / "members.key"), "--learner")
        learner = nodes.make(name, join_token=told.strip(), peers=first.addresses).start(timeout=30)
    others = [
        nodes.make(name, encryption_key=MEMBERS.encode(), peers=first.addresses).start(timeout=30) for name in "cd"
    ]

    def voters() -> set[str]:
        return {one.peer_id for one in first.members() if one.role == "voter"}

    wait_until(lambda: len(voters()) >= 3, "the others vote")
    assert voters() == {one.peer_id for one in (first, *others)}
    first.set("k", "v")
    assert learner.get("k") == b"v"


def test_a_join_token_is_no_client_key_and_an_invalid_or_altered_one_is_refused(nodes: Nodes) -> None:
    (first,) = nodes.start("a", encryption_key=MEMBERS.encode())
    client = nodes.keep(tauraft.Client(first.namespace, first.addresses, encryption_key=token(first).encode()))
    with pytest.raises(tauraft.TauraftError):
        client.start(timeout=4)
    with pytest.raises(tauraft.InvalidOption, match="this is not a valid join token"):
        nodes.make("b", join_token=MEMBERS.encode().decode())
    changed = token(first, uses=1).replace(Invitation("one", b"", 1, 1).number.encode().hex(), b"two".hex())
    with pytest.raises(tauraft.WrongKey):
        nodes.make("b", join_token=changed, peers=first.addresses).start(timeout=20)


def test_a_spawned_job_takes_a_detour_with_the_key_that_its_node_has_fetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    invitation = MEMBERS.invite(Invitation(number="one", cluster_id=bytes(16), uses=1, expires_s=1 << 40).encode())
    options = cluster_options("/raft/test", {"data_dir": str(tmp_path), "join_token": invitation.encode().decode()})
    join_tokens.save_keys(str(tmp_path), [MEMBERS.secret])
    monkeypatch.setattr(network, "user_key", lambda: pytest.fail("the cluster does not have the default key"))

    async def main() -> None:
        async with job_host.open_host(options) as host, host.detour.open_transport([], Random(1)) as transport:
            assert transport is not None

    trio.run(main)
