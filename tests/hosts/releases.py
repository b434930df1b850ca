"""Runs rolling upgrades under load. Applications must notice only a pause, unless their own process is killed.

``python -m tests.hosts.releases --rounds 100 --seed 1`` runs that many rounds, each with three new members and the next
seed. The members first run the previous release, then this tree, and then a simulated next version, which
applies counter commands differently. They are replaced one at a time, by SIGTERM or ``kill -9`` at random moments, and
some are rolled back halfway. ``callers.py`` has the workload, which runs in the members' processes and in clients.

Each round prints its longest call. ``--calm`` restarts nothing, for comparison. With ``--python``, given once for each
interpreter, the upgraded members run on different versions of Python.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from tauraft.server.state_machine.levels import NEWEST
from tests.cluster.harness import ROOT, Worker
from tests.cluster.release_trees import ORDERS, SOURCES, of_tree, tree_of
from tests.hosts.callers import NAMESPACE
from tests.hosts.network import Host, Hosts
from tests.polling import wait_until
from tests.released.releases import LEVELS, PREVIOUS
from tests.simulator.chaos.checkers.linearizability import check_linearizable
from tests.simulator.chaos.history import History, Known, Operation

MEMBERS: Final = 3
KEY: Final = "5c" * 32
ADDRESSES: Final = [f"host{number + 1}:4001" for number in range(MEMBERS)]
LONGEST_S: Final = 3.0
START_S: Final = 60.0  # long enough for a busy machine
STOP_S: Final = 30
NEXT_COUNTS: Final = 1_000_000  # the simulated next version multiplies each counter increment by this


class Trees(NamedTuple):
    released: Path
    today: Path
    next: Path


def make_trees(directory: Path) -> Trees:
    following = directory / "next"
    for folder in SOURCES:
        shutil.copytree(ROOT / folder, following / folder)
    edit(
        following / "tauraft" / "server" / "state_machine" / "levels.py",
        f"NEWEST: Final = {NEWEST}",
        f"NEWEST: Final = {NEWEST + 1}",
    )
    factor = f"({NEXT_COUNTS} if context.level > {NEWEST} else 1)"
    edit(
        following / "plugins" / "tauraft_plugins" / "counters" / "fsm.py",
        "0) + command.n",
        f"0) + command.n * {factor}",
    )
    return Trees(tree_of(PREVIOUS, directory / "released"), ROOT, following)


def edit(file: Path, find: str, replace: str) -> None:
    source = file.read_text(encoding="utf-8")
    assert source.count(find) == 1, f"{find!r} is not once in {file}"
    file.write_text(source.replace(find, replace), encoding="utf-8")


class Call(NamedTuple):
    """A call that ``callers.py`` recorded. ``returned`` is None if the process was killed during the call."""

    caller: str
    kind: str
    key: str
    argument: Any
    result: Any
    called: float
    returned: float | None


def calls_in(file: Path) -> list[Call]:
    found: dict[tuple[str, float], Call] = {}
    for line in file.read_text().splitlines():
        call = Call(*json.loads(line))
        found[call.kind, call.called] = call
    return list(found.values())


class Round:
    def __init__(self, directory: Path, trees: Trees, seed: int, pythons: Sequence[str] = (sys.executable,)) -> None:
        self.random = random.Random(seed)
        directory.mkdir()
        self.hosts = Hosts(directory, MEMBERS + 1)
        self.story: list[str] = []
        self._pythons = dict(zip(self.hosts.hosts, itertools.cycle(pythons)))
        self._directory, self._trees = directory, trees
        self._members: dict[Host, Worker] = {}
        self._clients: list[Worker] = []
        self._killed: set[str] = set()
        self._down: list[tuple[float, float]] = []  # the intervals from a kill until that member is ready again
        self._names: dict[Worker, str] = {}

    def begin(self) -> None:
        self.hosts.switch_on()
        for host in self.hosts.hosts:
            host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
        self._directory.joinpath("calls").mkdir()
        for host in self.hosts.hosts[:MEMBERS]:
            self._start(host, self._trees.released)
        for member in self._members.values():
            assert member.line(START_S) == "serves"
        for tree in self._trees[:2]:
            self._clients.append(self._caller(self.hosts[MEMBERS], tree, "Client", addresses=ADDRESSES))
        for client in self._clients:
            assert client.line(START_S) == "serves"
        self._reader = of_tree(self.hosts[MEMBERS], self._trees.next).node(NAMESPACE, "Client", addresses=ADDRESSES)

    def _start(self, host: Host, tree: Path) -> None:
        options = {"data_dir": "data", "listen": ["0.0.0.0:4001"], "peers": ADDRESSES, "expect": MEMBERS}
        self._members[host] = self._caller(host, tree, "Cluster", **options)

    def _caller(self, host: Host, tree: Path, kind: str, **options: Any) -> Worker:
        name = f"{host.name}-{len(host.workers)}-{tree.name}"
        arguments = ["-m", "tests.hosts.callers", name, str(self._directory / "calls"), kind, json.dumps(options)]
        processes = of_tree(host, tree)
        if tree != self._trees.released:
            processes.python = self._pythons[host]
        started = processes.start(arguments)
        self._names[started] = name
        return started

    def update(self, *trees: Path) -> None:
        """Upgrade all members from each of ``trees`` to the next, one member at a time, with random rollbacks."""
        for old, new in itertools.pairwise(trees):
            level = NEWEST + (new == self._trees.next)
            hosts = self.random.sample(list(self._members), MEMBERS)
            for host in hosts:
                self.replace(host, new)
                if host is not hosts[-1] and self.random.random() < 0.25:
                    self.replace(host, old)
                    self.replace(host, new)
            wait_until(lambda level=level: self._reader.ask("cluster.status().level") == level, f"level {level}")
            # A release that has the level of this tree can still be rolled back to.
            if self.random.random() < 0.25 and level > LEVELS[PREVIOUS]:
                self._refuse(self.random.choice(hosts), old, new)
        wait_until(lambda: self._reader.ask("cluster.counter('items').get()") > NEXT_COUNTS, "one counts more")

    def _refuse(self, host: Host, old: Path, new: Path) -> None:
        """Check that a rollback is refused once the cluster level has risen, and that the new version still starts."""
        self._stop(self._members[host])
        self._start(host, old)
        refused = self._members[host]
        assert refused.process.wait(START_S), "it starts at a level that it does not know"
        assert "PluginMissing" in refused.errors, refused.errors
        self._killed.add(self._names[refused])
        self._start(host, new)
        assert self._members[host].line(START_S) == "serves"

    def replace(self, host: Host, tree: Path) -> None:
        time.sleep(self.random.uniform(0, 0.5))
        began_s = time.monotonic()
        is_killed = self.random.random() < 0.5
        self.story.append(f"{host.name} to {tree.name} by {'kill -9' if is_killed else 'SIGTERM'}")
        if is_killed:
            self._killed.add(self._names[self._members[host]])
            self._members[host].kill()
        else:
            self._stop(self._members[host])
        self._start(host, tree)
        assert self._members[host].line(START_S) == "serves"
        if is_killed:
            self._down.append((began_s, time.monotonic()))

    def _stop(self, *workers: Worker) -> None:
        for worker in workers:
            worker.signal(signal.SIGTERM)
        for worker in workers:
            code = worker.process.wait(STOP_S)
            assert code == 0, f"{self._names[worker]} ended with {code}: {worker.errors}"

    def end(self) -> None:
        self.hosts.end()

    def check(self, longest_s: float = math.inf) -> str:
        """Stop the workload, check the recorded calls, and return a summary. Raise ``AssertionError`` on failure.

        ``longest_s`` limits the duration of each call. Pass it only on an idle machine.
        """
        workers = [*self._clients, *self._members.values()]
        for worker in workers:
            worker.send("finish")
        for worker in workers:
            assert worker.line(START_S) == "finished"
        reader = self._reader
        done = reader.ask("{one.key: one.version for one in cluster.kv.items('done/')}")
        ask_ticks = "{row.scheduled_at.isoformat(): row.state for row in cluster.schedules.history('tick', 1000)[2:]}"
        wait_until(lambda: set(reader.ask(ask_ticks).values()) == {"OK"}, "each tick has run")
        ticks = reader.ask(ask_ticks)
        files = list(self._directory.glob("calls/*.calls"))
        orders = [call for file in files for call in calls_in(file) if call.kind == "order" and call.returned]
        receipts = reader.ask(
            f"{{key: cluster.query({ORDERS}.CountReceipts(key)) for key in {[call.key for call in orders]}}}"
        )
        for worker in workers:
            worker.send("end")
        for worker in workers:  # wait before stopping any member, because ending the workload needs a write
            assert worker.line(START_S) == "ended"
        self._stop(*workers)
        calls = [call for file in files for call in calls_in(file)]
        errors = [call for call in calls if call.kind == "error"]
        assert not errors, errors
        check_registers(calls)
        check_items(calls, done)
        check_ticks([call for call in calls if call.caller not in self._killed], ticks)
        check_orders(orders, receipts, self._killed)
        check_watches(calls)
        check_counts(calls)
        longest = self._longest(calls)
        took_s = longest.returned - longest.called
        assert took_s < longest_s, f"{took_s:.2f} s: {longest}"
        return f"{len(calls)} calls, the longest of {took_s:.2f} s: {longest.kind}"

    def _longest(self, calls: Sequence[Call]) -> Call:
        """Return the slowest call, ignoring lock calls that overlap the downtime of a killed member.

        Those calls may be slow because a killed process's lock is released only when its member is back.
        """

        def waits_for_the_dead(call: Call) -> bool:
            return call.kind == "lock" and any(call.returned > down and call.called < up for down, up in self._down)

        ended = (call for call in calls if call.returned is not None and not waits_for_the_dead(call))
        return max(ended, key=lambda call: call.returned - call.called)


def check_registers(calls: Sequence[Call]) -> None:
    history = History()
    for call in calls:
        if call.kind in ("put", "get", "cas"):
            result = call.result is not None if call.kind == "cas" else call.result
            known = Known.UNKNOWN if call.returned is None else Known.OK
            history.add(Operation(*call[:4], result, call.called, call.returned or math.inf, known))
    check_linearizable(history)


def check_items(calls: Sequence[Call], done: dict[str, int]) -> None:
    made = {f"done/{call.key}" for call in calls if call.kind == "item" and call.returned is not None}
    assert made <= set(done), f"acknowledged and lost: {sorted(made - set(done))}"
    assert set(done.values()) <= {1}, f"done twice: {sorted(key for key, version in done.items() if version > 1)}"


def check_orders(orders: Sequence[Call], receipts: dict[str, int], killed: set[str]) -> None:
    """Check that receipts were withdrawn only from processes that were killed."""
    assert {call.result for call in orders} == {"shipped"}
    withdrawn = [call.key for call in orders if receipts[call.key] != 1 and call.caller not in killed]
    assert not withdrawn, f"delivered and withdrawn: {withdrawn}"


def check_ticks(calls: Sequence[Call], recorded: dict[str, str]) -> None:
    """Check that no tick was missed or ran twice.

    ``calls`` must exclude the processes that may have been interrupted, because their ticks may be run again.
    """
    times = sorted(map(datetime.fromisoformat, recorded))
    missed = [str(one) for one, other in itertools.pairwise(times) if (other - one).total_seconds() != 1]
    assert not missed, f"no tick after {missed}"
    runs = Counter(call.key for call in calls if call.kind == "tick")
    assert not runs or max(runs.values()) == 1, f"run twice: {runs.most_common(3)}"


def check_watches(calls: Sequence[Call]) -> None:
    written = {call.result for call in calls if call.kind in ("put", "cas") and call.result is not None}
    seen: dict[str, list[int]] = {}
    for call in sorted((call for call in calls if call.kind == "event"), key=lambda call: call.called):
        seen.setdefault(call.caller, []).append(call.result)
    for caller, revisions in seen.items():
        assert revisions == sorted(set(revisions)), f"{caller} saw something twice, or out of order"
        missed = {one for one in written if revisions[0] < one < revisions[-1]} - set(revisions)
        assert not missed, f"{caller} missed {sorted(missed)}"


def check_counts(calls: Sequence[Call]) -> None:
    """Check that the counter's values are unique, and that all members switched to the larger increment together."""
    counts = sorted(call.result for call in calls if call.kind == "count" and call.returned is not None)
    steps = [other - one for one, other in itertools.pairwise(counts)]
    assert 0 not in steps, "two got one count"
    assert steps == sorted(steps, key=lambda step: step >= NEXT_COUNTS), "it counted more, and less again"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--calm", action="store_true")
    parser.add_argument("--python", action="append", help="an interpreter that has tauraft's dependencies")
    given = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="tauraft-releases-"))
    trees, failed = make_trees(directory), 0
    for seed in range(given.seed, given.seed + given.rounds):
        began_s = time.monotonic()
        here = Round(directory / str(seed), trees, seed, given.python or [sys.executable])
        try:
            here.begin()
            if given.calm:
                time.sleep(10)
            else:
                here.update(trees.released, trees.today, trees.next)
            said = here.check(LONGEST_S)
        except Exception:
            failed += 1
            said = f"{'; '.join(here.story)}\n{traceback.format_exc()}see {directory / str(seed)}"
        else:
            shutil.rmtree(directory / str(seed))
        finally:
            here.end()
        print(f"seed {seed}, {time.monotonic() - began_s:.0f} s: {said}", flush=True)
    if not failed:
        shutil.rmtree(directory)
    sys.exit(f"{failed} of {given.rounds} rounds failed" if failed else 0)


if __name__ == "__main__":
    main()
