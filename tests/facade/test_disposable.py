"""Tests the option ``disposable``: the settings that it chooses, and the combinations that it refuses."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft import config
from tauraft.errors import InvalidOption
from tauraft.testing import MemoryCluster

SAFE: dict[str, Any] = {"disposable": True, "backup_url": "/backups", "expect": 3}
ON_A_NETWORK: dict[str, Any] = {"listen": ["0.0.0.0:4001"], "insecure": True}


def test_the_switch_changes_only_the_defaults_of_leaving_and_forgetting() -> None:
    plain = config.cluster_options("/raft/app", SAFE | {"disposable": False})
    assert (plain.on_close, plain.forget_after) == ("stay", 259_200)
    options = config.cluster_options("/raft/app", SAFE)
    assert (options.on_close, options.forget_after) == ("leave", 120)
    assert config.cluster_options("/raft/app", SAFE | {"forget_after": 600}).forget_after == 600


def test_variables_alone_configure_a_disposable_replica_and_leave_test_clusters_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in {"DISPOSABLE": "true", "BACKUP_URL": "/backups", "EXPECT": "3"}.items():
        monkeypatch.setenv(f"TAURAFT_{name}", value)
    assert tauraft.Cluster("/raft/app").options.on_close == "leave"
    assert MemoryCluster().options.on_close == "stay"


@pytest.mark.parametrize(
    ("unsafe", "option"),
    [
        ({"backup_url": None}, "backup_url"),
        ({"backup_url": "memory://backups"}, "backup_url"),
        ({"data_dir": "/data", "backup_url": "/data/backups"}, "backup_url"),
        ({"expect": None}, "expect"),
        ({"force_bootstrap": True}, "force_bootstrap"),
        ({"on_close": "stay"}, "on_close"),
        ({"storage": "memory"}, "storage"),
        (ON_A_NETWORK, "discovery"),
    ],
)
def test_an_unsafe_combination_is_refused_with_the_name_of_the_option(unsafe: dict[str, Any], option: str) -> None:
    with pytest.raises(InvalidOption, match=option) as refused:
        tauraft.Cluster("/raft/app", **SAFE | unsafe)
    assert refused.value.option == option


@pytest.mark.parametrize("way", [{"discovery": ["dns:app:4001"]}, {"peers": ["app:4001"]}])
def test_a_replica_on_a_network_may_use_discovery_or_peers(way: dict[str, Any]) -> None:
    assert tauraft.Cluster("/raft/app", **SAFE | ON_A_NETWORK | way).options.disposable


@pytest.mark.slow
@pytest.mark.parametrize("has_own_handler", [False, True])
def test_the_block_handles_sigterm_unless_the_program_does(tmp_path: Path, has_own_handler: bool) -> None:
    own = (lambda number, frame: None) if has_own_handler else signal.SIG_DFL
    before = signal.signal(signal.SIGTERM, own)
    options = SAFE | {"backup_url": tmp_path, "expect": 1, "data_dir": tmp_path / "node", "discovery": []}
    try:
        with tauraft.Cluster("/raft/app", **options):
            assert (signal.getsignal(signal.SIGTERM) is own) == has_own_handler
        assert signal.getsignal(signal.SIGTERM) is own
    finally:
        signal.signal(signal.SIGTERM, before)
