"""`tauraft demo`: runs three nodes on this machine, kills the leader with SIGKILL, and checks that nothing was lost.

Each node is a process with its own data directory, and the nodes discover each other. This process is only a client,
connected over libp2p. One thread writes keys and records which writes were acknowledged, while four others increment a
counter under a lock. The leader is killed and later restarted. Finally everything is read back and compared.

The demo fails if an acknowledged write is missing, if the counter does not match the increments, or if a fencing token
is not greater than the one before it. An increment whose outcome is unknown may or may not count. All processes and
directories are removed at the end, even after an interruption.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, field
from typing import Any

import click

from tauraft.cli import Target, pass_target
from tauraft.engine.processes.interpreter import import_root
from tauraft.records import dataclass
from tauraft.util import system

NAMESPACE = "/raft/demo"
NODES = 3
WORKERS = 4
START_TIMEOUT_S = 30.0
# Runs `tauraft` and exits when stdin closes, so that no node is left running if the demo is killed or its terminal is
# closed. The first argument is the folder that contains tauraft, which the path lacks after `pip install --target`.
NODE_PROGRAM = """
import os, sys, threading
if (home := sys.argv.pop(1)) not in sys.path:
    sys.path.insert(0, home)
from tauraft.cli.main import main
threading.Thread(target=lambda: (os.read(0, 1), os._exit(1)), daemon=True).start()
main()
"""


@dataclass(slots=True)
class Node:
    """One node, whose process may be killed and started again."""

    name: str
    data_dir: str
    log_path: str
    process: subprocess.Popen[str] | None = None
    peer_id: str = ""
    addresses: tuple[str, ...] = ()

    def start(self) -> None:
        """Start the node's process and wait until it is ready."""
        # An explicit timeout lets the first node form the cluster alone, even in a pod or below a tauraft.toml.
        environment = {**os.environ, "TAURAFT_BOOTSTRAP_TIMEOUT": "2"}
        with open(self.log_path, "a") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-c", NODE_PROGRAM, import_root(), "--json", "up", NAMESPACE,
                 "--data-dir", self.data_dir, "--preset", "local"],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True, start_new_session=True,
                env=environment,
            )  # fmt: skip
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            with open(self.log_path) as log:
                raise click.ClickException(f"{self.name} did not start: {log.read().strip() or 'it printed no error'}")
        ready = json.loads(line)
        self.peer_id, self.addresses = ready["peer_id"], tuple(ready["addresses"])

    def kill(self) -> None:
        """Kill the node's process with SIGKILL and wait for it to exit."""
        if self.process is not None:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()
            for pipe in filter(None, (self.process.stdin, self.process.stdout)):
                pipe.close()
            self.process = None


@dataclass(slots=True)
class Record:
    """What the clients saw. Each field is written by one thread."""

    acknowledged: dict[str, bytes] = field(default_factory=dict)
    longest_gap_s: float = 0.0
    gap_around_kill_s: float = 0.0
    increments: int = 0
    unknown_increments: int = 0
    tokens: list[int] = field(default_factory=list)
    tokens_by_worker: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Verdict:
    ok: bool
    acknowledged_writes: int
    missing_writes: int
    counter: int
    acknowledged_increments: int
    unknown_increments: int
    tokens: int
    tokens_increase: bool
    longest_gap_ms: int
    gap_around_kill_ms: int
    seconds: float


