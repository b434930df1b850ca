"""Runs each application server for a minute, with reloads and kills: `python -m tests.examples.minutes [NAME ...]`.

The real server runs an application from `tests/examples/shops`. The application has a cron job that runs every second,
a counter under a lock, and a queue that gets one item for each request. Clients send requests continuously. At moments
that the seed determines, the server is told to reload, its source is touched, or a worker is killed.

Afterwards, the application's own records and the cluster's cron history must show the following:

- Each tick of the job ran once. It may have run again only if its process was killed.
- The counter never decreased and never skipped a number.
- Each item was processed once. It may have been processed again only if its process was killed.
- Each request was answered, or failed shortly after a disturbance. No request took too long.
- There are no more sessions, processes, open files and threads at the end than at the start.
- Nothing is left after the server has exited.

The `judge_...` functions are pure. `Server` starts the real server and sends requests to it.
"""

from __future__ import annotations

import argparse
import http.client
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

import tauraft
from tests.polling import wait_until

SHOPS = Path(__file__).parent / "shops"
BIN = Path(sys.executable).parent
START_S = 300.0  # the time that two workers may take to start on a busy machine
# A slower request counts as hanging, unless it has to wait for a worker to start.
ANSWER_S = 10.0
END_S = 30.0
CLIENTS = 3
THREADS = 4  # the maximum size of a worker's thread pool; a new worker has fewer threads


@dataclass(frozen=True)
class Place:
    """A server to test. ``command`` takes a port and returns the command line, and ``does`` lists the disturbances."""

    command: Callable[[int], Sequence[object]]
    does: tuple[str, ...]
    workers: int = 2
    waits: bool = False  # whether to let the server recover fully before the next disturbance


