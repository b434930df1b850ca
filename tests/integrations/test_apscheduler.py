"""Tests the recipe in docs/integrations/apscheduler.md: one process runs the jobs, and another takes over from it."""

from __future__ import annotations

import threading
from types import ModuleType
from typing import Any

import pytest

from tests.polling import wait_until

pytest.importorskip("apscheduler", reason="needs the package apscheduler")

from tauraft import errors
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.docs.pages import DOCS, snippets
from tests.facade.concurrency import InThread
from tests.facade.facades import blocking, end_session
from tests.server.service.machine_replica import MachineHost


@pytest.mark.slow
def test_only_the_leader_runs_the_scheduler_and_another_process_takes_over() -> None:
    host, ran = MachineHost([*HOLDERS]), dict[str, threading.Event]()

    def schedules(name: str, cluster: Any) -> InThread:
        (recipe,) = snippets(DOCS / "integrations" / "apscheduler.md", "python")
        module, ran[name] = ModuleType("jobs"), threading.Event()
        exec(compile(recipe.text, str(recipe.page), "exec"), vars(module))
        vars(module)["add_jobs"] = lambda scheduler: scheduler.add_job(ran[name].set, "interval", seconds=0.05)
        return InThread(lambda: module.schedule(cluster))

    one, other = blocking(host).start(), blocking(host).start()
    first = schedules("one", one)
    assert ran["one"].wait(30)
    second = schedules("other", other)
    wait_until(lambda: len(other.election("scheduler").info().candidates) == 1, "it stands")
    assert not ran["other"].is_set()

    end_session(host, one)
    assert ran["other"].wait(30), "the session was lost"
    wait_until(lambda: len(other.election("scheduler").info().candidates) == 1, "the first stands again")
    ran["one"].clear()
    other.close()
    assert ran["one"].wait(30), "the other has ended"
    one.close()
    for thread in (first, second):
        with pytest.raises(errors.AlreadyClosed):
            thread.value()
