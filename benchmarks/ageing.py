"""Ages a cluster of three processes under a light mixed load, and reports what grows.

    python -m benchmarks.ageing [--minutes 60] [--sample-every 30] [--kill-every 240] [--folder FOLDER]
    python -m benchmarks.ageing --report FOLDER

``ageing_member.py`` describes the load. After each sample, a short-lived client takes a lock, and every second one dies
holding it. The leader is killed and restarted regularly. Member 0 is the one that is measured, so it never restarts: if
it leads, it first transfers the leadership.

The report has a line for each measure, with its trend in the middle third and in the last third of the run. A measure
*grows* if its lowest value rises from the middle third to the first half of the last third, and again to the second half.
That rule ignores peaks, and caches that fill early. A bounded store, such as the log or the history, also grows until it
reaches its bound, so compare such a measure with its limit.

``--folder`` keeps the samples, the logs and the data, and ``--report`` prints the report of such a folder again. The
benchmark fails if a process or its load stops, but not because something grows.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, TypeAlias

import psutil

import tauraft
from benchmarks.ageing_member import MEMBERS, NAMESPACE, TIMEOUT_S

Sample: TypeAlias = dict[str, float]

FEWEST_SAMPLES: Final = 6  # a trend needs two samples in each third
FOLDERS: Final = (
    "m0",
    "m1",
    "backups",
    "state",
    *(f"m0/raft-ageing/{part}" for part in ("log", "snapshots", "projection")),
)
# The first word of a measure's name can put it in one of these groups.
WORK: Final = "total"  # counts the work done, and so always rises
DETAILS: Final = ("objects", "rows")  # there are hundreds, so only those that grow are shown


class Members:
    """The processes of the members."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.processes = [start(folder, "member", number) for number in range(MEMBERS)]
        self.kills = 0

    def ask(self, number: int, question: str) -> str:
        process = self.processes[number]
        assert process.stdout is not None
        print(question, file=process.stdin, flush=True)
        if not (answer := process.stdout.readline().strip()):
            raise SystemExit(f"member {number} has stopped; --folder keeps its log")
        return answer

    def peer_ids(self) -> list[str]:
        """Return the members' ids once all of them have started. Fail if one has stopped."""
        return [self.ask(number, "peer_id") for number in range(MEMBERS)]

    def restart_leader(self, client: tauraft.Client) -> None:
        peer_ids = self.peer_ids()
        while (leader := peer_ids.index(client.wait_for_leader().peer_id)) == 0:
            client.transfer_leadership()
        kill(self.processes[leader])
        self.processes[leader] = start(self._folder, "member", leader)
        self.kills += 1

    def close(self) -> None:
        for process in self.processes:
            kill(process)


def start(folder: Path, role: str, number: int) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "benchmarks.ageing_member", role, str(folder), str(number)]
    with (folder / (f"member{number}.log" if role == "member" else "clients.log")).open("a") as log:
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)


def kill(process: subprocess.Popen[str]) -> None:
    with suppress(BrokenPipeError), process:
        process.kill()


def sample(folder: Path, members: Members, client: tauraft.Client) -> Sample:
    process, metrics = psutil.Process(members.processes[0].pid), client.metrics()
    values = {one.name: one.value for one in metrics}
    found: Sample = json.loads(members.ask(0, "census")) | {
        "at_s": time.monotonic(),
        "memory, KiB": process.memory_info().rss >> 10,
        "memory of the SQL process, KiB": sum(child.memory_info().rss for child in process.children()) >> 10,
        "descriptors": process.num_fds(),
        "threads": process.num_threads(),
        "metric series": len(metrics),
        "sessions": values["tauraft_sessions"],
        "state, rows": values["tauraft_state_rows"],
        "total revisions": values["tauraft_revision"],
        "total terms": values["tauraft_term"],
        "total leaders killed": members.kills,
        "total processor time, s": sum(process.cpu_times()[:2]),
    }
    if hasattr(process, "io_counters"):  # macOS lacks them
        found["total written, KiB"] = process.io_counters().write_bytes >> 10
    for name in FOLDERS:
        sizes = file_sizes(folder / name)
        found |= {f"folder {name}, files": len(sizes), f"folder {name}, KiB": sum(sizes) >> 10}
    return found | {f"rows of {table.name}": table.rows for table in client.tables()}


