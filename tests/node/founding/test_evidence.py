"""Tests the rules for founding a cluster alone, without any I/O."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tauraft.config import ClusterOptions
from tauraft.node.founding.evidence import Evidence, Intent, MissedFile, missed_settings, why_refused

OPTIONS = ClusterOptions("/raft/app")
NOTHING = Evidence("/raft/app", "/state/raft-app")
# Each kind of evidence, and the words that name it in the refusal.
DOUBTS: dict[str, tuple[Any, str]] = {
    "missed_file": (MissedFile("/project/tauraft.toml", ("data_dir",)), "/project/tauraft.toml sets data_dir"),
    "ends_with_pod": (True, "/state/raft-app is deleted together with this pod"),
    "has_unreachable_neighbor": (True, "its own network"),
    "other_home": ("/home/app/state", "on this host, in /home/app/state"),
    "other_process": (4711, "process 4711 "),
}
OTHER_HOMES = {"other_home", "other_process"}


def test_a_node_without_evidence_founds_a_cluster() -> None:
    assert why_refused(NOTHING) == ""


@pytest.mark.parametrize("kind", DOUBTS)
def test_a_refusal_names_its_cause_and_the_way_out(kind: str) -> None:
    value, cause = DOUBTS[kind]
    reason = why_refused(replace(NOTHING, **{kind: value}))
    assert cause in reason and "expect=1" in reason


@pytest.mark.parametrize(
    ("options", "environment", "overruled"),
    [
        ({"expect": 1}, {}, set(DOUBTS)),
        ({"bootstrap_timeout": 0.0}, {}, set(DOUBTS)),
        ({}, {"CI": "true"}, set(DOUBTS)),
        ({}, {"PYTEST_CURRENT_TEST": "test_app.py::test_report (call)"}, set(DOUBTS)),
        ({}, {"CI": "false", "PYTEST_CURRENT_TEST": "", "TAURAFT_STATE_DIR": " "}, set()),
        ({}, {"JUPYTERHUB_USER": "ada"}, {"ends_with_pod", *OTHER_HOMES}),
        ({}, {"TAURAFT_STATE_DIR": "/state"}, OTHER_HOMES),
        ({"data_dir": "/data"}, {}, OTHER_HOMES),
        ({"backup_url": "s3://bucket/app"}, {}, {"ends_with_pod"}),
    ],
)
def test_options_and_variables_overrule_only_the_evidence_that_they_explain(
    options: dict[str, Any], environment: dict[str, str], overruled: set[str]
) -> None:
    evidence = replace(NOTHING, intent=Intent.of(replace(OPTIONS, **options), environment))
    allowed = {kind for kind, (value, _) in DOUBTS.items() if not why_refused(replace(evidence, **{kind: value}))}
    assert allowed == overruled


def test_data_that_was_set_aside_counts_even_with_expect_and_in_tests() -> None:
    evidence = replace(NOTHING, intent=Intent(is_explicit=True, is_test=True), set_aside="/data/raft-app.old-1")
    assert "set aside in /data/raft-app.old-1" in why_refused(evidence)


@pytest.mark.parametrize(
    ("options", "unread", "missed"),
    [
        ({}, {"data_dir": "node", "key_file": "app.key"}, ("data_dir",)),
        ({}, {"expect": 1, "key_file": "app.key", "listen": ["0.0.0.0:4001"], "discovery": ["local"]}, ()),
        ({}, {"peers": [], "data_dir": "", "addresses": ["host:4001"]}, ()),
        ({}, {"backup_url": "s3://bucket", "discovery": ["lan"]}, ("backup_url", "discovery")),
        ({"data_dir": "/data"}, {"data_dir": ".dev-data", "expect": 1}, ()),
        ({"data_dir": "/data"}, {"data_dir": "node", "peers": ["host:4001"], "expect": 3}, ("expect", "peers")),
    ],
)
def test_only_settings_that_lead_to_another_cluster_count_as_missed(
    options: dict[str, Any], unread: dict[str, Any], missed: tuple[str, ...]
) -> None:
    assert missed_settings(replace(OPTIONS, **options), unread) == missed
