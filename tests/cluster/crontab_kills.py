"""Kills the members and runners of three hosts that run the same crontabs, and checks what has run.

    python -m tests.cluster.crontab_kills KILLS [--seed SEED]

Each host is a data directory and a loopback port. It has a `tauraft up` process and two `tauraft cron run` processes,
one for each kind of delivery. Whichever of them is first runs the host's node. Each step sends SIGKILL to one process
or to a whole host, and starts them again. These must hold:

- Every tick is in the history exactly once.
- An ``at_most_once`` tick never runs twice, and an ``at_least_once`` tick that was cut off runs again.
- No process that a killed runner had started survives it, not even a daemon that ignores SIGTERM.
"""

from __future__ import annotations

import argparse
import os
import secrets
import socket
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import psutil

import tauraft
from tauraft_primitives.cron.messages import TickRow
from tests.polling import wait_until
from tools.quick_python import QuickPython

NAMESPACE = "/raft/crontab"
DELIVERIES = ("at_most_once", "at_least_once")
TIMEOUT_S = 90.0
SECOND = timedelta(seconds=1)
# The first line is running most of the time. The second is always running on some host, and has a daemon.
CRONTAB = """\
@every 1s echo $TAURAFT_TOKEN | tee -a {log}; sleep 0.7
@every 1s sh -c 'trap "" TERM; (setsid sleep 1000 &); sleep 1000'
"""


class Process:
    """One process of a host. Each start has its own working directory, by which its descendants are recognised."""

    def __init__(self, directory: Path, arguments: Sequence[str], env: dict[str, str]) -> None:
        self._directory, self._arguments, self._env = directory, arguments, env
        self.start()

    def start(self) -> None:
        self.home = Path(tempfile.mkdtemp(dir=self._directory))
        with (self.home / "log").open("w") as log:
            self.process = QuickPython(
                [sys.executable, "-m", "tauraft", *self._arguments],
                env=self._env | {"HOME": str(self.home)}, cwd=self.home, stdout=log, stderr=log,
            )  # fmt: skip

    def is_ready(self) -> bool:
        log = (self.home / "log").read_text()
        assert self.process.poll() is None, log
        return " is up: " in log or "tauraft: running " in log

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def descendants(self) -> list[psutil.Process]:
        found = [one for one in psutil.process_iter(["cwd"]) if one.info["cwd"] == str(self.home)]
        return [one for one in found if one.pid != self.process.pid]

    def end(self) -> None:
        self.kill()
        for one in self.descendants():
            with suppress(psutil.NoSuchProcess):
                one.kill()


def play(directory: Path, kills: int, seed: int) -> Counter[str]:
    """Run the hosts in ``directory`` through ``kills`` kills. Return how often each thing happened."""
    random, counts = Random(seed), Counter[str]()
    addresses, key = _free_addresses(3), directory / "key"
    key.touch(0o600)
    key.write_text(secrets.token_hex(32))
    for delivery in DELIVERIES:
        (directory / delivery).write_text(CRONTAB.format(log=directory / f"{delivery}.log"))
    with ExitStack() as stack:
        hosts = [_start_host(directory, address, addresses, stack) for address in addresses]
        everything = [process for host in hosts for process in host]
        wait_until(
            lambda: all(process.is_ready() for process in everything), "all hosts have started", timeout_s=TIMEOUT_S
        )
        client = stack.enter_context(tauraft.Client(NAMESPACE, addresses, key_file=str(key), timeout=60))
        jobs = {job.name: job.name.split("/")[1] for job in client.schedules.list()}
        assert len(jobs) == 4, jobs
        began = datetime.now(UTC).replace(microsecond=0) + SECOND
        first_term = client.status().term
        for step in range(kills):
            _wait_for_successes(client, jobs)
            busy = wait_until(
                lambda: [one for one in everything if one.descendants()], "a command runs", timeout_s=TIMEOUT_S
            )
            victims = ([random.choice(busy)], random.choice(hosts), [random.choice(everything)])[step % 3]
            counts["descendants of killed processes"] += sum(len(victim.descendants()) for victim in victims)
            _kill(victims)
            counts["killed processes"] += len(victims)
            for victim in victims:
                victim.start()
            wait_until(
                lambda: all(process.is_ready() for process in everything), "all have restarted", timeout_s=TIMEOUT_S
            )
        _wait_for_successes(client, jobs)
        counts["Raft terms"] = client.status().term - first_term
        ended = datetime.now(UTC) - 2 * SECOND
        for job in jobs:
            client.schedules.pause(job)
        for job, delivery in jobs.items():
            if _is_short(job):
                wait_until(
                    lambda job=job: all(row.finished for row in _history(client, job)), "runs end", timeout_s=TIMEOUT_S
                )
                tokens = [int(word) for word in (directory / f"{delivery}.log").read_text().split()]
                _check_runs(_history(client, job), tokens, delivery)
            rows = _history(client, job)
            counts["ticks"] += _check_ticks(rows, began, ended)
            counts.update(f"{delivery} {row.state}" for row in rows if row.state != "SKIPPED")
            counts[f"{delivery} repeated"] += sum(row.attempts > 1 for row in rows)
        _kill(everything)
    assert counts["at_most_once repeated"] == 0
    return counts


