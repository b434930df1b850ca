"""Three voters on one host join a group under fixed names, and must start again however often they are killed."""

from __future__ import annotations

import time
from random import Random

import pytest

from tests.cluster.harness import Processes, Worker, WorkerError

pytestmark = pytest.mark.slow

NAMES = ("a", "b", "c")


def begin(processes: Processes, name: str) -> Worker:
    """Start a worker that joins the group as soon as it can. The join fails if ``name`` is still taken."""
    worker = processes.begin(data_dir=str(processes.directory / name), expect=len(NAMES))
    worker.send(f"kept.setdefault('member', cluster.group('workers').join(id={name!r})).token")
    worker.send("kept.setdefault('hold', cluster.lock('l-' + kept['member'].id).acquire()).token")
    return worker


def has_come_up(worker: Worker) -> None:
    worker.answer(60)  # the first answer reports that the node has started
    try:
        worker.answer(60)
    except WorkerError as error:
        raise AssertionError(f"it met its own former life: {error}") from None
    worker.answer(60)


def test_workers_that_join_by_name_come_up_after_all_were_killed_together(processes: Processes) -> None:
    random = Random(4)
    workers = {name: begin(processes, name) for name in NAMES}
    for worker in workers.values():
        has_come_up(worker)
    for _ in range(3):  # some workers are killed before they finish starting
        for worker in workers.values():
            worker.kill()
        workers = {name: begin(processes, name) for name in NAMES}
        time.sleep(random.uniform(0, 3))  # a random lifetime; this does not wait for any event
    for worker in workers.values():
        worker.kill()
    workers = {name: begin(processes, name) for name in NAMES}
    for worker in workers.values():
        has_come_up(worker)
    # Sessions last 10 s. The old memberships and locks are gone because their processes were found to be dead, and not
    # because the sessions expired.
    assert workers["a"].ask("sorted(m.id for m in cluster.group('workers').members())") == list(NAMES)
    assert workers["a"].ask("[cluster.lock('l-' + n).info().holder.pid for n in 'abc']") == [
        workers[name].pid for name in NAMES
    ]
