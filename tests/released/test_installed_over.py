"""Running processes of the last release keep working after this version has been installed over their files.

Whatever they import from then on is new code, beside the old modules that they have loaded. A rollback is the same
with the two versions exchanged.
"""

from __future__ import annotations

import re
import shutil
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import tauraft
from tauraft.http import create_token
from tauraft_primitives.console.messages import WhereServed
from tests.cluster.harness import ROOT, Processes, Worker
from tests.cluster.release_trees import tree_of
from tests.http.console.visitors import Visitor
from tests.polling import wait_until
from tests.released.installed_over import NAMESPACE
from tests.released.releases import PLACE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

RELEASE = "88fde7a"
PACKAGES = ("tauraft", "plugins/tauraft_plugins", "primitives/tauraft_primitives", "integrations/tauraft_integrations")
KEY = bytes(range(32))
TIMEOUT_S = 120


@dataclass(frozen=True, slots=True)
class OldProcesses:
    directory: Path
    member: Worker
    standby: Worker
    client: Worker
    preloaded: Worker
    crontab: Worker  # has a cluster of its own, and has served HTTP since before the install

    def connect(self, data_dir: str) -> tauraft.Client:
        return tauraft.Client(NAMESPACE, data_dir=self.directory / data_dir, encryption_key=KEY)


def install(tree: Path, site: Path) -> None:
    """Replace the packages as pip does, so that no old file remains."""
    for package in PACKAGES:
        target = site / Path(package).name
        if target.exists():
            shutil.rmtree(target)
        shutil.copytree(tree / package, target)


def ready(worker: Worker) -> Worker:
    assert worker.line(TIMEOUT_S) == "ready"
    return worker


@pytest.fixture(params=["upgrade", pytest.param("rollback", marks=pytest.mark.soak)])
def old(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[OldProcesses]:
    release, site = tree_of(RELEASE, tmp_path / "release"), tmp_path / "site"
    running, installed = (release, ROOT) if request.param == "upgrade" else (ROOT, release)
    install(running, site)
    for name in ("installed_over.py", "acme_seats.py"):
        shutil.copy(PLACE / name, site)
    for metadata in release.glob("*.dist-info"):
        shutil.copytree(metadata, site / metadata.name)
    (tmp_path / "backups/raft-test").mkdir(parents=True)
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(KEY.hex(), encoding="utf-8")
    (tmp_path / "crontab").write_text(f"@yearly touch '{tmp_path}/line'\n", encoding="utf-8")
    processes = Processes(tmp_path)
    processes.environment |= {
        "PYTHONPATH": str(site),
        "PYTHONDONTWRITEBYTECODE": "",
        "TAURAFT_KEY_FILE": str(tmp_path / "key"),
        "TAURAFT_SESSION_TTL": str(TIMEOUT_S),
    }

    def start(data_dir: str, *arguments: str) -> Worker:
        # An option for the interpreter rules out the fork server, which would import many modules in advance.
        command = ["-P", str(site / "installed_over.py"), *arguments]
        state = processes.state / data_dir  # so that the two clusters do not discover each other
        state.mkdir(mode=0o700, exist_ok=True)
        return processes.start(command, TAURAFT_DATA_DIR=str(tmp_path / data_dir), TAURAFT_STATE_DIR=str(state))

    try:
        member = ready(start("app", "member"))
        crontab = start("cron", "cron", "run", "crontab", "-n", NAMESPACE, "--expect", "1", "--http", "127.0.0.1:0")
        standby, client = start("app", "member"), start("app", "client")
        preloaded = ready(start("preloaded", "preloaded"))
        started = OldProcesses(tmp_path, member, ready(standby), ready(client), preloaded, ready(crontab))
        with started.connect("cron") as cron:  # its own start may outlast that of its node
            wait_until(lambda: cron.schedules.list() and cron.query(WhereServed()), "cron runs", timeout_s=TIMEOUT_S)
        install(installed, site)
        for metadata in site.glob("*.dist-info"):
            shutil.rmtree(metadata)  # the entry points now come from this version's own installation
        yield started
    finally:
        processes.end()
        print(*(worker.errors for worker in processes.workers), sep="\n")


def test_old_processes_use_each_feature_for_the_first_time_after_the_install(old: OldProcesses) -> None:
    """This is one test because the start takes long, and each close depends on the steps before it."""
    old.client.ask("use_handles(cluster)", TIMEOUT_S)
    check_exit(old.client)

    old.preloaded.ask("start_twice(cluster)", TIMEOUT_S)
    check_exit(old.preloaded)

    old.member.ask("use_handles(cluster), spawn_job(cluster), serve(cluster)", TIMEOUT_S)
    check_node(old.member)
    with old.connect("app") as client:
        check_run(client, "spawned", old.directory / "spawned")
        check_http(client)
    check_final_backup(old.member, old.directory)

    wait_until(lambda: old.standby.ask("cluster.place()[1]"), "the standby runs the node", timeout_s=TIMEOUT_S)
    check_node(old.standby)
    check_final_backup(old.standby, old.directory)

    with old.connect("cron") as client:
        [job] = client.schedules.list()
        client.schedules.trigger(job.name)
        check_run(client, job.name, old.directory / "line")
        check_http(client)
    old.crontab.signal(signal.SIGTERM)
    assert old.crontab.process.wait(TIMEOUT_S) == 0
    assert "Traceback" not in old.crontab.errors


def check_node(node: Worker) -> None:
    """Check a third-party plugin, metrics, SQL and doctor."""
    node.ask("cluster.barrier(30), use_plugin(cluster), len(cluster.metrics())", TIMEOUT_S)
    assert node.ask("list(cluster.sql('SELECT guest FROM acme_seats_seats', timeout=60))", TIMEOUT_S) == [["alice"]]
    assert "checks did not run" not in node.ask("doctor(cluster)", TIMEOUT_S)


def check_run(client: tauraft.Client, job: str, result: Path) -> None:
    def finished() -> list[tauraft.TickRow]:
        return [run for run in client.schedules.history(job) if run.finished]

    runs = wait_until(finished, "the job has run", timeout_s=TIMEOUT_S, every_s=0.2)
    assert result.exists() and not runs[0].error, runs


def check_http(client: tauraft.Client) -> None:
    [served] = wait_until(lambda: client.query(WhereServed()), "the console is served", timeout_s=TIMEOUT_S)
    visitor = Visitor(served.address, client, is_operator=True)
    client.queue("mail").put(b"1")
    with client.lock("report"), client.queue("mail").claim():
        pages = set(re.findall(r'href="/console/([\w-]+)"', visitor.see("")))
        assert pages >= {"cron", "locks", "queues"}
        for page in sorted(pages):
            visitor.see(page)
        visitor.see("queues", name="mail")
        visitor.see("", part="health")
        token = create_token(KEY, "test")
        for path in ("/readyz", "/metrics", "/v1/openapi.json", "/v1/kv", "/v1/cron", "/v1/locks/report"):
            status, text, _ = visitor.ask("GET", path, Authorization=f"Bearer {token}")
            assert status == 200, (path, text)


def check_final_backup(node: Worker, directory: Path) -> None:
    revision = node.ask("cluster.kv.put('last', b'1')", TIMEOUT_S)
    check_exit(node)
    assert max(int(file.name.partition("-")[0]) for file in directory.glob("backups/*/*.tar")) >= revision


def check_exit(worker: Worker) -> None:
    assert worker.ask("foreign_modules()", TIMEOUT_S) == []
    assert worker.end(TIMEOUT_S) == 0
    assert "Traceback" not in worker.errors