class Demo:
    def __init__(self, directory: str, seconds: float, say: Callable[[str], None]) -> None:
        self.directory = directory
        self.seconds = seconds
        self.record = Record()
        self.nodes = [
            Node(f"node {number}", os.path.join(directory, f"node-{number}"), os.path.join(directory, f"log-{number}"))
            for number in range(NODES)
        ]
        self._say = say
        self._stop = threading.Event()
        self._began = time.monotonic()
        self._killed_at: float | None = None

    def run(self) -> Verdict:
        import tauraft

        self.say("starting three nodes, each with a directory of its own")
        self._in_parallel([node.start for node in self.nodes])
        addresses = [address for node in self.nodes for address in node.addresses]
        with tauraft.Client(NAMESPACE, addresses, label="demo", timeout=20) as client:
            self._wait_for_three_voters(client)
            threads = [threading.Thread(target=self._guarded, args=(self._write, client), name="writer")]
            threads += [
                threading.Thread(
                    target=self._guarded, args=(self._count, client, f"worker {number}"), name=f"w{number}"
                )
                for number in range(WORKERS)
            ]
            for thread in threads:
                thread.start()
            try:
                self._watch(client, self.seconds / 3)
                killed = self._kill_the_leader(client)
                self._watch(client, self.seconds / 3)
                self.say(f"{killed.name} is started again")
                killed.start()
                self._watch(client, self.seconds / 3)
            finally:
                self._stop.set()
                for thread in threads:
                    thread.join()
            return self._judge(client)

    def say(self, text: str) -> None:
        self._say(f"{time.monotonic() - self._began:6.1f} s  {text}")

    def close(self) -> None:
        self._stop.set()
        for node in self.nodes:
            node.kill()

    def _in_parallel(self, calls: list[Callable[[], None]]) -> None:
        failures: list[BaseException] = []

        def run(call: Callable[[], None]) -> None:
            try:
                call()
            except Exception as error:  # raised below, in the calling thread
                failures.append(error)

        threads = [threading.Thread(target=run, args=(call,)) for call in calls]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if failures:
            raise failures[0]

    def _wait_for_three_voters(self, client: Any) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            voters = [member for member in client.members() if member.role == "voter"]
            if len(voters) == NODES:
                break
            if time.monotonic() > deadline:
                raise click.ClickException(
                    f"only {len(voters)} of {NODES} nodes became voters within {START_TIMEOUT_S:g} s"
                )
            time.sleep(0.05)
        self.say(f"one cluster of three voters; {self._leader(client).name} leads")

    def _leader(self, client: Any) -> Node:
        peer_id = client.wait_for_leader(20).peer_id
        return next(node for node in self.nodes if node.peer_id == peer_id)

    def _kill_the_leader(self, client: Any) -> Node:
        leader = self._leader(client)
        assert leader.process is not None
        self.say(f"kill -9 {leader.process.pid}: {leader.name}, the leader")
        self._killed_at = time.monotonic()
        leader.kill()
        return leader

    def _watch(self, client: Any, seconds: float) -> None:
        """Print a progress line every second for the given number of seconds."""
        end = time.monotonic() + seconds
        before = len(self.record.acknowledged)
        while (now := time.monotonic()) < end:
            self._stop.wait(min(1.0, end - now))
            done = len(self.record.acknowledged)
            status = client.status()
            leader = next(
                (node.name for node in self.nodes if status.leader and node.peer_id == status.leader.peer_id), "?"
            )
            tokens = " ".join(f"{token}" for _, token in sorted(self.record.tokens_by_worker.items()))
            self.say(
                f"{leader} leads term {status.term}; {done - before:5} writes/s; longest gap "
                f"{self.record.longest_gap_s * 1000:4.0f} ms; count {self.record.increments}; tokens {tokens}"
            )
            before = done

    # The clients' threads.

    def _guarded(self, work: Callable[..., None], *arguments: Any) -> None:
        try:
            work(*arguments)
        except Exception as error:  # the error is reported in the verdict
            self.record.problems.append(f"{type(error).__name__}: {error}")
            self._stop.set()

    def _write(self, client: Any) -> None:
        import tauraft

        number, last = 0, time.monotonic()
        while not self._stop.is_set():
            key, value = f"written/{number:08}", f"value {number}".encode()
            number += 1
            try:
                client.kv.put(key, value)
            except tauraft.Unavailable:
                continue  # the write was not acknowledged, so it may be missing later
            now = time.monotonic()
            self.record.acknowledged[key] = value
            gap, last = now - last, now
            self.record.longest_gap_s = max(self.record.longest_gap_s, gap)
            if self._killed_at is not None and now - gap <= self._killed_at <= now:
                self.record.gap_around_kill_s = gap

    def _count(self, client: Any, worker: str) -> None:
        import tauraft

        lock = client.lock("count", reason=worker)
        while not self._stop.is_set():
            try:
                with lock.acquire(timeout=20) as hold:
                    self.record.tokens.append(
                        hold.token
                    )  # only the lock's holder appends, so the list is in the order of acquisition
                    self.record.tokens_by_worker[worker] = hold.token
                    entry = client.kv.get("count")
                    hold.check()
                    try:
                        client.kv.put("count", str(int(entry.value) + 1 if entry else 1))
                    except tauraft.Unavailable:
                        self.record.unknown_increments += 1
                        raise
                    self.record.increments += 1
            except tauraft.Unavailable, tauraft.WaitTimeout, tauraft.LockLost:
                continue

    def _judge(self, client: Any) -> Verdict:
        record = self.record
        self.say("everything is read back")
        present: dict[str, bytes] = {}
        cursor: str | None = None
        while True:
            page = client.kv.items("written/", limit=1000, cursor=cursor)
            present.update((entry.key, entry.value) for entry in page)
            cursor = page.cursor
            if cursor is None:
                break
        missing = sum(1 for key, value in record.acknowledged.items() if present.get(key) != value)
        entry = client.kv.get("count")
        counter = int(entry.value) if entry else 0
        increase = all(a < b for a, b in zip(record.tokens, record.tokens[1:], strict=False))
        is_counted = record.increments <= counter <= record.increments + record.unknown_increments
        for problem in record.problems:
            self.say(f"a client failed: {problem}")
        return Verdict(
            ok=not missing and is_counted and increase and bool(record.acknowledged) and not record.problems
            and self._killed_at is not None and record.increments > 0,
            acknowledged_writes=len(record.acknowledged),
            missing_writes=missing,
            counter=counter,
            acknowledged_increments=record.increments,
            unknown_increments=record.unknown_increments,
            tokens=len(record.tokens),
            tokens_increase=increase,
            longest_gap_ms=round(record.longest_gap_s * 1000),
            gap_around_kill_ms=round(record.gap_around_kill_s * 1000),
            seconds=round(time.monotonic() - self._began, 1),
        )  # fmt: skip


