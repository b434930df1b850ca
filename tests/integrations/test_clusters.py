"""Tests cluster addresses such as ``tauraft:///app``, which are used in the settings of other libraries."""

from __future__ import annotations

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import tauraft
from tauraft_integrations import clusters
from tauraft_integrations.clusters import Address, cluster_at


def test_an_address_without_a_host_makes_a_cluster_member() -> None:
    address, _ = Address.parse("tauraft:///team/app?data_dir=/var/lib/app&expect=3&peers=a:4001,b:4001")
    assert address.namespace == "/raft/team/app"
    assert address.options == {"data_dir": "/var/lib/app", "expect": 3, "peers": ["a:4001", "b:4001"]}
    assert isinstance(address.make(listen=["0.0.0.0:0"], insecure=True), tauraft.Cluster)


def test_an_address_with_hosts_makes_a_client() -> None:
    address, _ = Address.parse("tauraft://10.0.0.5:4001,10.0.0.6:4001/app?timeout=3")
    assert address.nodes == ("10.0.0.5:4001", "10.0.0.6:4001")
    assert isinstance(address.make(), tauraft.Client)


def test_options_in_an_address_have_the_forms_of_variables() -> None:
    address, _ = Address.parse(" 'tauraft:///app?session_ttl=1m&insecure=true&expect=3'\r\n")
    assert address.namespace == "/raft/app"
    assert address.options == {"session_ttl": 60, "insecure": True, "expect": 3}


@pytest.mark.parametrize(
    ("uri", "said"),
    [
        ("tauraft:///app?dir=x", "there is no option 'dir'"),
        ("tauraft:///app?expect=three", "expect cannot be 'three'"),
        ("tauraft://10.0.0.5:4001/app?expect=3", "there is no option 'expect'"),
        ("tauraft://app", "names no cluster"),
    ],
)
def test_a_wrong_address_says_what_is_wrong(uri: str, said: str) -> None:
    with pytest.raises(tauraft.TauraftError, match=said):
        Address.parse(uri)


@pytest.fixture
def shared(monkeypatch: pytest.MonkeyPatch, own_shared_clusters: None) -> str:
    monkeypatch.setenv("TAURAFT_STORAGE", "memory")
    return "tauraft:///shared"


def test_cluster_at_returns_the_same_object_for_the_same_address(shared: str) -> None:
    assert cluster_at(shared) is cluster_at(shared)
    cluster_at(shared).kv.put("k", b"v")


def test_a_forked_process_has_a_cluster_of_its_own(shared: str) -> None:
    cluster_at(shared).kv.put("k", b"of the parent")
    child = os.fork()
    if child == 0:
        signal.alarm(20)
        os._exit(0 if cluster_at(shared).kv.get("k") is None else 1)
    assert os.waitpid(child, 0)[1] == 0


def test_nothing_is_connected_until_it_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tauraft.Cluster, "start", lambda self, timeout: pytest.fail("it connects"))
    clusters.check_address("tauraft:///app?expect=3")
    with pytest.raises(tauraft.InvalidOption, match="preset"):
        clusters.check_address("tauraft:///app?preset=fast")


def test_concurrent_callers_share_a_start_attempt_and_can_retry_after_it_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """Concurrent callers share one attempt to start. Otherwise each would wait for the full timeout in turn."""
    may_start, begun = threading.Event(), []

    def start(self: tauraft.Cluster, timeout: float) -> tauraft.Cluster:
        begun.append(timeout)
        if not may_start.wait(0.05):
            raise tauraft.NoLeader("two of three are not there")
        return self

    monkeypatch.setattr(tauraft.Cluster, "start", start)
    monkeypatch.setattr(clusters, "_shared", {})
    monkeypatch.setattr(clusters, "START_S", 0.2)
    monkeypatch.setattr(clusters, "AGAIN_S", 0.0)
    with ThreadPoolExecutor(20) as threads:
        asked = [threads.submit(cluster_at, "tauraft:///app?expect=3") for _ in range(20)]
        assert all(isinstance(one.exception(), tauraft.NoLeader) for one in asked)
    assert len(begun) < 20
    may_start.set()
    monkeypatch.setattr(clusters, "AGAIN_S", 20.0)
    assert cluster_at("tauraft:///app?expect=3").namespace == "/raft/app"
