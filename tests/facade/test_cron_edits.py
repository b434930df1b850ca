"""Tests which code runs after a job's function or declaration has changed, and the warnings about such changes."""

from __future__ import annotations

import importlib
import signal
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import click
import pytest
from uvicorn import Config
from uvicorn.supervisors.basereload import BaseReload

import tauraft
from tauraft.testing import MemoryCluster
from tauraft_primitives.cron import reloader
from tauraft_primitives.cron.changed_jobs import describe_change
from tauraft_primitives.cron.messages import Declare, JobInfo, Plan, micros
from tauraft_primitives.cron.redefinitions import Definition, OpenJobs
from tauraft_primitives.cron.specs import read_spec
from tests.facade.inspection import states
from tests.polling import wait_until

CELL = "@cluster.cron('@yearly', name='report')\ndef report(tick):\n    return 'old'"
EDITED = CELL.replace("old", "new")
LAMBDA = "cluster.cron('@yearly', name='report')(lambda tick: 'old')"
OUTDATED = "job 'report' was defined again"
LATER = datetime(2100, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)


class Notebook:
    def __init__(self) -> None:
        self._names: dict[str, Any] = {"__name__": "__main__"}
        self._cells = 0

    def run(self, cell: str, cluster: object) -> None:
        self._cells += 1
        self._names["cluster"] = cluster
        exec(compile(cell, f"<cell {self._cells}>", "exec"), self._names)


class Proxy:
    """Answers every attribute, as the proxies of RPC libraries do."""

    def __getattr__(self, name: str) -> Proxy:
        return Proxy()

    def __call__(self, tick: object) -> None: ...


@pytest.fixture
def clusters() -> Iterator[tuple[MemoryCluster, MemoryCluster]]:
    with MemoryCluster() as earlier, MemoryCluster() as later:
        yield earlier, later


@pytest.mark.parametrize(
    ("first", "second", "warnings"),
    [(CELL, EDITED, 1), (CELL, "\n" + EDITED, 1), (LAMBDA, LAMBDA.replace("old", "new"), 1), (CELL, CELL, 0)],
    ids=["edited", "edited and moved", "edited lambda", "unchanged"],
)
def test_a_cell_that_leaves_an_edited_job_in_an_earlier_cluster_object_gets_a_warning(
    clusters: Any, caplog: pytest.LogCaptureFixture, first: str, second: str, warnings: int
) -> None:
    notebook = Notebook()
    notebook.run(first, clusters[0])
    notebook.run(second, clusters[1])
    assert caplog.text.count(OUTDATED) == warnings


def test_a_job_that_is_declared_before_the_start_gets_the_warning_at_the_start(
    caplog: pytest.LogCaptureFixture,
) -> None:
    notebook, later = Notebook(), MemoryCluster()
    with MemoryCluster() as earlier:
        notebook.run(CELL, earlier)
        notebook.run(EDITED, later)
        assert OUTDATED not in caplog.text
        with later:
            assert OUTDATED in caplog.text


@pytest.mark.parametrize(
    "end", [lambda one: one.close(), lambda one: one.schedules.delete("report")], ids=["closed", "deleted"]
)
def test_an_earlier_job_that_cannot_run_gets_no_warning(
    clusters: Any, caplog: pytest.LogCaptureFixture, end: Callable[[Any], object]
) -> None:
    notebook = Notebook()
    notebook.run(CELL, clusters[0])
    end(clusters[0])
    notebook.run(EDITED, clusters[1])
    assert OUTDATED not in caplog.text


@pytest.mark.parametrize(
    ("namespace", "place", "hands_over"),
    [("/raft/a", ("node", False), True), ("/raft/b", ("node", False), False), ("/raft/a", ("other", False), False)],
)
def test_on_one_node_and_namespace_even_an_unchanged_function_is_handed_over(
    caplog: pytest.LogCaptureFixture, namespace: str, place: tuple[str, bool], hands_over: bool
) -> None:
    """The edit may be in a default, a decorator or an enclosing function."""
    earlier, later = (OpenJobs({"report": Definition.of(eval("lambda tick: None", {}))}, name) for name in "ab")
    earlier.add(["report"], "/raft/a", ("node", True))
    outdated = later.add(["report"], namespace, place)
    earlier.close()
    later.close()
    assert outdated == [("report", "a")] * hands_over
    assert OUTDATED not in caplog.text


def test_a_program_can_give_each_cluster_object_its_own_function(
    clusters: Any, caplog: pytest.LogCaptureFixture
) -> None:
    for number, cluster in enumerate(clusters):
        cluster.cron("@yearly", name="loop")(lambda tick, number=number: number)
        cluster.cron("@yearly", name="proxy")(Proxy())
    (
        clusters[0].cron("@yearly", name="lambda")(lambda tick: 1),
        clusters[1].cron("@yearly", name="lambda")(lambda tick: 2),
    )
    Notebook().run(f"cluster, other = cluster\n{CELL}\ncluster = other\n{EDITED}", clusters)
    assert "was defined again" not in caplog.text


def test_a_reloaded_module_that_leaves_an_edited_job_behind_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    start = "import tauraft.testing\ncluster = tauraft.testing.MemoryCluster().start()\n"
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "edited_jobs.py").write_text(start + CELL)
    module = importlib.import_module("edited_jobs")
    earlier = module.cluster
    try:
        (tmp_path / "edited_jobs.py").write_text(f"{start}\n\n{EDITED}")
        importlib.reload(module).cluster.close()
    finally:
        earlier.close()
        del sys.modules["edited_jobs"]
    assert OUTDATED in caplog.text


