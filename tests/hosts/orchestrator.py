"""Plays Kubernetes for the application in ``examples/deploy/app``, and checks that its cluster survives.

    python -m tests.hosts.orchestrator SEED --steps 100

The seed chooses the steps, but not the timing of the processes. After each step, no acknowledged write may be missing,
the lock must never have had two holders, and its tokens must have grown. A step that does not finish by itself would need
an operator, and fails the run. The exit code is 1 for any of these faults. It is 3 if they did not occur, but writes
paused for too long in a graceful step. This needs root, iproute2, and a kernel with bridges and veth devices.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

import tauraft
from tests.hosts.manifest import EXAMPLE, Manifest, read_manifest
from tests.hosts.pods import KEY, Pod, Pods, RequestFailed
from tests.hosts.traffic import Traffic, lock_faults, longest_pause_s, write_faults

MAX_REPLICAS: Final = 10
STUCK_AFTER_S: Final = 120.0
STEPS: Final = ("rollout", "scale", "kill", "blue-green", "restart", "replace")
WEIGHTS: Final = (2, 4, 2, 2, 1, 1)
GRACEFUL: Final = ("rollout", "scale", "blue-green")  # in the other steps, a leader fails or no replica is ready


class Fault(Exception):
    """Raised when a guarantee is broken, or when the cluster needs an operator."""


class Orchestrator:
    """Performs the steps. Each one returns a description of what it did, and leaves ``_replicas`` pods running."""

    def __init__(self, manifest: Manifest, pods: Pods, random: Random, most: int) -> None:
        self._manifest, self._pods, self._random, self._most = manifest, pods, random, most
        self._replicas = manifest.replicas
        self.traffic = Traffic(pods)
        self.peak_memory_bytes = 0

    def choose(self) -> str:
        while (step := self._random.choices(STEPS, WEIGHTS)[0]) == "kill" and self._replicas < 3:
            pass
        return step

    def perform(self, step: str) -> str:
        """Perform ``step``, and wait until the pods are as it wants them and writes succeed."""
        description: str = getattr(self, f"_{step.replace('-', '_')}")()
        self._until_ready(self._replicas)
        self._until(lambda: len(self._pods.existing) == self._replicas, "the old pods to stop")
        written = len(self.traffic.notes)
        self._until(lambda: len(self.traffic.notes) > written + 1, "a write to succeed")
        return description

    def check(self) -> None:
        now = time.time()
        self._until(lambda: any(hold.began > now for hold in self.traffic.holds[-2:]), "the lock to be granted")
        acknowledged = dict(self.traffic.notes)
        faults = write_faults(acknowledged, self._read_notes()) + lock_faults(self.traffic.holds[:])
        self.peak_memory_bytes = max(self.peak_memory_bytes, *(pod.memory_bytes() for pod in self._pods.running))
        if self.peak_memory_bytes > self._manifest.memory_bytes:
            faults.append(f"a pod exceeded its memory limit, with {self.peak_memory_bytes >> 20} MiB")
        if faults:
            raise Fault("; ".join(faults))

    def check_cron(self) -> None:
        before = self._read_notes().get("notes/clock")
        self._until(lambda: self._read_notes().get("notes/clock") != before, "the cron job to run", every_s=1.0)

    def _start(self) -> str:
        self._pods.start(self._replicas)
        return f"start {self._replicas}"

    def _rollout(self) -> str:
        """Replace all pods by the rules of a Deployment, which does not count the pods that are stopping."""
        pods, manifest, old = self._pods, self._manifest, self._pods.running
        total = len(pods.all) + self._replicas

        def advance() -> bool:
            pods.start(min(total - len(pods.all), self._replicas + manifest.max_surge - len(pods.running)))
            while old and len(pods.ready) > self._replicas - manifest.max_unavailable:
                old.pop().delete()
            return not old and len(pods.all) == total

        self._random.shuffle(old)
        self._until(advance, "the rollout to finish")
        return f"rollout of {self._replicas}"

    def _scale(self) -> str:
        before = self._replicas
        self._replicas = self._random.choice([count for count in range(1, self._most + 1) if count != before])
        self._pods.start(self._replicas - before)
        for pod in self._random.sample(self._pods.running, max(0, before - self._replicas)):
            pod.delete()
        return f"scale {before} to {self._replicas}"

    def _kill(self) -> str:
        """Kill a voter, once three or more are running and a majority would remain. A new pod takes its place."""
        voters: list[Pod] = []

        def can_lose_one() -> bool:
            members = [member for member in self._members() if member.role == "voter"]
            members.sort(key=lambda member: not member.is_leader)
            running = {pod.name: pod for pod in self._pods.running}
            voters[:] = [running[member.host] for member in members if member.host in running]
            return len(voters) >= 3 and len(voters) - 1 > len(members) / 2

        self._until(can_lose_one, "the cluster to tolerate a failure", every_s=1.0)
        is_leader = self._random.random() < 0.5
        voters[0 if is_leader else 1].remove()
        self._pods.start(1)
        return f"kill {'the leader' if is_leader else 'a follower'} of {self._replicas}"

    def _blue_green(self) -> str:
        blue = self._pods.running
        self._pods.start(self._replicas)
        self._until_ready(2 * self._replicas)
        for pod in blue:
            pod.delete()
        return f"blue to green with {self._replicas}"

    def _restart(self) -> str:
        """Stop all pods, and start new ones when the last is gone, as the strategy ``Recreate`` does."""
        old = self._pods.running
        for pod in old:
            pod.delete()
        self._until(lambda: not self._pods.existing, "all pods to stop")
        self._start_anew()
        return f"stop {len(old)}, then start {self._replicas}"

    def _replace(self) -> str:
        """Stop all pods without waiting for the new ones, which may meet the old cluster just before it disappears."""
        old, lead_s = self._pods.running, self._random.uniform(0, 3)
        self._start_anew()
        time.sleep(lead_s)
        for pod in old:
            pod.delete()
        return f"start {self._replicas}, stop {len(old)} after {lead_s:.1f} s"

    def _start_anew(self) -> None:
        self._replicas = self._random.randint(self._manifest.expect, self._most)
        self._pods.start(self._replicas)

    def _members(self) -> tuple[tauraft.Member, ...]:
        addresses = [f"{pod.ip}:4001" for pod in self._pods.ready]
        with (
            suppress(tauraft.Unavailable),
            tauraft.Client("/raft/app", addresses, encryption_key=KEY, stale=True) as client,
        ):
            return tuple(client.status().members)
        return ()

    def _read_notes(self) -> dict[str, str]:
        answers: list[dict[str, str]] = []

        def read() -> bool:
            with suppress(RequestFailed):
                answers.append(self._pods.running[-1].request("GET", "/notes", timeout_s=30))
            return bool(answers)

        self._until(read, "a read to succeed")
        return answers[0]

    def _until_ready(self, count: int) -> None:
        self._until(lambda: len(self._pods.ready) == count, f"{count} pods to be ready")

    def _until(self, condition: Callable[[], bool], what: str, every_s: float = 0.1) -> None:
        deadline_s = time.monotonic() + STUCK_AFTER_S
        while not self._pods.faults and not condition():
            if time.monotonic() > deadline_s:
                raise Fault(f"an operator would have to intervene: waited {STUCK_AFTER_S:g} s for {what}")
            time.sleep(every_s)
        if self._pods.faults:
            raise Fault("; ".join(self._pods.faults))


def run(options: argparse.Namespace, logs: Path) -> int:
    """Perform the steps, print a line for each, and return the exit code. Raises ``Fault``."""
    manifest, too_long = read_manifest(options.manifest), 0
    with Pods(manifest, logs) as pods:
        orchestrator = Orchestrator(manifest, pods, Random(options.seed), options.max_replicas)
        traffic = orchestrator.traffic
        for number in range(1 + (len(options.only) if options.only else options.steps)):
            step = "start" if number == 0 else options.only[number - 1] if options.only else orchestrator.choose()
            print(f"{number:3} {time.strftime('%X')} ", end="", flush=True)
            began_s, failed = time.monotonic(), len(traffic.failed_writes)
            description = orchestrator.perform(step)
            orchestrator.check()
            ended_s = time.monotonic()
            pause_s = longest_pause_s(traffic.written_at_s[:], began_s, ended_s)
            is_too_long = step in GRACEFUL and pause_s > options.max_pause
            too_long += is_too_long
            print(
                f"{description:30} took {ended_s - began_s:5.1f} s, longest pause {pause_s:5.2f} s, "
                f"{len(traffic.failed_writes) - failed:2} failed writes, load {os.getloadavg()[0]:4.1f}"
                f"{' TOO LONG' if is_too_long else ''}",
                flush=True,
            )
            (logs / "failed-writes.log").write_text("\n".join(traffic.failed_writes))
        orchestrator.check_cron()
        print(
            f"All guarantees held for {len(traffic.notes)} writes, {len(traffic.holds)} holds and {len(pods.all)} pods. "
            f"The slowest stop took {max(pod.stop_took_s for pod in pods.all):.1f} s, and the largest pod used "
            f"{orchestrator.peak_memory_bytes >> 20} MiB.\n"
            f"Writes paused for more than {options.max_pause:g} s in {too_long} graceful steps."
        )
    return 3 if too_long else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", type=int)
    parser.add_argument("--steps", type=int, default=100, help="the number of random steps")
    parser.add_argument("--only", nargs="+", choices=STEPS, help="perform these steps instead of random ones")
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
