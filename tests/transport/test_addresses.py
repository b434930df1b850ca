from __future__ import annotations

import pytest

from tauraft.util.addresses import as_seen, normal, reachable

INTERFACES = ["127.0.0.1", "::1", "10.0.0.5", "172.17.0.1", "fd00::5"]


@pytest.mark.parametrize(
    ("text", "multiaddr"),
    [
        ("10.0.0.6:4001", "/ip4/10.0.0.6/tcp/4001"),
        ("0.0.0.0:0", "/ip4/0.0.0.0/tcp/0"),
        ("[fd00::6]:4001", "/ip6/fd00::6/tcp/4001"),
        ("db1:4001", "/dns/db1/tcp/4001"),
        ("db-1.internal.:4001", "/dns/db-1.internal./tcp/4001"),
        ("/ip4/10.0.0.6/tcp/4001", "/ip4/10.0.0.6/tcp/4001"),
        ("/dns4/db1.internal/tcp/4001/p2p/12D3KooWx", "/dns4/db1.internal/tcp/4001/p2p/12D3KooWx"),
    ],
)
def test_host_port_addresses_are_normalized_to_multiaddrs(text: str, multiaddr: str) -> None:
    assert normal(text) == multiaddr


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("10.0.0.6", "has no port"),
        ("10.0.0.6:", "the port must be a number"),
        ("10.0.0.6:65536", "the port must be a number"),
        ("fd00::6:4001", "must be in brackets"),
        ("my host:4001", "is not a valid host name"),
        (":4001", "is not a valid host name"),
        ("/ip4/db1/tcp/4001", "is not a valid IPv4 address"),
        ("/ip6/10.0.0.6/tcp/4001", "is not a valid IPv6 address"),
        ("/ip4/10.0.0.6/udp/4001", "must have the form"),
        ("/ip4/10.0.0.6/tcp/4001/ws/x", "must have the form"),
        ("/ip4/10.0.0.6/tcp/4001/p2p/", "is not a valid peer id"),
    ],
)
def test_an_invalid_address_is_refused_with_its_reason(text: str, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        normal(text)


@pytest.mark.parametrize(
    ("listening", "told"),
    [
        (["/ip4/0.0.0.0/tcp/1"], ["/ip4/10.0.0.5/tcp/1", "/ip4/172.17.0.1/tcp/1"]),
        (["/ip6/::/tcp/1"], ["/ip4/10.0.0.5/tcp/1", "/ip4/172.17.0.1/tcp/1", "/ip6/fd00::5/tcp/1"]),
        (["/ip4/127.0.0.1/tcp/1", "/ip4/10.0.0.5/tcp/1"], ["/ip4/10.0.0.5/tcp/1"]),
        (["/ip4/127.0.0.1/tcp/1"], ["/ip4/127.0.0.1/tcp/1"]),
    ],
)
def test_listen_addresses_are_advertised_as_dialable_addresses(listening: list[str], told: list[str]) -> None:
    assert list(reachable(listening, lambda: INTERFACES)) == told


def test_a_host_without_a_network_advertises_loopback() -> None:
    assert reachable(["/ip4/0.0.0.0/tcp/1"], lambda: ["127.0.0.1", "::1"]) == ("/ip4/127.0.0.1/tcp/1",)


@pytest.mark.parametrize(
    ("told", "remote_ip", "known"),
    [
        (["/ip4/172.17.0.1/tcp/1/p2p/a", "/ip4/10.0.0.5/tcp/1/p2p/a"], "10.0.0.5", [1, 0]),
        (["/ip4/172.17.0.2/tcp/1/p2p/a"], "10.0.0.5", ["/ip4/10.0.0.5/tcp/1", 0]),
        (["/ip4/127.0.0.1/tcp/1/p2p/a"], "::ffff:10.0.0.5", ["/ip4/10.0.0.5/tcp/1"]),
        (["/ip4/127.0.0.1/tcp/1/p2p/a"], "127.0.0.1", [0]),
        (["/memory/a"], None, [0]),
        ([], "10.0.0.5", []),
    ],
)
def test_a_peers_observed_address_comes_before_its_advertised_ones(
    told: list[str], remote_ip: str | None, known: list[str | int]
) -> None:
    assert list(as_seen(told, remote_ip)) == [told[one] if isinstance(one, int) else one for one in known]
