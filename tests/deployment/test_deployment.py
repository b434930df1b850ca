"""Stops real servers in the middle of their work, and judges the outcome by the records of the application in ``app``.

Each host carries every kind of work that it supports. That work is already waiting when the host starts, and is in progress
when the host is stopped. The test's process runs the node, so that a frozen host does not freeze the cluster.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

import tauraft
from tests.polling import wait_until
from tests.processes import is_alive

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

APP = Path(__file__).parent / "app"
WAIT_S = 150
QUEUES = ("mail", "django/tasks/default/default")


@dataclass(frozen=True)
class Host:
    commands: tuple[str, ...]  # the arguments of Python, for the server and for any separate queue worker
    work: tuple[str, ...]
    stopping: str = ""  # what the server logs when a worker process begins to stop


HOSTS = {
    "script": Host(("{app}/script.py",), ("thread", "spawned", "item")),
    "uvicorn": Host(
        ("-m uvicorn asgi:app --uds {name}.sock --workers {workers} --timeout-worker-healthcheck 600",),
        ("async", "thread", "spawned", "item"),
        "Waiting for application shutdown",
    ),
    "gunicorn": Host(
        ("-m gunicorn wsgi -b unix:{name}.sock --no-control-socket -t 600 --graceful-timeout 600", "{app}/tasks.py"),
        ("thread", "spawned", "item"),
        "Worker exiting",
    ),
    "crontab": Host(("-m tauraft -n /raft/shop cron run crontab --no-system --delivery at_least_once",), ("command",)),
}
GRACEFUL = ("sigterm", "sigterm-to-all", "reload")
IN_CI = {("script", "sigterm-to-all"), ("uvicorn", "sigterm"), ("gunicorn", "reload")}
CASES = [
    pytest.param(host, stop, marks=() if (host, stop) in IN_CI else (pytest.mark.soak, pytest.mark.alone))
    for host in HOSTS
    for stop in (*GRACEFUL, "sigkill", "sigstop")
    if (host, stop) != ("script", "reload")
]


class Deployment:
    """The processes and files of one case."""

    def __init__(self, home: Path, host: Host, stop: str) -> None:
        self.home, self._host = home, host
        self._workers = 2 if stop == "reload" else 1  # uvicorn reloads only if it has several workers
        self._started: list[subprocess.Popen[bytes]] = []
        self._seen: set[psutil.Process] = set()
        self._variables = {
            "PYTHONPATH": os.pathsep.join([str(APP), *filter(None, [os.environ.get("PYTHONPATH")])]),
            "DJANGO_SETTINGS_MODULE": "settings",
            "TAURAFT_SHUTDOWN_TIMEOUT": "600s",  # a host that waits for nothing fails the test
            "TAURAFT_SESSION_TTL": "60s" if stop in GRACEFUL else "10s",
        }
        (home / "records").touch()
        command = shlex.join([sys.executable, str(APP / "records.py"), "command"])
        (home / "crontab").write_text(f"CRON_TZ=UTC\nHOME={home}\n0 2 29 2 * {command}\n")

    def start(self, name: str) -> list[subprocess.Popen[bytes]]:
        for command in self._host.commands:
            arguments = [word.format(app=APP, name=name, workers=self._workers) for word in command.split()]
            # Django's worker waits for its task without a limit, so it needs no shutdown_timeout.
            own = {"TAURAFT_SHUTDOWN_TIMEOUT": "0s"} if command.endswith("tasks.py") else {}
            with (self.home / f"{name}.log").open("a") as log:
                variables = os.environ | self._variables | own
                self._started.append(
                    subprocess.Popen([sys.executable, *arguments], cwd=self.home, env=variables, stdout=log, stderr=log)
                )
        return self._started[-len(self._host.commands) :]

    def processes(self) -> list[psutil.Process]:
        """Return the live processes with their descendants, and remember them in case they become orphans."""
        roots = [psutil.Process(one.pid) for one in self._started if one.poll() is None]
        found = [one for root in roots for one in (root, *root.children(recursive=True))]
        self._seen.update(found)
        return found

    def records(self, name: str) -> list[tuple[str, int]]:
        lines = map(str.split, (self.home / "records").read_text().split("\n")[:-1])
        return [(event, int(pid)) for subject, event, pid in lines if subject == name]

    def events(self, name: str) -> list[str]:
        return [event for event, _ in self.records(name)]

    def wait_for(self, event: str, names: tuple[str, ...]) -> None:
        def has_come() -> bool:
            assert {one for name in names for one in self.events(name)} <= {"begun", "done"}
            return all(event in self.events(name) for name in names)

        wait_until(has_come, f"all work is {event}", timeout_s=WAIT_S, every_s=0.1)

    def close(self) -> None:
        send(signal.SIGKILL, [*self.processes(), *self._seen])
        for process in self._started:
            process.wait()
        for path in (self.home / "records", *self.home.glob("*.log")):
            print(f"--- {path.name}\n{path.read_text()}")


def send(number: int, processes: list[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tauraft.Cluster]:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    with tauraft.Cluster("/raft/shop", session_ttl=60, timeout=60) as started:
        yield started


@pytest.fixture
def deployment(cluster: tauraft.Cluster, tmp_path: Path, host: str, stop: str) -> Iterator[Deployment]:
    made = Deployment(tmp_path, HOSTS[host], stop)
    yield made
    made.close()


def is_settled(cluster: tauraft.Cluster) -> bool:
    """Return whether the cluster will repeat nothing, so that the application's records are final."""
    runs = [run for job in cluster.schedules.list() for run in cluster.schedules.history(job.name)]
    return all(run.state == "OK" for run in runs) and not any(cluster.queue(name).len() for name in QUEUES)


