"""Uses the example application through its load balancer, and checks the guarantees against the answers.

One user writes notes, one after another, so a single replica that stalls shows as a pause. Two more users compete for the
lock, which is therefore held most of the time.
"""

from __future__ import annotations

import json
import random
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import count, pairwise
from typing import Final

from tests.hosts.pods import Pod, Pods, RequestFailed

WRITE_EVERY_S: Final = 0.1
REQUEST_TIMEOUT_S: Final = 6.0  # longer than the application waits for the lock
ENDPOINT_LAG_S: Final = 1.0  # how long the load balancer still uses a pod that has been deleted
DRILL_NOTE: Final = "notes/drill"  # only drills write it, so production must never have it


@dataclass(frozen=True, slots=True, order=True)
class Hold:
    """A time in which a replica relied on the lock. All pods share the machine's clock."""

    began: float
    ended: float
    token: int


def lock_faults(holds: Iterable[Hold]) -> list[str]:
    faults = []
    for earlier, later in pairwise(sorted(holds)):
        if later.began < earlier.ended:
            faults.append(f"the lock had two holders: {earlier} and {later}")
        if later.token <= earlier.token:
            faults.append(f"the fencing token did not grow: {earlier} and then {later}")
    return faults


def write_faults(acknowledged: Mapping[str, str], stored: Mapping[str, str]) -> list[str]:
    lost = [key for key, value in acknowledged.items() if stored.get(key) != value]
    faults = [f"{len(lost)} acknowledged writes are lost, from {lost[0]} to {lost[-1]}"] if lost else []
    if DRILL_NOTE in stored:
        faults.append(f"the data comes from the drill in {stored[DRILL_NOTE]}")
    return faults


def longest_pause_s(times_s: Iterable[float], began_s: float, ended_s: float) -> float:
    """Return the longest part of the time from ``began_s`` to ``ended_s`` that contains none of ``times_s``."""
    inside = [time_s for time_s in times_s if began_s < time_s < ended_s]
    return max(later - earlier for earlier, later in pairwise([began_s, *inside, ended_s]))


class Traffic:
    def __init__(self, pods: Pods) -> None:
        self.notes: dict[str, str] = {}  # the acknowledged writes
        self.written_at_s: list[float] = []
        self.failed_writes: list[str] = []
        self.holds: list[Hold] = []
        self._pods, self._numbers, self._init_steps = pods, count(), 0
        self._receipts: dict[str, tuple[int, float]] = {}  # the revision and the time of each note
        for user in (self._write, self._lock, self._lock):
            threading.Thread(target=user, daemon=True).start()

    def write(self, pod: Pod) -> bool:
        """Write a new note through ``pod``, and return whether it was acknowledged."""
        key = f"notes/{next(self._numbers)}"
        try:
            self._record(key, pod.request("PUT", f"/{key}", key, timeout_s=REQUEST_TIMEOUT_S)["revision"])
        except RequestFailed as error:
            self.failed_writes.append(f"{time.strftime('%X')} {error}")
            return False
        return True

    def collect_init_steps(self) -> None:
        """Add the notes and holds of the init steps that have finished since the last call."""
        for result in map(json.loads, self._pods.init_results.read_text().splitlines()[self._init_steps :]):
            self._init_steps += 1
            self._record(result["key"], result["revision"])
            self.holds.append(Hold(**result["hold"]))

    def revision_at(self, time_s: float) -> int:
        return max((revision for revision, at_s in self._receipts.copy().values() if at_s <= time_s), default=0)

    def notes_up_to(self, revision: int) -> dict[str, str]:
        return {key: key for key, (written, _) in self._receipts.copy().items() if written <= revision}

    def forgive_writes_after(self, revision: int) -> int:
        """Stop expecting the notes so far that are newer than ``revision``, and return their number."""
        keys = [key for key, (written, _) in self._receipts.copy().items() if written > revision]
        for key in keys:
            del self.notes[key], self._receipts[key]
        return len(keys)

    def _record(self, key: str, revision: int) -> None:
        self.notes[key] = key
        self._receipts[key] = revision, time.monotonic()

    def _endpoint(self) -> Pod:
        """Wait for a ready pod. Like kube-proxy, fall back to the pods that are stopping if there is no other."""
        while True:
            serving, recent_s = [pod for pod in self._pods.existing if pod.is_ready], time.monotonic() - ENDPOINT_LAG_S
            if serving:
                listed = [pod for pod in serving if pod.deleted_at_s is None or pod.deleted_at_s > recent_s]
                return random.choice(listed or serving)
            time.sleep(WRITE_EVERY_S)

    def _write(self) -> None:
        while True:
            if self.write(self._endpoint()):
                self.written_at_s.append(time.monotonic())
            time.sleep(WRITE_EVERY_S)

    def _lock(self) -> None:
        while True:
            try:
                self.holds.append(Hold(**self._endpoint().request("POST", "/report", timeout_s=REQUEST_TIMEOUT_S)))
            except RequestFailed:
                time.sleep(WRITE_EVERY_S)
