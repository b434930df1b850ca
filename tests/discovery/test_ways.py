"""Tests how the values of ``discovery=`` are parsed, and which discoverers a node creates from them."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tauraft.discovery.discovery import OwnNode
from tauraft.discovery.registry import Ways, check_way, leads_elsewhere
from tauraft.errors import DataDirectoryError


def discoverers(*wanted: str, peers: tuple[str, ...] = ()) -> list[str]:
    transport: Any = SimpleNamespace(serve=lambda protocol, handler: None)
    ways = Ways(wanted, peers, OwnNode(transport, cast(Any, None), may_join=lambda *_: True, runs=lambda _: True))
    return [one.name for one in ways.discoverers("/raft/ways", [])]


@pytest.mark.parametrize(
    ("way", "meant"),
    [
        ("local", "local"),
        ("dns", "dns"),
        ("dns:app.internal", "dns:app.internal"),
        ("dns:app.internal:4001", "dns:app.internal:4001"),
        ("rendezvous:10.0.0.5:4001", "rendezvous:/ip4/10.0.0.5/tcp/4001"),
        ("acme.dns", "acme.dns"),
    ],
)
def test_check_way_accepts_and_normalizes_each_discovery_method(way: str, meant: str) -> None:
    assert check_way(way) == meant


@pytest.mark.parametrize(
    ("way", "says"),
    [
        ("multicast", "there is no discoverer 'multicast'"),
        ("local:here", "there is no discoverer 'local:here'"),
        ("rendezvous", "'rendezvous:HOST:PORT'"),
        ("rendezvous:10.0.0.5", "has no port"),
        ("rendezvous:0.0.0.0:4001", "can only be used for listening"),
        ("dns:", "not of the form dns:NAME"),
        ("dns:10.0.0.5:4001", "contains an IP address instead of a host name"),
    ],
)
def test_check_way_explains_an_invalid_discovery_method(way: str, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        check_way(way)


def test_leads_elsewhere_selects_the_methods_that_search_other_hosts() -> None:
    ways = ["local", "lan", "dns", "dns:localhost:4001", "dns:db:4001", "rendezvous:/ip4/127.0.0.1/tcp/1", "acme.dns"]
    assert list(filter(leads_elsewhere, ways)) == ["lan", "dns", "dns:db:4001"]


def test_a_node_creates_a_discoverer_for_each_configured_built_in_method(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    wanted = ("local", "dns:db:4001", "rendezvous:/ip4/10.0.0.5/tcp/4001", "acme.dns")  # "acme.dns" is left to a plugin
    assert discoverers(*wanted, peers=("/ip4/10.0.0.6/tcp/4001",)) == ["peers", "local", "dns", "rendezvous"]


def test_local_discovery_without_a_usable_state_directory_needs_peers(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "file" / "state"))
    assert discoverers("local", peers=("/ip4/127.0.0.1/tcp/4001",)) == ["peers"]
    with pytest.raises(DataDirectoryError, match="set TAURAFT_STATE_DIR, or list the other nodes in peers="):
        discoverers("local")