def test_a_page_that_runs_again_is_told_to_declare_its_job_once() -> None:
    page = compile(CELL, "page.py", "exec")
    with MemoryCluster() as cluster:
        exec(page, {"cluster": cluster})
        with pytest.raises(tauraft.InvalidArgument, match="declare the job once"):
            exec(page, {"cluster": cluster})


@pytest.mark.parametrize("edited", ["texts.py", ".env"])
def test_the_parent_of_a_reloader_runs_jobs_until_the_first_edit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, edited: str
) -> None:
    monkeypatch.setattr(reloader, "_IMPORTED_AT_S", time.time() - 0.1)
    monkeypatch.setitem(sys.modules, "texts", module := ModuleType("texts"))
    module.__file__ = str(tmp_path / "texts.py")
    config = Config("app", log_config=None)
    config.reload_dirs, config.reload_includes = [tmp_path], [".env"]
    before = signal.signal(signal.SIGTERM, BaseReload(config, print, []).signal_handler)
    try:
        with MemoryCluster() as cluster:
            cluster.cron("@yearly", name="job")(lambda tick: None)
            (tmp_path / "server.log").touch()
            cluster.schedules.trigger("job")
            wait_until(lambda: states(cluster) == ["OK"])
            (tmp_path / edited).touch()
            cluster.schedules.trigger("job")
            wait_until(lambda: f"cannot load the edit of {tmp_path / edited}" in caplog.text)
            wait_until(lambda: cluster.schedules.history("job")[0].attempts == 0, "the run is handed back")
            assert states(cluster) == ["FIRED", "OK"]
    finally:
        signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize(
    ("command", "has_prompt", "state"), [("shell", False, "FIRED"), ("shell", True, "OK"), ("worker", False, "OK")]
)
def test_flasks_shell_leaves_the_jobs_of_its_application_to_other_processes(
    monkeypatch: pytest.MonkeyPatch, command: str, has_prompt: bool, state: str
) -> None:
    monkeypatch.setitem(sys.modules, "flask.cli", SimpleNamespace(ScriptInfo=dict))
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    if not has_prompt:
        monkeypatch.delattr(sys, "ps1")
    with click.Context(click.Command(command), obj={}), MemoryCluster() as cluster:
        cluster.cron("@yearly", name="job")(lambda tick: None)
        cluster.schedules.trigger("job")
        cluster.advance(10)
        wait_until(lambda: states(cluster) == [state])


@pytest.mark.slow
def test_a_rerun_cell_takes_its_job_and_its_failures_from_the_earlier_cluster_object(tmp_path: Path) -> None:
    cell = (
        "@cluster.cron('@yearly', name='job', on_failure=lambda row: cluster.kv.put(row.error, 'VERSION'))\n"
        "def job(tick):\n    raise ValueError('VERSION')"
    )
    notebook, options = Notebook(), {"data_dir": tmp_path, "expect": 1}
    with tauraft.Cluster("/raft/x", **options) as earlier, tauraft.Cluster("/raft/x", **options) as later:
        earlier.cron("@yearly", name="other")(lambda tick: None)
        notebook.run(cell.replace("VERSION", "old"), earlier)
        notebook.run(cell.replace("VERSION", "new"), later)
        later.schedules.trigger("job")
        later.schedules.trigger("other")
        wait_until(lambda: later.kv.count() and states(later, "other") == ["OK"])
        assert earlier.kv.get("ValueError: new").value == b"new"


@pytest.mark.parametrize(
    ("options", "is_named"), [({"start": LATER + HOUR}, True), ({"start": LATER, "retries": 3}, False)]
)
def test_the_warning_about_a_changed_job_names_a_start_that_has_moved_the_next_run(
    caplog: pytest.LogCaptureFixture, options: dict[str, Any], is_named: bool
) -> None:
    notebook = Notebook()
    with MemoryCluster() as cluster:
        for one in {"start": LATER}, options:
            notebook.run("cluster[0].cron('@every 1d', name='sync', **cluster[1])(lambda tick: None)", (cluster, one))
    assert "changed the declaration of job 'sync'" in caplog.text
    assert ("start=2100-01-01 01:00:00+00:00" in caplog.text, "never run" in caplog.text) == (is_named, is_named)


@pytest.mark.parametrize(
    ("spec", "start", "next_at", "is_named"),
    [
        pytest.param("@every 1h", LATER - HOUR / 2, LATER + HOUR / 2, True, id="an interval that counts from now"),
        pytest.param("@every 1h", LATER - HOUR, LATER + HOUR, False, id="an interval that came due meanwhile"),
        pytest.param("@every 1h", LATER + HOUR, LATER + HOUR, True, id="a start one interval later"),
        pytest.param("@hourly", LATER - HOUR, LATER + HOUR, False, id="a cron line that came due meanwhile"),
        pytest.param("@hourly", LATER - HOUR, LATER - HOUR, True, id="an earlier start"),
        pytest.param("@hourly", LATER - HOUR, None, False, id="a new end"),
    ],
)
def test_only_the_start_is_blamed_for_a_move_that_it_explains(
    spec: str, start: datetime, next_at: datetime | None, is_named: bool
) -> None:
    declare = Declare("sync", read_spec(spec, "UTC"), plan=Plan(start_us=micros(start)))
    old, new = JobInfo("sync", spec, "UTC", False, LATER, 1), JobInfo("sync", spec, "UTC", False, next_at, 2)
    assert ("start=" in describe_change(declare, old, new)) == is_named