def file_sizes(folder: Path) -> list[int]:
    sizes = []
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # the member has just deleted the file
                sizes.append(Path(parent, name).lstat().st_size)
    return sizes


def run(folder: Path, turns: int, sample_every_s: float, turns_per_kill: int) -> None:
    (folder / "backups").mkdir(parents=True)
    os.environ["TAURAFT_STATE_DIR"] = str(folder / "state")
    with closing(Members(folder)) as members, (folder / "samples.jsonl").open("w", buffering=1) as samples:
        members.peer_ids()
        with tauraft.Client(NAMESPACE, data_dir=folder / "m0", timeout=TIMEOUT_S) as client:
            began_s = time.monotonic()
            for turn in range(1, turns + 1):
                time.sleep(max(0, began_s + turn * sample_every_s - time.monotonic()))
                members.peer_ids()
                try:
                    print(json.dumps(sample(folder, members, client)), file=samples)
                    with start(folder, "client", turn) as visitor:
                        if visitor.wait():
                            print(f"turn {turn}: the short-lived client failed", file=sys.stderr)
                    if turn % turns_per_kill == 0:
                        members.restart_leader(client)
                except (tauraft.TauraftError, psutil.NoSuchProcess) as error:
                    print(f"turn {turn} was cut short: {error!r}", file=sys.stderr)


def grows(values: Sequence[float]) -> bool:
    middle, last, end = (len(values) * sixths // 6 for sixths in (2, 4, 5))
    return min(values[middle:last]) < min(values[last:end]) < min(values[end:])


def report(folder: Path) -> None:
    samples: list[Sample] = [json.loads(line) for line in (folder / "samples.jsonl").read_text().splitlines()]
    count = len(samples)
    if count < FEWEST_SAMPLES:
        raise SystemExit(f"a report needs {FEWEST_SAMPLES} samples, but the run took {count}")
    hours = [one.pop("at_s") / 3600 for one in samples]
    thirds = slice(count // 3, count * 2 // 3), slice(count * 2 // 3, count)
    growing, steady, work = list[str](), list[str](), list[str]()
    for name in sorted({name for one in samples for name in one}):
        values = [one.get(name, 0) for one in samples]
        line = f"  {name:60}" + "".join(f"{values[place]:11,.0f}" for place in (0, thirds[1].start, -1))
        line += "".join(f"{statistics.linear_regression(hours[part], values[part]).slope:+14,.0f}" for part in thirds)
        if name.startswith(WORK):
            work.append(line)
        elif grows(values):
            growing.append(line)
        elif not name.startswith(DETAILS):
            steady.append(line)
    print(f"Member 0: {count} samples in {(hours[-1] - hours[0]) * 60:.1f} minutes. The trends are per hour.")
    print(f"{'':62}{'first':>11}{'at 2/3':>11}{'last':>11}{'middle third':>14}{'last third':>14}")
    for title, lines in (("Grows in the last third", growing), ("Does not grow steadily", steady), ("Work done", work)):
        print(title, *lines or ["  nothing"], sep="\n")
    for name in ("total requests", "total queue items", "total revisions"):
        if samples[-1].get(name) == samples[thirds[0].stop - 1].get(name):
            raise SystemExit(f"the load had stopped: {name!r} did not rise in the last third")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--sample-every", type=float, default=30, help="Seconds between two samples.")
    parser.add_argument("--kill-every", type=float, default=240, help="Seconds between two kills of the leader.")
    parser.add_argument("--folder", type=Path, help="A new folder for the run's files, which are otherwise deleted.")
    parser.add_argument("--report", type=Path, metavar="FOLDER", help="Only print the report of an earlier run.")
    arguments = parser.parse_args()
    if arguments.report:
        report(arguments.report)
        return
    every_s = arguments.sample_every
    if every_s <= 0 or (turns := int(arguments.minutes * 60 / every_s)) < FEWEST_SAMPLES:
        parser.error(f"--minutes and --sample-every must allow at least {FEWEST_SAMPLES} samples")
    if arguments.folder and arguments.folder.exists():
        parser.error(f"--folder must be a new folder, but {arguments.folder} exists")
    with tempfile.TemporaryDirectory(prefix="ageing-", ignore_cleanup_errors=True) as temporary:
        folder = Path(arguments.folder or temporary).absolute()
        run(folder, turns, every_s, max(1, round(arguments.kill_every / every_s)))
        report(folder)


if __name__ == "__main__":
    main()
