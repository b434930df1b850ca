"""The options for libp2p are checked before anything starts. These tests also run where py-libp2p is not installed."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft import config
from tauraft.addresses import reachable, split_address
from tauraft.errors import InvalidOption

LOOPBACK = ["127.0.0.1:0"]
HOST = object()


@pytest.mark.parametrize(
    ("kind", "options"),
    [("Cluster", {"host": HOST}), ("Cluster", {"libp2p": LOOPBACK}), ("AsyncClient", {"host": HOST})],
)
def test_without_py_libp2p_the_options_name_the_extra(kind: str, options: dict[str, Any], monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "libp2p", None)
    with pytest.raises(InvalidOption, match=r"pip install .*\[libp2p\]"):
        getattr(tauraft, kind)("/raft/app", **options)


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
    monkeypatch.setattr(config, "_require_libp2p", lambda where: None)
    with pytest.raises(InvalidOption, match=message):
        config.cluster_options("/raft/app", options)


def test_a_client_uses_either_a_host_or_a_data_directory(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(config, "_require_libp2p", lambda where: None)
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
