"""Tests that the shipped alerts catch each way in which a cron job stops succeeding, and no healthy job.

Each story plays on the real state machine. Its metrics are sampled and passed to ``promtool test rules``.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import reports
from tauraft_primitives.cron.messages import Assigned, Plan, Policy, Put, Trigger
from tauraft_primitives.cron.specs import read_spec
from tests.examples.conftest import EXAMPLES
from tests.primitives.cron.jobs import START, Runner, declare
from tests.primitives.cron.stories import begin
from tests.primitives.harness import Harness

STEP_S = 300
STEPS = 80  # a little over six hours
SOON = START + timedelta(seconds=STEP_S)
NEVER = 10 * STEPS


class Process:
    """Runs jobs. ``behave`` returns how many steps the n-th run takes, and its error, or "dies" to lose the session."""

    def __init__(self, replica: Harness, function: str, behave: Callable[[int, Assigned], tuple[int, str | None]]):
        self.replica, self.function, self.behave = replica, function, behave
        self.runner = Runner(replica, function)
        self.running: list[tuple[int, Assigned, str | None]] = []
        self.count = 0

    def step(self, step: int) -> None:
        while self.runner.has_one:
            assigned = begin(self.runner)[0] if self.replica.machine.state.level >= 4 else self.runner.take()
            steps, error = self.behave(self.count, assigned)
            self.count += 1
            self.running.append((step + steps, assigned, error))
        for _, assigned, error in (run for run in self.running if run[0] == step):
            if error == "dies":
                self.runner.session.end()
                self.runner = Runner(self.replica, self.function)
            else:
                self.runner.finish(assigned, error)


# For each job: its spec, its options, how its runs behave, and the alerts that fire at some time.
STORIES: dict[str, tuple[Any, dict[str, Any], Any, set[str]]] = {
    "healthy": ("@every 5m", {}, lambda n, _: (0, None), set()),
    "failed once, then recovered": ("@every 5m", {}, lambda n, _: (0, "error" if n == 3 else None), set()),
    "often, sometimes overlaps": ("@every 5m", {}, lambda n, _: (7 if n % 9 == 3 else 0, None), set()),
    "hourly, sometimes overlaps": ("@every 1h", {}, lambda n, _: (22 if n % 2 else 1, None), set()),
    "queues, sometimes overlaps": ("@every 5m", {"overlap": "queue_one"}, lambda n, _: (7 * (n % 9 == 3), None), set()),
    "daily, failed once": ("@daily", {}, lambda n, _: (0, "error"), {"Fails"}),
    "endless retries": (SOON, {"retries": 1_000}, lambda n, _: (1, "error"), {"Fails"}),
    "overlaps and fails": ("@every 5m", {}, lambda n, _: (7, "error"), {"Fails", "FallsBehind"}),
    "hangs": ("@every 5m", {}, lambda n, _: (NEVER if n else 0, None), {"FallsBehind", "Hangs"}),
    "one-off, hangs": (SOON, {}, lambda n, _: (NEVER, None), {"Hangs"}),
    "no process": (SOON, {}, None, {"Waits"}),
    "cut off": (SOON, {}, lambda n, _: (1, "dies"), {"Fails", "FallsBehind"}),
}


def play(level: int) -> tuple[dict[tuple[str, str], list[str]], dict[str, set[str]]]:
    """Return the series of each (metric, job) pair, and the alerts that each job must raise."""
    replica = Harness(Cron, level=level)
    expected = {job: story[-1] for job, story in STORIES.items()}
    processes = [Process(replica, job, story[2]) for job, story in STORIES.items() if story[2]]
    for job, (spec, options, _, _) in STORIES.items():
        declare(replica, spec, job, **options)
    assert replica.open().run(Trigger("daily, failed once")).value
    if level < 4:
        expected["cut off"] = {"Fails"}  # the history has one row for all its attempts
    else:
        for user in range(5):
            put = Put(f"remind/{user}", read_spec("@every 1h"), Policy("any"), Plan("remind"))
            assert replica.open().run(put).value
        processes.append(Process(replica, "remind", lambda n, run: (0, "error" if run.job == "remind/3" else None)))
        expected["remind"] = {"Fails"}
    series: dict[tuple[str, str], list[str]] = {}
    for step in range(STEPS):
        for process in processes:
            process.step(step)
        for sample in replica.machine.runner.measurements(replica.now_ns):
            if sample.name.startswith("tauraft_cron"):
                value = sample.value - START.timestamp() * ("running_since" in sample.name)  # promtool starts at 0
                series.setdefault((sample.name, sample.labels[0][1]), ["stale"] * STEPS)[step] = f"{value:.0f}"
        replica.advance(STEP_S)
    return series, expected


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool comes with Prometheus")
@pytest.mark.parametrize("level", [3, 4])
def test_the_alerts_fire_for_the_jobs_that_stop_succeeding_and_for_no_others(level: int, tmp_path: Path) -> None:
    series, expected = play(level)
    fired = [
        {"labels": f'{{alertname="TauraftCron{alert}", cron="{job}"}}', "value": 1}
        for job, alerts in expected.items()
        for alert in alerts
    ]
    ever_fired = 'max by (alertname, cron) (max_over_time(ALERTS{alertstate="firing"}[1d]))'
    case = {
        "interval": f"{STEP_S}s",
        "input_series": [
            {"series": f'{name}{{namespace="/raft/a", cron="{job}"}}', "values": " ".join(values)}
            for (name, job), values in series.items()
        ],
        "promql_expr_test": [{"expr": ever_fired, "eval_time": f"{STEP_S * (STEPS - 1)}s", "exp_samples": fired}],
    }
    rules = [str(EXAMPLES / "deploy" / "alerts.yaml")]
    cases = tmp_path / "cases.json"
    cases.write_text(json.dumps({"rule_files": rules, "evaluation_interval": f"{STEP_S}s", "tests": [case]}))
    done = subprocess.run(["promtool", "test", "rules", cases], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_hanging_failing_and_waiting_jobs_stay_in_the_metrics_among_many_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reports, "MAX_MEASURED_NAMES", 2)
    monkeypatch.setattr("tauraft.server.state_machine.runner.MAX_MEASUREMENTS", 11)
    replica = Harness(Cron)
    for name in ("a", "b", "c", "fails", "waits"):
        declare(replica, "@daily", f"{name}/own")
        assert replica.open().run(Put(name, read_spec("@daily"), Policy("any"), Plan(name))).value
    declare(replica, "@daily", "hangs")
    runner = Runner(replica, "fails", "hangs")
    for job in ("fails", "waits", "hangs"):
        assert runner.session.run(Trigger(job)).value
    runner.run("error")
    runner.take()
    for metric, job in (
        ("failing_jobs", "fails"),
        ("waiting_jobs", "waits"),
        ("running_since_timestamp_seconds", "hangs"),
    ):
        assert list(replica.measured(f"tauraft_cron_{metric}")) == [(("cron", job),)]
