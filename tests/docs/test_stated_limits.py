"""Tests limits that the manual states, together with the ways around them that it recommends."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from queue import SimpleQueue
from typing import Literal

import anyio
import pytest
from asgiref.sync import sync_to_async

import tauraft
from tauraft_plugins.cron.machine.calendar import micros, moment, next_tick
from tauraft_plugins.fencing.fsm import HOLDERS
from tauraft_primitives.cron.messages import MAX_JOBS
from tauraft_primitives.cron.specs import read_spec
from tests.docs.pages import DOCS
from tests.facade.facades import awaited, end_session
from tests.server.service.machine_replica import MachineHost

CRON_PAGE = (DOCS / "primitives/cron.md").read_text(encoding="utf-8")


@pytest.mark.slow
def test_deleted_jobs_count_towards_the_limit_but_stored_schedules_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    assert f"at most {MAX_JOBS:,} names" in CRON_PAGE
    monkeypatch.setattr("tauraft_primitives.cron._blocking_runner.MAX_JOBS", 2)
    users: SimpleQueue[int] = SimpleQueue()
    with tauraft.Cluster("/raft/limit", storage="memory") as cluster:
        cluster.cron(None, name="remind")(lambda tick: users.put(tick.args["user"]))
        cluster.cron("@yearly", name="deleted")(lambda tick: None)
        cluster.schedules.delete("deleted")
        with pytest.raises(tauraft.TooLarge):
            cluster.cron("@yearly", name="further")(lambda tick: None)
        for user in range(3):
            cluster.schedules.put(f"remind/{user}", datetime.now(UTC), function="remind", args={"user": user})
        assert {users.get(timeout=30) for _ in range(3)} == {0, 1, 2}


@pytest.mark.parametrize(("spec", "days"), [("0 0 */2 * MON", [11, 25, 1]), ("0 0 1-31/2 * MON", [3, 4, 5])])
def test_a_day_must_match_both_fields_only_if_one_starts_with_a_star(spec: str, days: list[int]) -> None:
    assert f"`{spec}`" in (DOCS / "reference/cron-details.md").read_text(encoding="utf-8")
    at_us = micros(datetime(2027, 1, 2, tzinfo=UTC))  # a Saturday
    for day in days:
        at_us = next_tick(read_spec(spec), at_us)
        assert moment(at_us).day == day


@pytest.mark.backend("asyncio")
async def test_after_a_failed_anyio_task_group_a_loss_during_sync_to_async_raises_lock_lost() -> None:
    async def fail() -> None:
        raise ConnectionError

    host, is_over = MachineHost(HOLDERS), threading.Event()
    async with awaited(host) as cluster:
        with pytest.raises(tauraft.LockLost):
            async with cluster.lock("x"):
                with pytest.raises(ExceptionGroup):
                    async with anyio.create_task_group() as tasks:
                        tasks.start_soon(fail)
                asyncio.get_running_loop().call_soon(end_session, host, cluster)
                try:
                    await sync_to_async(is_over.wait, thread_sensitive=False)(30)
                finally:
                    is_over.set()


@pytest.mark.parametrize(("reentrant", "is_admitted"), [("task", False), ("thread", True)])
def test_only_a_lock_that_is_reentrant_by_thread_admits_a_second_run_until_complete(
    reentrant: Literal["task", "thread"], is_admitted: bool
) -> None:
    """A notebook runs a cell that uses ``await`` in a task of its own, in the same way."""

    async def try_acquire() -> tauraft.Hold | None:
        return cluster.lock("x", reentrant=reentrant).try_acquire()

    with tauraft.Cluster("/raft/cells", storage="memory") as cluster, closing(asyncio.new_event_loop()) as loop:
        assert loop.run_until_complete(try_acquire()) is not None
        assert (loop.run_until_complete(try_acquire()) is not None) == is_admitted


@pytest.mark.slow
def test_a_lock_with_a_fixed_ttl_ends_with_its_script_but_once_lasts_for_its_ttl(tmp_path: Path) -> None:
    def script() -> tauraft.Cluster:
        return tauraft.Cluster("/raft/hourly", data_dir=tmp_path / "node", expect=1)

    for run in ("first", "second"):
        with script() as cluster:
            assert cluster.lock("report", ttl=3600, renew=False).try_acquire() is not None
            assert cluster.once("report", ttl=3600).run(lambda turn, run=run: run) == b"first"
