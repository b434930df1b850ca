"""The options for libp2p are checked before anything starts. These tests also run where py-libp2p is not installed."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft import config
from tauraft.config import parsers
from tauraft.errors import InvalidOption
from tauraft.util.addresses import as_seen, meant_peer_id, reachable, split_address

LOOPBACK = ["127.0.0.1:0"]
HOST = object()


@pytest.mark.parametrize(
    ("kind", "options"),
    [("Cluster", {"host": HOST}), ("Cluster", {"libp2p": LOOPBACK}), ("AsyncClient", {"host": HOST})],
)
def test_without_py_libp2p_the_error_gives_the_manuals_commands(
    kind: str, options: dict[str, Any], monkeypatch
) -> None:
    monkeypatch.setitem(sys.modules, "libp2p", None)
    with pytest.raises(InvalidOption, match=r"pip install .*\[libp2p\]") as raised:
        getattr(tauraft, kind)("/raft/app", **options)
    page = (Path(__file__).parents[2] / "docs/integrations/libp2p.md").read_text(encoding="utf-8")
    assert set(re.findall(r"`(.+?)`", str(raised.value))) == set(re.findall(r"(?m)^\$ (pip .+)", page))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"host": HOST, "listen": LOOPBACK}, "listen= and host= cannot be used together"),
        ({"host": HOST, "libp2p": LOOPBACK}, "libp2p= and host= cannot be used together"),
        ({"libp2p": LOOPBACK, "listen": LOOPBACK}, "listen= and libp2p= cannot be used together"),
        ({"libp2p": ["0.0.0.0:4001"]}, "anyone there could join"),
        ({"libp2p": ["/ip4/127.0.0.1/udp/4001/quic-v1"]}, "must have the form"),
        ({"host_discovery": HOST}, "needs host="),
        ({"host": HOST, "discovery": ["rendezvous:127.0.0.1:4001"]}, "cannot be used with host=; use peers="),
    ],
)
def test_options_that_contradict_each_other_are_refused(options: dict[str, Any], message: str, monkeypatch) -> None:
    monkeypatch.setattr(parsers, "_require_libp2p", lambda where: None)
    with pytest.raises(InvalidOption, match=message):
        config.cluster_options("/raft/app", options)


def test_a_client_uses_either_a_host_or_a_data_directory(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(parsers, "_require_libp2p", lambda where: None)
    with pytest.raises(InvalidOption, match="data_dir= and host= cannot be used together"):
        config.client_options("/raft/app", {"host": HOST, "data_dir": tmp_path})


def test_the_environment_cannot_name_a_host(monkeypatch) -> None:
    monkeypatch.setenv("TAURAFT_HOST", "db1")
    with pytest.raises(InvalidOption, match="no such option"):
        tauraft.Cluster("/raft/app")


def test_the_addresses_of_other_libp2p_transports_are_understood() -> None:
    relayed = "/ip4/10.0.0.1/tcp/4001/p2p/Relay/p2p-circuit"
    assert [split_address(relayed), split_address(f"{relayed}/p2p/Peer")] == [(relayed, None), (relayed, "Peer")]
    assert reachable(["/ip4/0.0.0.0/udp/1/quic-v1"], lambda: ["10.0.0.2"]) == ("/ip4/10.0.0.2/udp/1/quic-v1",)


PEER_ID = "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N"
CID = "bafzbeie5745rpv2m6tjyuugywy4d5ewrqgqqhfnf445he3omzpjbx5xqxe"  # the same id, in the peer id specification


@pytest.mark.parametrize(
    "place",
    [
        "/ip4/10.0.0.1/tcp/4001",
        "/dns4/db1.internal/tcp/443/tls/sni/db1.internal/ws",
        "/ip6/fd00::1/udp/4001/quic-v1",
        "/ip4/10.0.0.1/tcp/4001/p2p/Relay/p2p-circuit",
    ],
)
@pytest.mark.parametrize("suffix", [f"/p2p/{PEER_ID}", f"/p2p/{CID}", f"/ipfs/{PEER_ID}"])
def test_a_client_on_a_host_accepts_the_addresses_of_libp2p_programs(place: str, suffix: str, monkeypatch) -> None:
    monkeypatch.setattr(parsers, "_require_libp2p", lambda where: None)
    options = config.client_options("/raft/app", {"host": HOST, "addresses": [place + suffix]})
    assert options.addresses == (f"{place}/p2p/{PEER_ID}",)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"addresses": [f"/ip4/10.0.0.1/tcp/1/ws/p2p/{PEER_ID}"]}, "together with host="),
        ({"addresses": ["/ip4/10.0.0.1/tcp/1/ws"], "host": HOST}, "add /p2p/ID"),
        ({"addresses": [f"/ip4/10.0.0/tcp/1/ws/p2p/{PEER_ID}"], "host": HOST}, "not a valid IPv4 address"),
        ({"addresses": [f"/ip4/0.0.0.0/tcp/1/ws/p2p/{PEER_ID}"], "host": HOST}, "only be used for listening"),
    ],
)
def test_an_address_that_cannot_be_dialled_is_refused(options: dict[str, Any], message: str, monkeypatch) -> None:
    monkeypatch.setattr(parsers, "_require_libp2p", lambda where: None)
    with pytest.raises(InvalidOption, match=message):
        config.client_options("/raft/app", options)


@pytest.mark.parametrize("name", ["", "b", "k", "k-1", "berlin", "kafka-1", "bü", CID[:-2], PEER_ID])
def test_a_name_that_is_not_a_cid_is_left_as_it_is(name: str) -> None:
    assert meant_peer_id(name) == name


def test_the_source_address_of_a_peer_is_combined_with_its_own_transports() -> None:
    told = ["/ip4/127.0.0.1/udp/1/quic-v1/p2p/Peer", "/ip4/10.0.0.9/tcp/2/p2p/Relay/p2p-circuit/p2p/Peer"]
    assert as_seen(told, "10.0.0.2") == ("/ip4/10.0.0.2/udp/1/quic-v1", told[1])
