"""Defines the markers that decide where a test runs, and keeps other tests away from one that must run alone.

``tests/conftest.py`` loads this module as a pytest plugin. The Makefile and ``.ci/run`` select tests by these markers,
and ``tests/project/test_ci.py`` checks that they run each combination of markers exactly once.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

MARKERS = {
    "slow": "run by `.ci/run`, and not by `make test`",
    "soak": "run only by `make soak`, even if the test is also marked slow",
    "untimed": "only computes, so its result does not depend on how much processor time it gets",
    "alone": "no other test may compete with its processes",
    "counterpart": "a slow test that needs a program which `.ci/counterparts` installs",
    "guard": "a mutation test, which `make guards` runs",
}
SLOW_TIMEOUT_S = 300
IDLE_TIMEOUT_S = 3_600


def seeds(count: int, *, before_soak: int) -> list[object]:
    """Return the parameters of a test that the soak plays with ``count`` seeds, of which earlier tiers play the first."""
    return [pytest.param(seed, marks=() if seed < before_soak else pytest.mark.soak) for seed in range(count)]


def pytest_configure(config: pytest.Config) -> None:
    for name, meaning in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Extend the timeouts, so that they end only tests that hang.

    A slow test takes several times as long on a busy machine. A process that runs only on idle cores may have to wait
    minutes for one.
    """
    is_idle = sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_IDLE
    for item in items:
        if is_idle:
            item.add_marker(pytest.mark.timeout(IDLE_TIMEOUT_S), append=False)
        elif item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before pytest-timeout, so that the wait does not count
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if not hasattr(item.config, "workerinput"):
        return (yield)
    with _turn(Path(item.config.option.basetemp).parent, is_alone=_runs_alone(item)):
        return (yield)


def _runs_alone(item: pytest.Item) -> bool:
    """Most quick tests compute, so those with real nodes run alone. The other tiers separate the two by ``untimed``."""
    markers = {marker.name for marker in item.iter_markers()}
    return "alone" in markers or (not markers & {"slow", "soak"} and "processes" in getattr(item, "fixturenames", ()))


@contextmanager
def _turn(folder: Path, *, is_alone: bool) -> Iterator[None]:
    """Hold a read-write lock that all workers share. A waiting writer holds the gate, so that readers cannot starve it."""
    import fcntl  # tests/windows loads this module under Wine, without workers

    # Unlike a lock from `flock`, one from `lockf` is not inherited by the children that a test forks.
    with (folder / "running.lock").open("a+b") as running:
        with (folder / "gate.lock").open("a+b") as gate:
            fcntl.lockf(gate, fcntl.LOCK_EX)
            fcntl.lockf(running, fcntl.LOCK_EX if is_alone else fcntl.LOCK_SH)
        yield
