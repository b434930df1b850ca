"""Tests how options react to things that the user did not pass: injected variables, and an unread ``tauraft.toml``."""

from __future__ import annotations

import logging
import sys
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tauraft import InvalidOption
from tauraft.config import OTHER_VARIABLES, ClientOptions, ClusterOptions, client_options, cluster_options, node_options
from tauraft.util.user_input import is_injected

NAMESPACE = "/raft/x"
OPTIONS = sorted({field.name for kind in (ClusterOptions, ClientOptions) for field in fields(kind)})
VARIABLES = sorted({f"TAURAFT_{name.upper()}" for name in OPTIONS} | OTHER_VARIABLES)


def injected_for(service: str) -> dict[str, str]:
    """Return the variables that Kubernetes sets for a Service, and those that Docker sets for a link."""
    found = {
        "SERVICE_HOST": "127.0.0.1",
        "SERVICE_PORT": "4001",
        "SERVICE_PORT_TAURAFT": "4001",
        "SERVICE_PORT_HTTP_METRICS": "8080",
        "PORT": "tcp://[::1]:4001",
        "NAME": f"/web/{service}",
        "ENV_TAURAFT_DATA_DIR": "/data/node",
        "ENV_APP_ENV_NAME": "",
    }
    for protocol in ("tcp", "udp", "sctp"):
        port, url = f"PORT_4001_{protocol.upper()}", f"{protocol}://127.0.0.1:4001"
        found |= {port: url, f"{port}_START": url, f"{port}_END": url, f"{port}_ADDR": "127.0.0.1"}
        found |= {f"{port}_PROTO": protocol} | {f"{port}_PORT{end}": "4001" for end in ("", "_START", "_END")}
    return {f"{service.upper().replace('-', '_')}_{name}": value for name, value in found.items()}


def set_all(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def all_options() -> tuple[object, ...]:
    return cluster_options(NAMESPACE, {}), client_options(NAMESPACE, {}), node_options({"data_dir": "node"})


def test_injected_variables_change_no_option_even_if_the_service_is_named_like_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TAURAFT_PEERS", "127.0.0.1:4001")
    before = all_options()
    for name in ["console", "0", "env", "env-a", "service", "node.1", *OPTIONS]:
        set_all(monkeypatch, injected_for(f"tauraft-{name.replace('_', '-')}"))
    set_all(monkeypatch, injected_for("tauraft"))
    assert all_options() == before


@pytest.mark.parametrize("variable", VARIABLES)
def test_no_option_has_a_name_that_a_platform_injects(variable: str) -> None:
    """An option such as ``http_port`` would collide with the variable of a Service named ``tauraft-http``."""
    assert not variable.endswith(("_PORT", "_NAME"))
    assert not is_injected(variable, injected_for("tauraft") | {variable: "tcp://127.0.0.1:4001"})


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("TAURAFT_PEER", "tcp://127.0.0.1:4001"),
        ("TAURAFT_PEERS_EXPECT", "3"),
        ("TAURAFT_PORT", "4001"),
        ("TAURAFT_LISTEN_PORT", "4001"),
        ("TAURAFT_NAME", "/raft/app"),
        ("TAURAFT_ENV_FILE", ".env"),
        ("TAURAFT_SERVICE", "app"),
    ],
)
def test_a_mistake_is_reported_among_injected_variables(
    monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    set_all(monkeypatch, injected_for("tauraft-peers") | {variable: value})
    with pytest.raises(InvalidOption, match=f"variable {variable} is set"):
        cluster_options(NAMESPACE, {})


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Path:
    """Create a project with a ``tauraft.toml``, and change to a directory below it."""
    caplog.set_level(logging.WARNING, "tauraft.config")
    (tmp_path / "project/scripts/nightly").mkdir(parents=True)
    (tmp_path / "project/tauraft.toml").write_text('data_dir = "node"\nsession_ttl = 15\n')
    monkeypatch.chdir(tmp_path / "project/scripts/nightly")
    return tmp_path / "project"


@pytest.mark.parametrize("options", [cluster_options, client_options])
def test_a_file_above_the_working_directory_is_named_once_and_not_used(
    project: Path, caplog: pytest.LogCaptureFixture, options: Any
) -> None:
    assert [options(NAMESPACE, {}).data_dir for _ in range(2)] == [None, None]
    (warning,) = caplog.messages
    assert warning.startswith(f"{project}/tauraft.toml is not read") and "(data_dir)" in warning


def test_a_file_near_the_script_is_named(
    project: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(project.parent)
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=f"{project}/scripts/report.py"))
    cluster_options(NAMESPACE, {})
    assert f"Start the program in {project}," in caplog.text


@pytest.mark.parametrize("given", [{"data_dir": "own"}, {"storage": "memory"}])
def test_a_program_that_chooses_its_storage_gets_no_warning(
    project: Path, caplog: pytest.LogCaptureFixture, given: dict[str, str]
) -> None:
    (project / "tauraft.toml").write_text('data_dir = "node"\nexpect = 3\n')
    cluster_options(NAMESPACE, given)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("file", "text"), [("tauraft.toml", ""), ("../tauraft.toml", "timeout = 5"), ("../tauraft.toml", "[")]
)
def test_a_nearer_file_that_is_read_harmless_or_broken_causes_no_warning(
    project: Path, caplog: pytest.LogCaptureFixture, file: str, text: str
) -> None:
    Path(file).write_text(text)
    cluster_options(NAMESPACE, {})
    assert caplog.messages == []
