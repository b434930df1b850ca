"""What the application's processes write down, as they would in a database, and the promises that this alone can check.

A promise that is *broken* stays broken. Work that is *owed* may still be done. All times are seconds on the wall clock.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Any, Final

from tauraft import TickRow

CATCH_UP_S: Final = 5  # a tick that is due this soon before the end of a gap may count as being on time
# A session that is lost just as it gets an item uses an attempt, although its worker never sees the item.
SPARE_ATTEMPTS: Final = 1
MAX_MADE_UP: Final = 1_000


@dataclass(slots=True)
class Job:
    """One schedule. Each tick before ``owed_from_s`` has run, or has reached ``on_failure``."""

    period_s: int
    owed_from_s: int
    jitter_s: int = 0
    grace_s: int | None = None
    is_repeated: bool = True  # False for ``delivery="at_most_once"``
    makes_up: bool = False  # True for ``misfire="all"``
    begun: set[int] = field(default_factory=set)
    _ahead: list[tuple[int, int]] = field(default_factory=list)  # a heap of the settled ranges after an owed tick

    def settle(self, first_s: int, last_s: int) -> None:
        heappush(self._ahead, (first_s, last_s))
        while self._ahead and self._ahead[0][0] <= self.owed_from_s:
            self.owed_from_s = max(self.owed_from_s, heappop(self._ahead)[1] + self.period_s)


class Ticks:
    """The runs and the alerts of all cron jobs."""

    def __init__(self, now_s: Callable[[], float], broken: list[str], counts: Counter[str]) -> None:
        self.jobs: dict[str, Job] = {}
        self.gaps: list[tuple[float, float]] = []  # the periods in which the cluster could not start a run
        self._now_s, self._broken, self._counts = now_s, broken, counts

    def expect(self, name: str, period_s: int, **options: Any) -> None:
        """Expect the ticks of a job that the cluster is about to store. They are multiples of the period."""
        first_s = math.ceil((self._now_s() + CATCH_UP_S) / period_s) * period_s
        self.jobs[name] = Job(period_s, first_s, **options)

    def began(self, name: str, at_s: int) -> None:
        job = self.jobs[name]
        if at_s in job.begun and not job.is_repeated:
            self._broken.append(f"an at_most_once tick of {name} was begun twice")
        job.begun.add(at_s)
        # Without a grace, only the latest missed tick may run.
        allowed_s = (job.period_s if job.grace_s is None else job.grace_s) + job.jitter_s + CATCH_UP_S
        if not job.makes_up and any(start_s < at_s < end_s - allowed_s for start_s, end_s in self.gaps):
            self._broken.append(f"a missed tick of {name} was begun {self._now_s() - at_s:.0f} s late")

    def finished(self, name: str, at_s: int) -> None:
        self._counts["runs"] += 1
        self.jobs[name].settle(at_s, at_s)

    def alerted(self, row: TickRow) -> None:
        job, first_s = self.jobs[row.job], int(row.scheduled_at.timestamp())
        last_s = int((row.until or row.scheduled_at).timestamp())
        self._counts[f"alerts {row.state}" + (f" {row.reason}" if row.state == "SKIPPED" else "")] += 1
        if row.state == "FIRED" or (row.state == "LOST" and job.is_repeated):
            return  # the tick must still run
        job.settle(first_s, last_s)
        if row.reason != "misfire" or job.grace_s is not None:
            return
        if last_s + job.period_s > self._now_s() + CATCH_UP_S and not job.makes_up:
            self._broken.append(f"the latest missed tick of {row.job} was skipped")
        if job.makes_up and all(end_s - start_s < MAX_MADE_UP * job.period_s for start_s, end_s in self.gaps):
            self._broken.append(f"a tick of {row.job} was skipped despite misfire='all'")

    def expect_no_alerts(self, since_s: float) -> None:
        """Settle the ticks from ``since_s`` on that were begun. A tick that was never begun is still owed."""
        for job in self.jobs.values():
            for at_s in job.begun:
                if at_s >= since_s:
                    job.settle(at_s, at_s)

    def owed(self, until_s: float) -> Iterator[str]:
        if late := [name for name, job in self.jobs.items() if job.owed_from_s <= until_s]:
            yield f"{len(late)} jobs have a tick that has neither run nor reached on_failure, such as {late[0]}"


class Items:
    """The items of one queue."""

    def __init__(self, queue: str, now_s: Callable[[], float], broken: list[str], counts: Counter[str]) -> None:
        self.unfinished: dict[str, tuple[float, str | None]] = {}  # the time of the put, and the group
        self.in_work = 0
        self._begun = Counter[str]()
        self._finished: set[str] = set()
        self._queue, self._now_s, self._broken, self._counts = queue, now_s, broken, counts

    def put(self, id: str, group: str | None) -> None:
        if id not in self._finished:  # a worker may be quicker than the answer to the put
            self.unfinished[id] = self._now_s(), group

    def began(self, id: str, attempts: int) -> None:
        self._begun[id] += 1
        if attempts > self._begun[id] + SPARE_ATTEMPTS:
            self._broken.append(f"{self._queue}/{id} has used {attempts} attempts for {self._begun[id]} deliveries")

    def finished(self, id: str, group: str | None) -> None:
        self._counts[f"{self._queue} again" if id in self._finished else self._queue] += 1
        if group and id in self.unfinished:
            first = next(one for one, (_, its_group) in self.unfinished.items() if its_group == group)
            if first != id:
                self._broken.append(f"{self._queue}/{id} has overtaken {first} of the same group")
        self._finished.add(id)
        self.unfinished.pop(id, None)

    def forget_since(self, since_s: float) -> None:
        self.unfinished = {id: put for id, put in self.unfinished.items() if put[0] < since_s}

    def owed(self, until_s: float) -> Iterator[str]:
        if late := [id for id, (put_s, _) in self.unfinished.items() if put_s <= until_s]:
            yield f"{len(late)} items of {self._queue} are not finished, such as {late[0]}"


class Records:
    def __init__(self, now_s: Callable[[], float]) -> None:
        self.broken: list[str] = []
        self.counts = Counter[str]()
        self.ticks = Ticks(now_s, self.broken, self.counts)
        self.queues = {name: Items(name, now_s, self.broken, self.counts) for name in ("mail", "invoices")}
        self.payments_sent = self.payments_confirmed = 0
        self.written: dict[int, int] = {}  # the last confirmed value under each watched prefix
        self.seen: dict[int, int] = {}
        self.longest_calls_s: dict[str, float] = {}  # by the kind of call

    def owed(self, until_s: float) -> Iterator[str]:
        """Describe the work from before ``until_s`` that is not done yet."""
        yield from self.ticks.owed(until_s)
        for items in self.queues.values():
            yield from items.owed(until_s)
        if stale := sum(self.seen.get(number, 0) < value for number, value in self.written.items()):
            yield f"{stale} watches have not seen the latest value"

    def forget_since(self, since_s: float) -> None:
        """Expect nothing more of the writes that a backup from that time may lack."""
        self.written.clear()
        for items in self.queues.values():
            items.forget_since(since_s)
