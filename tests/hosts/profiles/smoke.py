"""A user's program that tries each feature which depends on the host: storage, sockets, child processes and SQL.

It has no ``assert`` statements, because one profile runs it with ``-OO``.
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import Literal

import tauraft
from tauraft.fsm import FSM, Context, Table, applies
from tests.polling import wait_until

NAMESPACE, TEXT, TIMEOUT_S = "/raft/smoke", "café 日本", 60
HOME = Path.home()
COMMAND = ["tauraft", "-n", NAMESPACE, "--timeout", str(TIMEOUT_S)]


class Tally(FSM, name="acme.tally"):
    sums: Table[str, int]

    @applies
    def add(self, context: Context, name: str) -> int:
        self.sums[name] = self.sums.get(name, 0) + 1
        return self.sums[name]


cluster = tauraft.Cluster(NAMESPACE, plugins=[Tally])


def main() -> None:
    with cluster:
        with cluster.lock(TEXT):
            revision = cluster.kv.put(TEXT, "old")
        cluster.kv.put(TEXT, "new")
        cluster.queue("mail").put(bytes(500_000))
        cluster.submit(Tally.add("hits"))
        run_job("thread", process=False)
        run_job("spawn", process="spawn")
        run_crontab()
        for schedule in cluster.schedules.list():
            cluster.schedules.delete(schedule.name)
        expect(output_of(*COMMAND, "lock", "run", "report", "--", "echo", "held"), b"held\n")
        output_of(sys.executable, __file__, "client")
        for words in (["status"], ["doctor"], ["backup", str(HOME / "backup.tar")]):
            output_of(*COMMAND, *words)
        cluster.snapshot()
    with tauraft.Cluster(NAMESPACE, plugins=[Tally]) as again:
        expect(again.submit(Tally.add("hits")), 2)
        expect(again.counter("runs").add(0), 2)
        expect(again.sql("SELECT key, value FROM acme_tally_sums", timeout=TIMEOUT_S).rows, (("hits", 2),))
        expect(again.as_of(revision=revision).sql("SELECT name FROM locks", timeout=TIMEOUT_S).rows, ((TEXT,),))
        ((at,),) = again.sql("SELECT max(at) FROM history", timeout=TIMEOUT_S).rows
        expect(abs(at.timestamp() - time.time()) < 600, True)


def client() -> None:
    with tauraft.Client(NAMESPACE) as other, other.lock(TEXT), other.queue("mail").claim() as item:
        expect(len(item.body), 500_000)


def job(tick: tauraft.Tick) -> None:
    cluster.counter("runs").add(1)


def run_job(name: str, process: Literal["spawn", False]) -> None:
    cluster.cron("@yearly", name=name, process=process)(job)
    cluster.schedules.trigger(name)
    errors = wait_until(
        lambda: [run.error or None for run in cluster.schedules.history(name) if run.finished],
        f"the job {name!r} has run",
        timeout_s=TIMEOUT_S,
        every_s=0.1,
    )
    expect(errors, [None])


def run_crontab() -> None:
    (HOME / "crontab").write_text(f"# {TEXT}\n@every 1s touch '{HOME}/ran'\n", encoding="utf-8")
    with subprocess.Popen([*COMMAND, "cron", "run", HOME / "crontab"]) as runner:
        try:
            wait_until((HOME / "ran").exists, "the crontab's command has run", timeout_s=TIMEOUT_S)
        finally:
            runner.terminate()


def output_of(*command: str) -> bytes:
    done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S)
    if done.returncode or b"Traceback" in done.stderr:
        raise AssertionError(done)
    return done.stdout


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"expected {expected!a}, got {found!a}")


if __name__ == "__main__":
    if sys.argv[1:] == ["client"]:
        client()
    else:
        main()
