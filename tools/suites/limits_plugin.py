"""A pytest plugin that runs the tests of ``limits`` with ``TauraftStorage`` in place of their own storage backends.

The storage is emptied before each test, just as the library's fixtures flush Redis.

Three tests allow only a few milliseconds for each replicated write. They run in slow motion: the clock that they see is
several times slower, and the windows in the cluster are that much longer. Their assertions stay the same.
"""

from __future__ import annotations

import os
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
from limits.storage import storage_from_string

from tauraft.limits import READ_LAG_S
from tauraft_integrations.clusters import cluster_at
from tauraft_integrations.limits import TauraftStorage
from tauraft_integrations.windows import Hit, Look, Seen

URI = os.environ["SUITE_URI"]
SLOWDOWNS = {
    "TestSlidingWindow.test_sliding_window_counter_previous_window": 10,
    "TestMovingWindow.test_moving_window": 4,
    "TestMovingWindow.test_moving_window_multiple_cost": 4,
}


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    for mark in metafunc.definition.iter_markers("parametrize"):
        names = str(mark.args[0]).replace(" ", "").split(",")
        if "fixture" in names:
            ours = {"uri": URI, "args": {}, "expected_instance": TauraftStorage, "fixture": None}
            values = pytest.param(*(ours[name] for name in names), id="tauraft")
            object.__setattr__(mark, "args", (mark.args[0], [values]))


@pytest.fixture(autouse=True)
def _emptied() -> None:
    storage_from_string(URI).reset()


@pytest.fixture(autouse=True)
def _slow_motion(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    slowdown = SLOWDOWNS.get(request.function.__qualname__)
    if slowdown is None:
        return
    cluster = cluster_at(URI)

    def query(look: Look) -> Seen:
        seen = cluster.query(look)
        return replace(seen, ends_in=seen.ends_in / slowdown)

    clock = SimpleNamespace(time=lambda: time.time() / slowdown, sleep=lambda seconds: time.sleep(seconds * slowdown))
    for module in ("tests.utils", "limits.strategies", "tauraft_integrations.limits"):
        monkeypatch.setattr(f"{module}.time", clock)
    # A test sleeps until just after a window has moved, and then reads. The time of a read may lag (SAFETY 52).
    patient = SimpleNamespace(time=clock.time, sleep=lambda seconds: time.sleep(seconds * slowdown + READ_LAG_S))
    monkeypatch.setattr("tests.test_strategy.time", patient)
    monkeypatch.setattr(
        "tauraft_integrations.limits.Hit", lambda key, kind, seconds, *rest: Hit(key, kind, seconds * slowdown, *rest)
    )
    slowed = SimpleNamespace(submit=cluster.submit, query=query, now=lambda: cluster.now() / slowdown)
    monkeypatch.setattr(TauraftStorage, "_cluster", slowed)
