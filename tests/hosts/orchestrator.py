"""Plays Kubernetes for the application in ``examples/deploy/app``, and checks that its cluster survives.

    python -m tests.hosts.orchestrator SEED --steps 100

The seed chooses the steps of ``steps.py``, but not the timing of the processes. After each step, every pod must serve, the
lock must never have had two holders, and its tokens must have grown. No acknowledged write may be missing, and no operator
may be needed, except where docs/operations/disposable-replicas.md says so. The exit code is 1 for any of these faults. It is 3 if they did not
occur, but writes paused for too long in a graceful step. This needs root, iproute2, and a kernel with bridges and veth devices.

A run of 100 steps has each kind of drill and move, followed by a restore. None of them may lose a write, and production
must never show what a drill has written.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

from tests.hosts.deployments import Controller, Fault
from tests.hosts.manifest import EXAMPLE, Manifest, read_manifest
from tests.hosts.pods import Pods, RequestFailed
from tests.hosts.steps import DRILLS_AND_MOVES, FIXED_STEPS, KINDS, Steps
from tests.hosts.traffic import Traffic, lock_faults, longest_pause_s, write_faults

MAX_REPLICAS: Final = 10
FULL_RUN_STEPS: Final = 100


class Checker:
    """Checks the guarantees between the steps, and raises ``Fault``."""

    def __init__(self, manifest: Manifest, pods: Pods, controller: Controller, traffic: Traffic) -> None:
        self._manifest, self._pods, self._until, self._traffic = manifest, pods, controller.until, traffic
        self.peak_memory_bytes = 0

    def check(self, faults_of_step: list[str]) -> None:
        self._traffic.collect_init_steps()
        now = time.time()
        self._until(lambda: any(hold.began > now for hold in self._traffic.holds[-2:]), "the lock to be granted")
        acknowledged = dict(self._traffic.notes)
        faults = faults_of_step + write_faults(acknowledged, self._read_notes())
        self.peak_memory_bytes = max(self.peak_memory_bytes, *(pod.memory_bytes() for pod in self._pods.running))
        if self.peak_memory_bytes > self._manifest.memory_bytes:
            faults.append(f"a pod exceeded its memory limit, with {self.peak_memory_bytes >> 20} MiB")
        if faults:
            raise Fault("; ".join(faults))

    def check_lock(self) -> None:
        if faults := lock_faults(self._traffic.holds[:]):
            raise Fault("\n".join(faults))

    def check_cron(self) -> None:
        before = self._read_notes().get("notes/clock")
        self._until(lambda: self._read_notes().get("notes/clock") != before, "the cron job to run", every_s=1.0)

    def _read_notes(self) -> dict[str, str]:
        answers: list[dict[str, str]] = []

        def read() -> bool:
            with suppress(RequestFailed):
                answers.append(self._pods.running[-1].request("GET", "/notes", timeout_s=30))
            return bool(answers)

        self._until(read, "a read to succeed")
        return answers[0]


def run(options: argparse.Namespace, logs: Path) -> int:
    """Perform the steps, print a line for each, and return the exit code. Raises ``Fault``."""
    manifest, too_long = read_manifest(options.manifest), 0
    with Pods(manifest, logs) as pods:
        controller, traffic, random = Controller(manifest, pods), Traffic(pods), Random(options.seed)
        steps = Steps(manifest, pods, controller, traffic, options.max_replicas)
        checker = Checker(manifest, pods, controller, traffic)
        fixed, passed = dict(enumerate(options.only, start=1)) if options.only else FIXED_STEPS, Counter[str]()
        for number in range(1 + (len(options.only) if options.only else options.steps)):
            step = "start" if number == 0 else fixed.get(number) or steps.choose(random)
            print(f"{number:3} {time.strftime('%X')} {step:17} ", end="", flush=True)
            began_s, failed = time.monotonic(), len(traffic.failed_writes)
            try:
                description = steps.perform(step, random.random())
                checker.check(steps.faults)
            finally:
                (logs / "failed-writes.log").write_text("\n".join(traffic.failed_writes))
                checker.check_lock()  # two holders matter more than any other fault of this step
            passed[step] += 1
            ended_s = time.monotonic()
            pause_s = longest_pause_s(traffic.written_at_s[:], began_s, ended_s)
            is_too_long = number > 0 and KINDS[step].is_graceful and pause_s > options.max_pause
            too_long += is_too_long
            print(
                f"{description:23} took {ended_s - began_s:5.1f} s, longest pause {pause_s:5.2f} s, "
                f"{len(traffic.failed_writes) - failed:2} failed writes, load {os.getloadavg()[0]:4.1f}"
                f"{' TOO LONG' if is_too_long else ''}",
                flush=True,
            )
        checker.check_cron()
        print(f"Drills and moves: {', '.join(f'{passed[step]} {step}' for step in DRILLS_AND_MOVES)}.")
        if not options.only and options.steps >= FULL_RUN_STEPS and not all(passed[step] for step in DRILLS_AND_MOVES):
            raise Fault("a full run must contain each kind of drill and move")
        print(
            f"All guarantees held for {len(traffic.notes)} writes, {len(traffic.holds)} holds and {len(pods.all)} pods. "
            f"The slowest stop took {max(pod.stop_took_s for pod in pods.all):.1f} s, and the largest pod used "
            f"{checker.peak_memory_bytes >> 20} MiB.\n"
            f"Writes paused for more than {options.max_pause:g} s in {too_long} graceful steps."
        )
    return 3 if too_long else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", type=int)
    parser.add_argument("--steps", type=int, default=FULL_RUN_STEPS, help="the number of random steps")
    parser.add_argument("--only", nargs="+", choices=KINDS, help="perform these steps instead of random ones")
    parser.add_argument("--max-replicas", type=int, default=MAX_REPLICAS)
    parser.add_argument("--max-pause", type=float, default=2.0, help="the limit for graceful steps, in seconds")
    parser.add_argument("--manifest", type=Path, default=EXAMPLE, help="a changed copy of the example's manifest")
    parser.add_argument("--keep-logs", action="store_true", help="keep the logs of the pods even if the run passes")
    options, logs = parser.parse_args(), Path(tempfile.mkdtemp(prefix="pods-"))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # remove the pods after a timeout too
    print(f"The logs of the pods are in {logs}.")
    try:
        code = run(options, logs)
    except Fault as fault:
        print(f"FAILED: {fault}")
        return 1
    if not code and not options.keep_logs:
        shutil.rmtree(logs)
    return code


if __name__ == "__main__":
    sys.exit(main())
