"""Upgrades a cron job that the previous release declared with ``process=True``, which this version refuses.

The option belongs to the process that declares the job, and the cluster does not store it. The job therefore keeps its
schedule and history, and each process runs it as its own declaration says.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.harness import Processes, Worker
from tests.cluster.release_trees import of_tree, tree_of
from tests.polling import wait_until
from tests.released.releases import PREVIOUS

DECLARE = "cluster.cron('@yearly', name='job', process={!r})(__import__('builtins').id) and None"
STATES = "[run.state for run in cluster.schedules.history('job')]"


def run_once_more(member: Worker) -> None:
    expected = ["OK", *member.ask(STATES)]
    member.ask("cluster.schedules.trigger('job') and None")
    wait_until(lambda: member.ask(STATES) == expected, "the run has succeeded")


@pytest.mark.slow
def test_a_job_goes_from_a_fork_to_a_spawned_process_in_a_rolling_upgrade(processes: Processes, tmp_path: Path) -> None:
    old = of_tree(processes, tree_of(PREVIOUS, tmp_path / "previous")).node(data_dir=str(tmp_path / "data"), expect=1)
    old.ask(DECLARE.format(True))
    run_once_more(old)
    version = old.ask("cluster.schedules.get('job').version")

    new = processes.node(data_dir=str(tmp_path / "data"), expect=1)
    run_once_more(new)  # only the old process has the function
    new.ask(DECLARE.format("spawn"))
    old.end()
    run_once_more(new)
    assert new.ask("[(job.name, job.version) for job in cluster.schedules.list()]") == [["job", version]]
    assert new.ask(STATES) == ["OK"] * 3
