"""A data directory remembers how others reach its node, and refuses programs that would take it off the network."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft.config import NodeOptions, cluster_options
from tauraft.errors import DataDirectoryError
from tauraft.node import reach

KEY = bytes(range(32))
OPEN = {"listen": ["0.0.0.0:4001"], "encryption_key": KEY}


def options(**given: Any) -> NodeOptions:
    return cluster_options("/raft/reach", given).node()


@pytest.mark.parametrize(
    ("before", "now", "lacking"),
    [
        (OPEN, {}, r"listen=\['0.0.0.0:4001'\] and the node's encryption_key or key_file"),
        (OPEN, {"encryption_key": KEY}, r"listen=\['0.0.0.0:4001'\]\."),
        ({"listen": ["[::]:4001"], "insecure": True}, {}, r"listen=\['\[::\]:4001'\]\."),
        ({"encryption_key": KEY}, {}, "lacks: the node's encryption_key or key_file"),
    ],
)
def test_omitting_a_recorded_listen_address_or_key_is_refused(
    tmp_path: Path, before: dict[str, Any], now: dict[str, Any], lacking: str
) -> None:
    reach.remember(str(tmp_path), options(**before))
    with pytest.raises(DataDirectoryError, match=lacking) as refused:
        reach.refuse_to_hide(str(tmp_path), options(**now))
    assert refused.value.path == str(tmp_path)


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ({}, {}),
        ({}, OPEN),
        (OPEN, OPEN),
        (OPEN, {**OPEN, "listen": ["10.0.0.5:4002"]}),
        (OPEN, {"listen": ["127.0.0.1:0"]}),
        ({"encryption_key": KEY}, {"encryption_key": KEY}),
        ({"encryption_key": KEY}, {"insecure": True}),
    ],
)
def test_explicit_listen_and_key_options_are_accepted(
    tmp_path: Path, before: dict[str, Any], now: dict[str, Any]
) -> None:
    reach.remember(str(tmp_path), options(**before))
    reach.refuse_to_hide(str(tmp_path), options(**now))
    reach.remember(str(tmp_path), options(**now))
    reach.refuse_to_hide(str(tmp_path), options(**now))


def test_an_explicit_loopback_address_clears_the_recorded_options(tmp_path: Path) -> None:
    reach.remember(str(tmp_path), options(**OPEN))
    reach.remember(str(tmp_path), options(listen=["127.0.0.1:0"]))
    reach.refuse_to_hide(str(tmp_path), options())


def test_remember_writes_no_file_for_default_options(tmp_path: Path) -> None:
    reach.remember(str(tmp_path), options())
    assert not list(tmp_path.iterdir())


def test_remember_only_warns_if_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(reach, "write_atomically", full)
    with caplog.at_level(logging.WARNING):
        reach.remember(str(tmp_path), options(**OPEN))
    assert "No space left" in caplog.text


@pytest.mark.parametrize(
    ("holder", "standby", "waits"),
    [
        ({}, {**OPEN, "expect": 3}, True),
        ({}, {**OPEN, "peers": ["10.0.0.2:4001"]}, True),
        ({}, {**OPEN, "discovery": ["lan"]}, True),
        ({}, {**OPEN, "peers": ["10.0.0.2:4001"], "expect": 1}, False),
        ({}, OPEN, False),
        ({}, {"expect": 3}, False),
        (OPEN, {**OPEN, "expect": 3}, False),
    ],
)
def test_a_standby_that_names_other_hosts_waits_for_a_node_that_they_cannot_reach(tmp_path, holder, standby, waits):
    reach.remember(str(tmp_path), options(**holder))
    assert bool(reach.why_standby_waits(str(tmp_path), cluster_options("/raft/reach", standby))) == waits


@pytest.mark.slow
def test_a_waiting_standby_names_the_process_that_runs_the_node(tmp_path, monkeypatch):
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    with tauraft.Cluster("/raft/reach"):
        standby = tauraft.Cluster("/raft/reach", **OPEN, expect=3)
        with pytest.raises(tauraft.NoLeader, match=r"process \d+ runs the node .* listens only on loopback"):
            standby.start(timeout=6)