def _start_host(directory: Path, address: str, addresses: Sequence[str], stack: ExitStack) -> list[Process]:
    env = {name: value for name, value in os.environ.items() if not name.startswith("TAURAFT_")}
    env |= {"TAURAFT_STATE_DIR": str(directory), "TAURAFT_KEY_FILE": str(directory / "key")}
    node = ["-n", NAMESPACE, "--data-dir", str(directory / address.replace(":", "-")), "--listen", address]
    node += ["--expect", "3", *(f"--peer={peer}" for peer in addresses)]
    commands = [["cron", "run", str(directory / one), "--keep-env", "--delivery", one] for one in DELIVERIES]
    host = [Process(directory, [*command, *node], env) for command in (["up"], *commands)]
    for process in host:
        stack.callback(process.end)
    return host


def _free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]


def _kill(victims: Sequence[Process]) -> None:
    for victim in victims:
        victim.kill()
    wait_until(
        lambda: not any(victim.descendants() for victim in victims), "no child is left behind", timeout_s=TIMEOUT_S
    )


def _is_short(job: str) -> bool:
    return "/echo-" in job


def _history(client: tauraft.Client, job: str) -> Sequence[TickRow]:
    return client.schedules.history(job, 1_000)


def _wait_for_successes(client: tauraft.Client, jobs: dict[str, str]) -> None:
    now = datetime.now(UTC)

    def has_succeeded(job: str) -> bool:
        return any(row.state == "OK" and row.finished > now for row in client.schedules.history(job, 10))

    wait_until(lambda: all(map(has_succeeded, filter(_is_short, jobs))), "both crontabs run", timeout_s=TIMEOUT_S)


def _check_ticks(rows: Sequence[TickRow], began: datetime, ended: datetime) -> int:
    """Check that ``rows`` cover each second between the two times once, and return the number of those seconds."""
    seen = Counter(at for row in rows for at in _seconds(row.scheduled_at, row.until or row.scheduled_at))
    if len(rows) == 1_000:  # older rows have left the history
        began = max(began, rows[-1].scheduled_at)
    wrong = {at: seen[at] for at in _seconds(began, ended) if seen[at] != 1}
    assert not wrong, (rows[0].job, wrong)
    return len(_seconds(began, ended))


def _check_runs(rows: Sequence[TickRow], tokens: Sequence[int], delivery: str) -> None:
    """Compare the history with the ``tokens`` that the commands have logged. Each attempt has its own token."""
    assert len(set(tokens)) == len(tokens), "an attempt ran twice"
    for row in rows:
        assert row.state in ("OK", "SKIPPED") or (row.state == "LOST" and delivery == "at_most_once"), row
        if row.state == "OK":
            assert (row.exit_code, row.output) == (0, f"{row.token}\n") and row.token in tokens, row
    oldest = min(row.token for row in rows if row.token) if len(rows) == 1_000 else 0
    earlier_attempts = {token for token in tokens if token >= oldest} - {row.token for row in rows}
    allowed = 0 if delivery == "at_most_once" else sum(row.attempts - 1 for row in rows if row.attempts)
    assert len(earlier_attempts) <= allowed, earlier_attempts


def _seconds(first: datetime, last: datetime) -> list[datetime]:
    return [first + SECOND * step for step in range((last - first) // SECOND + 1)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kills", type=int)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="crontab-kills-")).resolve()
    print(f"the logs are in {directory}", flush=True)
    for what, count in sorted(play(directory, arguments.kills, arguments.seed).items()):
        print(f"{count:6} {what}")


if __name__ == "__main__":
    main()