PLACES = {
    "runserver": Place(
        lambda port: [sys.executable, "-m", "django", "runserver", port, "--settings=django_shop", "--pythonpath=."],
        ("touch", "kill"),
        workers=1,
    ),
    "uwsgi": Place(
        lambda port: [
            "uwsgi", "--plugin", "python3", "--http-socket", f"127.0.0.1:{port}", "--master", "--processes", 2, "--enable-threads",
            "--lazy-apps", "--die-on-term", "--wsgi-file", "wsgi_shop.py", "--touch-reload", "shop.py", "--disable-logging",
        ],
        ("hangup", "touch", "kill"),
        # A worker that is told to exit while it loads the application keeps running for a minute.
        waits=True,
    ),
    "gunicorn": Place(
        lambda port: [
            BIN / "gunicorn", "wsgi_shop:application", "--bind", f"127.0.0.1:{port}", "--workers", 2, "--threads", 4, "--reload",
            "--max-requests", 200,
        ],
        ("hangup", "touch", "kill"),
    ),
    "celery": Place(
        lambda port: [
            BIN / "celery", "-A", "celery_shop", "worker", "--concurrency", 2, "--max-tasks-per-child", 15, "--loglevel", "info",
        ],
        # A process that is killed from outside may die holding the lock of Celery's queue, which blocks all other
        # processes. Celery also loses a task that it accepts while it is told to exit.
        ("crash",),
    ),
    "fastapi": Place(
        lambda port: [sys.executable, "-m", "uvicorn", "fastapi_shop:app", "--port", port, "--workers", 2, "--no-access-log"],
        ("hangup", "kill"),
    ),
    "fastapi-reload": Place(
        lambda port: [sys.executable, "-m", "uvicorn", "fastapi_shop:app", "--port", port, "--reload", "--no-access-log"],
        ("touch",),
        workers=1,
    ),
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Answer:
    number: str
    began_s: float
    ended_s: float
    token: int | None  # the token of the lock under which the request was counted, or None if the request failed
    refusal: str = ""


@dataclass(slots=True)
class Storm:
    """Records the disturbances that were applied to the server."""

    moments_s: list[float] = field(default_factory=list)
    done: Counter[str] = field(default_factory=Counter)
    killed: set[int] = field(default_factory=set)


def judge_answers(answers: Sequence[Answer], moments_s: Sequence[float], start_s: float) -> list[str]:
    """Return a fault for each request that was slow or that failed without a recent disturbance.

    ``start_s`` is how long a worker takes to start on this machine. A request may have to wait for a new worker.
    """
    faults, patience_s = [], ANSWER_S + 2 * start_s
    for one in answers:
        took_s = one.ended_s - max([one.began_s, *(at for at in moments_s if at < one.ended_s)])
        if took_s > patience_s:
            faults.append(
                f"request {one.number} waited {took_s:.1f} s, though nothing happened: {one.refusal or 'answered'}"
            )
        elif one.token is None and not any(at < one.ended_s < at + patience_s for at in moments_s):
            faults.append(f"request {one.number} was refused while nothing happened: {one.refusal}")
    return faults


def judge_orders(orders: Sequence[tuple[int, int]], answered: set[int]) -> list[str]:
    """Return the faults of the counter.

    ``orders`` holds (token, count) pairs in the order in which they were written.
    """
    faults = []
    last_token = last = 0
    for token, count in orders:
        if token <= last_token:
            faults.append(f"the counter: token {token} came after {last_token}")
        # A count may repeat if the previous request was interrupted before it stored the count.
        if count != last + 1 and not (count == last and last_token not in answered):
            faults.append(f"the counter went from {last} to {count}")
        last_token, last = token, count
    lost = answered - {token for token, _ in orders}
    return faults + [f"answers that nobody counted: {sorted(lost)}"] * bool(lost)


def judge_parcels(parcels: Sequence[tuple[str, int, int]], answered: set[str], killed: set[int]) -> list[str]:
    """Return a fault for each queue item that was lost or needlessly repeated. ``parcels`` holds (item, token, pid)."""
    shipped = defaultdict(list)
    for item, token, process in parcels:
        shipped[item].append((token, process))
    faults = [f"item {item} was never worked on" for item in sorted(answered - shipped.keys())]
    for item, times in shipped.items():
        if any(process not in killed for _, process in sorted(times)[:-1]):
            faults.append(f"item {item} was worked on again, though nobody was killed: {sorted(times)}")
    return faults


def judge_runs(
    runs: Sequence[tuple[str, float, int, int]], ledger: Mapping[float, tuple[str, int]], killed: set[int]
) -> list[str]:
    """Return the faults of the cron job.

    ``runs`` holds ("begun" or "ended", tick, token, pid). ``ledger`` maps each tick to its state and its token.
    """
    begun, ended = defaultdict(list), set()
    for what, at, token, process in runs:
        if what == "begun":
            begun[at].append((token, process))
        else:
            ended.add((at, token))
    faults = [f"tick {at} was run, and is not in the ledger" for at in sorted(begun.keys() - ledger.keys())]
    for at, (state, token) in ledger.items():
        times = sorted(begun[at])
        # A tick may be lost if its process was killed and the next tick was due before another worker was available.
        was_cut_off = state == "LOST" and killed and all(process in killed for _, process in times)
        if state not in ("OK", "SKIPPED") and not was_cut_off:
            faults.append(f"tick {at} is {state}")
        if any(process not in killed for _, process in times[:-1]):
            faults.append(f"tick {at} was run again, though nobody was killed: {times}")
        if state == "OK" and (at, token) not in ended:
            faults.append(f"tick {at} is OK by a run that did not end: {token} of {times}")
        if state == "SKIPPED" and times:
            faults.append(f"tick {at} is SKIPPED, and was run: {times}")
    return faults


class Server:
    def __init__(self, place: Place, directory: Path) -> None:
        self.place, self.directory = place, directory
        for shop in SHOPS.glob("*.py"):
            shutil.copy(shop, directory)
        for folder in ("tasks", "control", "results"):
            (directory / folder).mkdir()
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.port = free.getsockname()[1]
        paths = [str(directory), *filter(None, sys.path), sysconfig.get_path("purelib")]
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("TAURAFT_")} | {
            "TAURAFT_STATE_DIR": str(directory / "state"),
            "TAURAFT_DATA_DIR": str(directory / "node"),
            "TAURAFT_PRESET": "local",
            # uWSGI embeds its own Python, which must not see this interpreter's standard library.
            "PYTHONPATH": os.pathsep.join(
                path for path in paths if "site-packages" in path or not path.startswith(sys.base_prefix)
            ),
            "HOME": str(directory),
            "PYTHONUNBUFFERED": "1",
        }
        self.log = directory / "log"
        self._tasks = self._ask_celery() if place is PLACES["celery"] else None
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as output:
            self.process = subprocess.Popen(
                [str(word) for word in self.place.command(self.port)],
                cwd=self.directory, env=self._environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip

    def _ask_celery(self) -> Any:
        from celery import Celery

        app = Celery(
            "shop", broker="filesystem://", backend=f"file://{self.directory / 'results'}", set_as_current=False
        )
        tasks = str(self.directory / "tasks")
        control = str(self.directory / "control")
        app.conf.broker_transport_options = {
            "data_folder_in": tasks,
            "data_folder_out": tasks,
            "control_folder": control,
        }
        return app

    def ask(self, number: str) -> Answer:
        began_s = time.monotonic()
        token, refusal = None, ""
        try:
            if self._tasks is not None:
                number, token = self._ask_for_task(number)
            else:
                token = int(self._get(f"/?number={number}"))
        except Exception as error:
            refusal = f"{type(error).__name__}: {error}"
        return Answer(number, began_s, time.monotonic(), token, refusal)

    def _ask_for_task(self, number: str) -> tuple[str, int]:
        """Send the task, and resend it after a timeout. Return the number of the copy that was answered, and its token.

        The file system broker loses a message that is read while it is being written. The message may also just be
        late, so each copy has its own number, and with it its own queue item.
        """
        from celery.exceptions import TimeoutError as NotAnswered

        give_up = time.monotonic() + START_S
        while True:
            try:
                answer: str = self._tasks.send_task("celery_shop.order", [number]).get(
                    timeout=ANSWER_S / 3, interval=0.02
                )
            except NotAnswered:
                if time.monotonic() > give_up:
                    raise
                number += "+"
            else:
                return number, int(answer)

    def _get(self, path: str) -> str:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=START_S)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status != 200:
            raise RuntimeError(f"{response.status} {text[:200]}")
        return text

    def lines(self, file: str) -> list[list[str]]:
        path = self.directory / file
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def family(self) -> list[psutil.Process]:
        try:
            main = psutil.Process(self.process.pid)
            return [one for one in [main, *main.children(recursive=True)] if one.status() != psutil.STATUS_ZOMBIE]
        except psutil.NoSuchProcess:
            return []

    def workers(self) -> list[int]:
        """Return the pids of the workers that are serving now."""
        alive = {one.pid for one in self.family()}
        return [int(pid) for pid, _ in self.lines("workers") if int(pid) in alive]

    def client(self) -> tauraft.Client:
        return tauraft.Client("/raft/shop", data_dir=self.directory / "node", timeout=END_S)

    def holdings(self) -> Counter[str]:
        found: Counter[str] = Counter()
        for one in self.family():
            found += Counter(processes=1, threads=one.num_threads())
            opened = []
            for descriptor in Path(f"/proc/{one.pid}/fd").iterdir():
                with suppress(FileNotFoundError):  # the descriptor has been closed in the meantime
                    opened.append(str(descriptor.readlink()))
            # Do not count the node's own files, whose number depends on the amount of data.
            found["files"] += sum(not path.startswith(str(self.directory / "node")) for path in opened)
        with self.client() as client:
            (sessions,) = (sample.value for sample in client.metrics() if sample.name == "tauraft_sessions")
        return found + Counter(sessions=int(sessions) - 1)

    def disturb(self, what: str, storm: Storm, dice: random.Random) -> None:
        workers = self.workers()
        if what == "kill" and not workers:
            return
        storm.done[what] += 1
        storm.moments_s.append(time.monotonic())
        if what == "crash":
            crashes = len(self.lines("crashes"))
            while len(self.lines("crashes")) == crashes:
                self._tasks.send_task("celery_shop.crash")
                time.sleep(ANSWER_S / 3)
            storm.killed |= {int(pid) for pid, _ in self.lines("crashes")}
        elif what == "kill":
            victim = dice.choice(workers)
            storm.killed.add(victim)
            os.kill(victim, signal.SIGKILL)
        elif what == "hangup":
            self.process.send_signal(signal.SIGHUP)
        else:
            os.utime(self.directory / "shop.py")
        if self.place.waits:
            # The old workers linger for a moment, which would look as if the server had already recovered.
            ending = {victim} if what == "kill" else set(workers)
            wait_until(lambda: ending.isdisjoint(self.workers()), "the old workers exit", timeout_s=START_S)

    def stop(self) -> list[str]:
        family = self.family()
        began_s = time.monotonic()
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(END_S)
        except subprocess.TimeoutExpired:
            return [f"it does not end within {END_S:g} s of SIGTERM"]
        _, left = psutil.wait_procs(family, timeout=max(0.0, began_s + END_S - time.monotonic()))
        return [f"left behind: {left}"] * bool(left)

    def kill(self) -> None:
        try:
            os.killpg(self.process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        self.process.wait()


def play(name: str, directory: Path, *, seconds: float, seed: int) -> tuple[list[str], dict[str, object]]:
    """Run one server with disturbances, and return the faults that were found and some statistics."""
    place, dice, storm = PLACES[name], random.Random(f"{name}/{seed}"), Storm()
    server = Server(place, directory)
    answers: list[Answer] = []
    is_over = threading.Event()

    def has_all_workers() -> bool:
        # The server exited because its worker died. Restart it, as a supervisor would.
        if server.process.poll() is not None:
            server.start()
            storm.done["start"] += 1
            storm.moments_s.append(time.monotonic())
        return len(server.workers()) == place.workers

    def visit(client: int) -> None:
        pause = random.Random(f"{seed}/{client}")
        number = 0
        while not is_over.wait(pause.uniform(0.02, 0.15)):
            number += 1
            answers.append(server.ask(f"{client}.{number}"))

    def rest(label: str) -> None:
        wait_until(has_all_workers, "all workers serve", timeout_s=START_S, every_s=0.1)
        with ThreadPoolExecutor(CLIENTS) as visitors:
            first = list(visitors.map(server.ask, [f"{label}.{number}" for number in range(20)]))
        answers.extend(first)

    try:
        began_s = time.monotonic()
        wait_until(lambda: server.ask("0").token is not None, "it answers", timeout_s=START_S, every_s=0.1)
        start_s = time.monotonic() - began_s
        rest("before")
        time.sleep(1)
        before = server.holdings()
        with ThreadPoolExecutor(CLIENTS) as visitors:
            visiting = [visitors.submit(visit, client) for client in range(CLIENTS)]
            try:
                moments_began_s = time.monotonic()
                end_s = moments_began_s + seconds
                while time.monotonic() < end_s:
                    for what in dice.sample(place.does, len(place.does)):
                        time.sleep(dice.uniform(1, 5))
                        server.disturb(what, storm, dice)
                        if place.waits or dice.random() < 0.7:
                            wait_until(has_all_workers, "all workers serve", timeout_s=START_S, every_s=0.1)
                wait_until(has_all_workers, "all workers serve", timeout_s=START_S, every_s=0.1)
            finally:
                is_over.set()
            for one in visiting:
                one.result()
        time.sleep(3)
        rest("after")
        after = server.holdings()
        give_up = time.monotonic() + END_S
        before["threads"] += THREADS * place.workers
        if name == "celery":
            # A worker inherits the pipes to the workers that were forked before it. The first worker has none, but its
            # replacement has one for each of the other workers.
            before["files"] += place.workers - 1
        while any(after[what] > before[what] for what in before) and time.monotonic() < give_up:
            time.sleep(1)
            after = server.holdings()

        with server.client() as client:
            left = client.queue("parcels").stats()
            rows = client.schedules.history("report", 1000)
        faults = server.stop()
        faults += judge_answers(answers, storm.moments_s, start_s)
        faults += [
            f"{what}: {before[what]} before, {after[what]} after" for what in before if after[what] > before[what]
        ]
        answered = [one for one in answers if one.token is not None]
        orders = [(int(token), int(count)) for token, count, *_ in server.lines("orders")]
        faults += judge_orders(orders, {one.token for one in answered if one.token is not None})
        parcels = [(item, int(token), int(pid)) for item, token, pid, _ in server.lines("parcels")]
        faults += judge_parcels(parcels, {one.number for one in answered}, storm.killed)
        if left.ready or left.delayed or left.claimed or left.dead:
            faults.append(f"the queue is not empty: {left}")
        runs = [(what, float(at), int(token), int(pid)) for what, at, token, pid, _ in server.lines("runs")]
        # Leave out the newest tick, which may still be running.
        ledger = {row.scheduled_at.timestamp(): (row.state, row.token or 0) for row in rows[1:]}
        faults += judge_runs(
            [run for run in runs if not rows or run[1] < rows[0].scheduled_at.timestamp()], ledger, storm.killed
        )
        pause_s = max(b - a for a, b in zip(sorted(ledger), sorted(ledger)[1:], strict=False))
        figures = {
            **storm.done,
            "moments": [f"{at - moments_began_s:.1f}" for at in storm.moments_s],
            "start_s": round(start_s, 1),
            "answered": len(answered),
            "refused": Counter(one.refusal[:60] for one in answers if one.token is None),
            "slowest": [
                f"{one.ended_s - one.began_s:.1f} s at {one.began_s - moments_began_s:.1f}"
                for one in sorted(answers, key=lambda one: one.began_s - one.ended_s)[:5]
            ],
            "ticks": Counter(state for state, _ in ledger.values()),
            "pause_s": pause_s,
            "before": dict(before),
            "after": dict(after),
            "troubles": Counter(" ".join(line[:-2])[:100] for line in server.lines("troubles")),
        }
        return faults, figures
    except BaseException:
        print(server.log.read_text()[-10_000:], file=sys.stderr)
        raise
    finally:
        is_over.set()
        server.kill()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(PLACES)}; by default all")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep the folder of each server")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - PLACES.keys():
        parser.error(f"there is no {', '.join(sorted(unknown))}")
    has_failed = False
    for name in arguments.names or PLACES:
        directory = Path(tempfile.mkdtemp(prefix=f"minutes-{name}-"))
        faults, figures = play(name, directory, seconds=arguments.seconds, seed=arguments.seed)
        print(
            f"{name}: {'FAILED' if faults else 'well'}",
            *(f"{key}={value}" for key, value in figures.items()),
            sep="\n    ",
        )
        print(*(f"    FAULT {fault}" for fault in faults[:20]), sep="\n", flush=True)
        has_failed |= bool(faults)
        if faults or arguments.keep:
            print(f"    {directory}")
        else:
            shutil.rmtree(directory)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
