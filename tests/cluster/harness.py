"""Runs real processes for a test, sends them commands line by line, and kills them when the test ends.

Each test gets its own ``Processes`` (the fixture ``processes``). It has a private state directory, so its nodes cannot
discover those of another test or of the user.

``node(...)`` starts ``tests/cluster/worker.py``, which runs a ``tauraft.Cluster``. ``ask`` evaluates an expression in
that worker and returns the value, or raises ``WorkerError`` if the expression raised. ``script(...)`` runs a file as a
user would.

A worker also exits when its standard input closes, so a killed test run leaves no workers behind.
"""

from __future__ import annotations

import json
import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tools.quick_python import QuickPython, run

ROOT = Path(__file__).parents[2]
PATIENCE_S = 30.0
# A session with this TTL outlasts every test. If its holds are released at all, the expiry was not the reason.
ENDLESS_TTL_S = 3_600


class WorkerError(Exception):
    """An expression raised an exception in the worker. ``kind`` is the name of the exception's class."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind
        self.message = message


class Worker:
    """One child process. ``line`` reads its standard output, and its standard error is saved to a file."""

    def __init__(
        self,
        arguments: Sequence[str],
        environment: dict[str, str],
        directory: Path,
        log: Path,
        place: Sequence[str] = (),
        python: str = sys.executable,
    ) -> None:
        self._log = log
        self.begun: dict[str, Any] = {}  # the arguments of ``Processes.begin``, kept for restarts
        with log.open("ab") as errors:
            self.process = QuickPython(
                [python, *arguments],
                place=place,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=environment,
                cwd=directory,
                start_new_session=True,
            )
        self._lines: queue.Queue[bytes] = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def errors(self) -> str:
        return self._log.read_text(errors="replace")

    def line(self, patience_s: float = PATIENCE_S) -> str:
        """Return the next line of output. If none comes, raise ``AssertionError`` with the standard error."""
        try:
            line = self._lines.get(timeout=patience_s)
        except queue.Empty:
            raise AssertionError(f"process {self.pid} said nothing for {patience_s:g} s; {self.errors}") from None
        if not line:
            self._lines.put(b"")
            raise AssertionError(f"process {self.pid} ended ({self.process.wait()}): {self.errors}")
        return line.decode().rstrip("\n")

    def send(self, expression: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(expression).encode() + b"\n")
        self.process.stdin.flush()

    def answer(self, patience_s: float = PATIENCE_S) -> Any:
        told = json.loads(self.line(patience_s))
        if "error" in told:
            raise WorkerError(*told["error"])
        return told["value"]

    def ask(self, expression: str, patience_s: float = PATIENCE_S) -> Any:
        """Evaluate ``expression`` in the worker and return its value. It can use ``cluster`` and ``tauraft``."""
        self.send(expression)
        return self.answer(patience_s)

    def is_alive(self) -> bool:
        return self.process.poll() is None

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        self.signal(signal.SIGKILL)
        self.process.wait()

    def stop(self) -> None:
        self.signal(signal.SIGSTOP)

    def go_on(self) -> None:
        self.signal(signal.SIGCONT)

    def signal(self, number: int) -> None:
        if self.is_alive():
            self.process.send_signal(number)

    def end(self, patience_s: float = PATIENCE_S) -> int:
        """Close the standard input, which makes a worker exit cleanly, and return the exit code."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        return self.process.wait(patience_s)

    def discard(self) -> None:
        self.kill()
        for pipe in (self.process.stdin, self.process.stdout):
            try:
                if pipe is not None:
                    pipe.close()
            except BrokenPipeError:
                pass
        self._reader.join(5)

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(line)
        self._lines.put(b"")


class Processes:
    """All processes of one test."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.state = directory / "state"
        self.state.mkdir(mode=0o700)
        self.workers: list[Worker] = []
        self.place: Sequence[str] = ()  # the test host to run on (see ``QuickPython``); empty for this machine
        self.python = sys.executable
        paths = [str(ROOT / folder) for folder in ("", "plugins", "primitives", "integrations")]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TAURAFT_")}
        self.environment = {**inherited, "TAURAFT_STATE_DIR": str(self.state), "PYTHONPATH": os.pathsep.join(paths)}

    def start(self, arguments: Sequence[str], **environment: str) -> Worker:
        log = self.directory / f"process-{len(self.workers)}.err"
        worker = Worker(arguments, {**self.environment, **environment}, self.directory, log, self.place, self.python)
        self.workers.append(worker)
        return worker

    def tauraft(self, directory: str, *words: str) -> subprocess.CompletedProcess[Any]:
        """Run ``tauraft --json WORDS`` on ``/raft/test`` with the given data directory, and wait until it exits."""
        target = ["-n", "/raft/test", "--data-dir", str(self.directory / directory)]
        command = [sys.executable, "-m", "tauraft", "--json", *target, *words]
        return run(command, env=self.environment, text=True, timeout=60)

    def script(self, source: str, *arguments: str) -> Worker:
        path = self.directory / f"script-{len(self.workers)}.py"
        path.write_text(source, encoding="utf-8")
        return self.start([str(path), *arguments])

    def begin(self, namespace: str = "/raft/test", kind: str = "Cluster", **options: Any) -> Worker:
        """Start a worker without waiting. Its first ``answer`` returns its state, or raises its startup error."""
        if kind == "Cluster":
            options = {"preset": "local", **options}
        worker = self.start(["-m", "tests.cluster.worker", kind, namespace, json.dumps(options)])
        worker.begun = {"namespace": namespace, "kind": kind, **options}
        return worker

    def again(self, ended: Worker) -> Worker:
        """Restart a worker that has exited, with the same options and data directory."""
        return self.node(**ended.begun)

    def node(self, namespace: str = "/raft/test", kind: str = "Cluster", **options: Any) -> Worker:
        """Start a worker, and wait until it is ready."""
        worker = self.begin(namespace, kind, **options)
        worker.answer()
        return worker

    def nodes(self, count: int, namespace: str = "/raft/test", **options: Any) -> list[Worker]:
        """Start ``count`` members at once, in the directories ``d0``, ``d1``, ..., and wait until all are ready."""
        begun = [
            self.begin(namespace, data_dir=str(self.directory / f"d{number}"), **options) for number in range(count)
        ]
        for worker in begun:
            worker.answer()
        return begun

    def end(self) -> None:
        for worker in self.workers:
            worker.discard()