@pytest.mark.parametrize(("host", "stop"), CASES)
def test_a_stop_loses_no_work_and_a_graceful_one_repeats_none(
    cluster: tauraft.Cluster, deployment: Deployment, host: str, stop: str
) -> None:
    work = HOSTS[host].work
    waiting = ("next-item",) if "item" in work else ()
    if host in ("script", "uvicorn"):
        cluster.queue("mail").put_many(["item", *waiting])
    old = deployment.start("old")
    if host == "crontab":
        cluster.schedules.trigger(wait_until(cluster.schedules.list, timeout_s=WAIT_S, every_s=0.1)[0].name)
    deployment.wait_for("begun", work)
    everyone = deployment.processes()
    # A parent is the process that has taken the work. Under gunicorn that is a worker, and not the master.
    parents = [psutil.Process(pid) for _, pid in deployment.records("database") or [("", old[0].pid)]]

    if stop == "reload":
        old[0].send_signal(signal.SIGHUP)
    elif stop in GRACEFUL:
        send(signal.SIGTERM, everyone if stop == "sigterm-to-all" else [psutil.Process(one.pid) for one in old])
    else:
        send(signal.SIGKILL if stop == "sigkill" else signal.SIGSTOP, parents)
    if stop != "reload":
        deployment.start("new")
    if stop in GRACEFUL:
        wait_until(lambda: HOSTS[host].stopping in (deployment.home / "old.log").read_text(), timeout_s=WAIT_S)
        (deployment.home / "finish").touch()
    deployment.wait_for("done", work + waiting)
    if stop.startswith("sigterm"):
        wait_until(lambda: not any(is_alive(one.pid) for one in everyone), "the old host has exited", timeout_s=WAIT_S)
    wait_until(lambda: is_settled(cluster), "the cluster has every result", timeout_s=WAIT_S, every_s=0.1)

    # An external program keeps its default handling of SIGTERM, which ends it.
    may_finish = stop in GRACEFUL and (host, stop) != ("crontab", "sigterm-to-all")
    expected = dict.fromkeys(work, ["begun", "done"] if may_finish else ["begun", "begun", "done"])
    expected |= {name: ["begun", "done"] for name in waiting}
    assert {name: deployment.events(name) for name in expected} == expected
    if waiting and stop != "reload":
        assert deployment.records("next-item")[0][1] not in [one.pid for one in parents]