def story(verdict: Verdict) -> str:
    def line(holds: bool, text: str) -> str:
        return f"  {'yes' if holds else 'NO '}  {text}"

    return "\n".join(
        [
            "",
            line(not verdict.missing_writes, f"all {verdict.acknowledged_writes} acknowledged writes are there"),
            line(
                verdict.acknowledged_increments <= verdict.counter
                <= verdict.acknowledged_increments + verdict.unknown_increments,
                f"the count is {verdict.counter}: {verdict.acknowledged_increments} acknowledged, "
                f"{verdict.unknown_increments} of unknown outcome",
            ),
            line(verdict.tokens_increase, f"each of {verdict.tokens} holds had a greater token than the one before"),
            f"       without a leader for {verdict.gap_around_kill_ms} ms (between two acknowledged writes)",
            f"  {'PASSED' if verdict.ok else 'FAILED'} in {verdict.seconds} s",
        ]
    )  # fmt: skip


@click.command()
@click.option("--seconds", type=click.FloatRange(3, 300), default=18.0, show_default=True, help="How long to write.")
@pass_target
def demo(target: Target, seconds: float) -> int:
    """Run three nodes on this machine, kill the leader, and check that no write was lost."""
    system.require_posix("`tauraft demo`", "run it in WSL or in a container")
    if getattr(sys, "frozen", False):  # ``sys.executable`` is then the program itself
        raise click.UsageError("`tauraft demo` cannot run in a frozen program; use a regular Python installation")
    directory = tempfile.mkdtemp(prefix="tauraft-demo-")
    before = os.environ.get("TAURAFT_STATE_DIR")
    os.environ["TAURAFT_STATE_DIR"] = directory  # so that the demo's nodes discover only each other
    show = Demo(directory, seconds, lambda text: click.echo(text, err=target.as_json))
    try:
        verdict = show.run()
    finally:
        show.close()
        if before is None:
            del os.environ["TAURAFT_STATE_DIR"]
        else:
            os.environ["TAURAFT_STATE_DIR"] = before
        shutil.rmtree(directory, ignore_errors=True)
    target.show(asdict(verdict), story(verdict))
    return 0 if verdict.ok else 1
