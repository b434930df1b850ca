"""Tests that ``storage="memory"`` is refused beside options that name other hosts, unless a test has switched to it."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tauraft import config
from tauraft.errors import InvalidOption

PEERS = "127.0.0.1:4001,127.0.0.1:4002"
Check = Callable[..., config.ClusterOptions]


@pytest.fixture
def check(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Check:
    """Return a function that validates options as a program outside pytest would."""
    monkeypatch.chdir(tmp_path)

    def options(given: dict[str, Any], file: str = "", **variables: str) -> config.ClusterOptions:
        (tmp_path / "tauraft.toml").write_text(file)
        monkeypatch.delenv("PYTEST_CURRENT_TEST", raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(f"TAURAFT_{name}", value)
        return config.cluster_options("/raft/app", given)

    return options


@pytest.mark.parametrize("others", [{"peers": PEERS}, {"expect": 3}, {"discovery": ["rendezvous:127.0.0.1:4001"]}])
def test_memory_is_refused_beside_arguments_that_name_other_hosts(check: Check, others: dict[str, Any]) -> None:
    with pytest.raises(InvalidOption, match=f"cannot be used with {next(iter(others))}="):
        check({"storage": "memory", **others})


def test_memory_is_refused_if_the_environment_sets_both(check: Check) -> None:
    with pytest.raises(InvalidOption, match="peers="):
        check({}, STORAGE="memory", PEERS=PEERS)


def test_memory_in_the_settings_file_is_refused_beside_arguments(check: Check) -> None:
    with pytest.raises(InvalidOption, match="peers="):
        check({"peers": PEERS}, 'storage = "memory"')


def test_the_variable_switches_a_program_for_three_hosts_to_memory(check: Check) -> None:
    assert check({"peers": PEERS}, "expect = 3", STORAGE="memory").storage == "memory"


def test_the_argument_overrides_the_settings_file_with_a_warning(
    check: Check, caplog: pytest.LogCaptureFixture
) -> None:
    assert check({"storage": "memory"}, "expect = 3").storage == "memory"
    assert "tauraft.toml: expect is ignored" in caplog.text


def test_a_test_under_pytest_may_add_memory_to_the_options_of_production() -> None:
    assert "PYTEST_CURRENT_TEST" in os.environ
    assert config.cluster_options("/raft/app", {"storage": "memory", "peers": PEERS, "expect": 3}).storage == "memory"
