"""Tests that the reference agrees with the code on every hook and every metric."""

from __future__ import annotations

import re
from pathlib import Path

from tauraft import hookspecs
from tauraft.http.answers import family_of
from tauraft.http.metric_help import BY_TOPIC, METRICS
from tauraft.testing import MemoryCluster

DOCS = Path(__file__).parent.parent.parent / "docs"
PAGE = (DOCS / "reference/hooks.md").read_text(encoding="utf-8")
# The metrics that a healthy cluster of one member does not report.
ELSEWHERE = {
    ("tauraft_http_request_seconds", "histogram"),  # tests/http/api/test_request_metrics.py checks this
    ("tauraft_backup_problems", "gauge"),  # tests/simulator/test_automatic_backups.py checks these three
    ("tauraft_backup_failures_total", "counter"),
    ("tauraft_backup_age_seconds", "gauge"),
    ("tauraft_cron_failures_total", "counter"),  # tests/primitives/cron/machine/test_outcomes.py checks these four
    ("tauraft_cron_failing_jobs", "gauge"),
    ("tauraft_cron_waiting_jobs", "gauge"),
    ("tauraft_cron_running_since_timestamp_seconds", "gauge"),
    ("tauraft_migration_progress_ratio", "gauge"),  # tests/testing/test_migrating_plugins.py checks this
    ("tauraft_timers", "gauge"),  # tests/server/sql/test_timers_view.py checks these two
    ("tauraft_timers_failed", "gauge"),
    ("tauraft_peer_round_trip_seconds", "gauge"),
    ("tauraft_measurements_left_out", "gauge"),
    ("tauraft_quota_capacity_bytes", "gauge"),  # the test kit does not report a memory size
    ("tauraft_slow_handler_calls_total", "counter"),
    ("tauraft_slow_handler_longest_seconds", "gauge"),
}


def test_the_page_links_exactly_the_specified_hooks() -> None:
    documented = re.findall(r"\{py:func\}`~tauraft\.hookspecs\.(\w+)`", PAGE)
    assert sorted(documented) == sorted(name for name in vars(hookspecs) if name.startswith("tauraft_"))


def test_every_hook_says_where_it_is_called() -> None:
    for name, hook in vars(hookspecs).items():
        if name.startswith("tauraft_"):
            assert hook.__doc__ and re.search(
                r"engine|hook thread|command line|console|HTTP server", " ".join(hook.__doc__.split())
            ), name


def test_every_metric_is_declared_with_its_type_and_labels() -> None:
    with MemoryCluster() as cluster:
        cluster.queue("mail").put(b"hello")
        cluster.set_quota(1 << 20)
        cluster.schedules.put("nightly", "0 3 * * *")
        samples = cluster.metrics()
    measured = {(family_of(sample), sample.kind) for sample in samples}
    assert {(metric.name, metric.kind) for metric in METRICS.values()} == measured | ELSEWHERE
    for sample in samples:
        assert dict(sample.labels).keys() - {"namespace", "le"} == set(METRICS[family_of(sample)].labels), sample


def test_the_page_of_metrics_lists_every_topic() -> None:
    page = (DOCS / "reference/metrics.md").read_text(encoding="utf-8")
    assert re.findall(r"^```\{metrics\} (\w+)$", page, flags=re.MULTILINE) == list(BY_TOPIC)
