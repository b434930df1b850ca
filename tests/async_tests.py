"""Runs the tests that are written as ``async def``. ``tests/conftest.py`` loads this module as a pytest plugin.

Each test gets an event loop of its own. By default that is trio, on the real clock. A test can choose otherwise:

- ``@pytest.mark.virtual_clock`` makes trio skip ahead to the next deadline whenever all tasks are blocked.
- ``@pytest.mark.backend("asyncio")`` runs it on asyncio.
- ``@on_both_backends``, or a parameter named ``backend``, runs it once on asyncio and once on trio.
- ``@pytest.mark.simulation(seed=1, replicas=5)`` runs it in the simulation that its fixture stands for, such as
  ``world``. If the marker has no ``seed`` or ``replicas``, the test's parameter of that name is used.

Tests with the marker ``anyio`` are left to anyio's plugin.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any

import pytest
import trio
import trio.testing

on_both_backends = pytest.mark.usefixtures("backend")


@dataclass(frozen=True, slots=True)
class Simulation:
    """The value of a fixture that stands for a simulation.

    ``run`` is called with the options of the ``simulation`` marker and with ``story``. It owns the event loop and the
    clock, and passes ``story`` the object that the test receives for this fixture.
    """

    run: Callable[..., object]


@dataclass(frozen=True, slots=True)
class _Unopened:
    open: Callable[[], AbstractAsyncContextManager[Any]]


def async_fixture(function: Callable[[], AsyncIterator[Any]]) -> Any:
    """Make a fixture of an async generator. It runs in the test's task, so its nurseries and timeouts enclose the test."""

    def fixture() -> _Unopened:
        return _Unopened(asynccontextmanager(function))

    fixture.__doc__ = function.__doc__
    return pytest.fixture(fixture, name=function.__name__)


def run_on_virtual_clock[T](story: Callable[[], Awaitable[T]], autojump_threshold: float = 0) -> T:
    """Run ``story`` as the marker ``virtual_clock`` does. Use this in a test that needs several event loops."""
    return trio.run(story, clock=trio.testing.MockClock(autojump_threshold=autojump_threshold))


@pytest.fixture(params=["asyncio", "trio"])
def backend(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def sleep(backend: str) -> Callable[[float], Awaitable[None]]:
    """Run the test on both backends, and return the backend's own ``sleep``."""
    return asyncio.sleep if backend == "asyncio" else trio.sleep


@async_fixture
async def nursery() -> AsyncIterator[trio.Nursery]:
    """Open a nursery whose tasks are cancelled when the test ends."""
    async with trio.open_nursery() as tasks:
        yield tasks
        tasks.cancel_scope.cancel()


@pytest.fixture
def world() -> Simulation:
    """Run the test in a simulated cluster, whose nodes have not been started yet."""
    from tauraft.simulator.world import run_world

    return Simulation(run_world)


@pytest.fixture
def rare_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Halve the cost of a simulation that is mostly idle. Do not use this in a test of Raft's own timing."""
    from tauraft.simulator.world import TIMING

    monkeypatch.setattr("tauraft.simulator.world.TIMING", replace(TIMING, heartbeat_s=0.2))


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "backend(name): run an async test on asyncio or trio")
    config.addinivalue_line("markers", "virtual_clock(autojump_threshold=0): run an async test on trio's MockClock")
    config.addinivalue_line("markers", "simulation(**options): run an async test in the simulation of its fixture")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an async test, and fail it unless its body has run to the end."""
    test, values = pyfuncitem.obj, pyfuncitem.funcargs
    if not inspect.iscoroutinefunction(test) or pyfuncitem.get_closest_marker("anyio"):
        return None
    parameters = inspect.signature(test).parameters
    has_finished = False

    async def story(simulated: object = None) -> None:
        nonlocal has_finished
        async with AsyncExitStack() as stack:
            arguments = {}
            for name, value in values.items():
                if isinstance(value, _Unopened):
                    value = await stack.enter_async_context(value.open())
                if name in parameters:
                    arguments[name] = simulated if isinstance(value, Simulation) else value
            await test(**arguments)
            has_finished = True

    _run(pyfuncitem, story)
    if not has_finished:
        pytest.fail("the test did not run to its end: it was cancelled, or its error was swallowed", pytrace=False)
    return True


def _run(item: pytest.Function, story: Callable[..., Any]) -> None:
    values = item.funcargs
    simulations = [value for value in values.values() if isinstance(value, Simulation)]
    options, clock = item.get_closest_marker("simulation"), item.get_closest_marker("virtual_clock")
    chosen = item.get_closest_marker("backend")
    backend = chosen.args[0] if chosen else values.get("backend", "trio")
    if len(simulations) != (1 if options else 0):
        pytest.fail("expected the marker `simulation` together with one fixture such as `world`", pytrace=False)
    if options and backend == "trio" and not clock:
        parameters = {name: values[name] for name in ("seed", "replicas") if name in values}
        simulations[0].run(story=story, **parameters | dict(options.kwargs))
    elif clock and backend == "trio" and not options:
        run_on_virtual_clock(story, **clock.kwargs)
    elif options or clock:
        pytest.fail("expected only one of `simulation`, `virtual_clock` and a backend other than trio", pytrace=False)
    elif backend == "trio":
        trio.run(story)
    elif backend == "asyncio":
        asyncio.run(story())
    else:
        pytest.fail(f"expected the backend 'asyncio' or 'trio', got {backend!r}", pytrace=False)
