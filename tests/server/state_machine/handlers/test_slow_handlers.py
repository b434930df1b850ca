"""A slow handler is named in the log, the metrics and `tauraft doctor`."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from tauraft.fsm import FSM, Command, Context, Query, QueryContext, Ticket, answers, applies, session_ended, withdraws
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.node.plugins.watchdog import FIRST_REPORT_CHECKS, Watchdog
from tauraft.server.state_machine import HandlerMonitor
from tauraft.server.state_machine.handlers.monitor import RECENT_NS, SLOW_NS
from tauraft.testing import MemoryCluster
from tauraft.types import Sample
from tauraft.util import gc_time
from tests.primitives.harness import Harness

NAME = "acme.index"


class Clock:
    now_ns = 0

    @classmethod
    def read(cls) -> int:
        return cls.now_ns

    @classmethod
    def spend(cls) -> None:
        cls.now_ns += 2_000_000_000


@dataclass(frozen=True, slots=True)
class Rebuild(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Later(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Nested(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Wait(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Search(Query[int], fsm=NAME):
    pass


class Index(FSM, name=NAME):
    @applies(Rebuild)
    def rebuild(self, command: Rebuild, context: Context) -> None:
        Clock.spend()

    @applies(Later)
    def later(self, command: Later, context: Context) -> None:
        context.schedule("rebuild", context.now_ns + 1, Rebuild())

    @applies(Nested)
    def nested(self, command: Nested, context: Context) -> None:
        context.run(encode_message(Rebuild()))

    @applies(Wait)
    def wait(self, command: Wait, context: Context) -> Ticket[None]:
        return context.wait(Wait)

    @withdraws(Wait)
    def withdraw(self, command: Wait, ticket: Ticket[None], context: Context) -> None:
        Clock.spend()

    @session_ended
    def ended(self, session: int, context: Context) -> None:
        Clock.spend()

    @answers(Search)
    def search(self, query: Search) -> int:
        Clock.spend()
        raise ValueError("slow, and then it fails")

    def measurements(self, context: QueryContext) -> Iterator[Sample]:
        Clock.spend()
        yield Sample("acme_rows", "gauge", 0.0)


class NextIndex(Index, name=NAME, version=2):
    def upgrade(self, old_version: int, context: Context) -> None:
        Clock.spend()


def monitored() -> Harness:
    replica = Harness(Index)
    replica.machine.runner.monitor = HandlerMonitor("/raft/app", Clock.read)
    return replica


def test_every_kind_of_handler_is_timed() -> None:
    replica = monitored()
    alice = replica.open()
    alice.run(Later())
    replica.advance(1)
    alice.withdraw(alice.run(Wait()))
    alice.end()
    with pytest.raises(ValueError, match="slow"):
        replica.query(Search())
    replica.measured("acme_rows")
    replica.registry.add(NextIndex)
    assert replica.machine.activation.upgrade(NAME, 2) is None
    names = ["Rebuild", "withdraws", "session_ended", "Search", "measurements", "upgrade"]
    assert list(replica.machine.runner.monitor.slow) == [(NAME, name) for name in names]


def test_a_slow_nested_command_is_reported_instead_of_its_caller() -> None:
    replica = monitored()
    replica.open().run(Nested())
    assert list(replica.machine.runner.monitor.slow) == [(NAME, "Rebuild")]


def test_a_slow_handler_is_logged_once_a_minute_and_forgotten_after_an_hour(caplog: pytest.LogCaptureFixture) -> None:
    replica = monitored()
    alice = replica.open()
    for _ in range(31):
        alice.run(Rebuild())
    assert caplog.text.count("/raft/app: the handler acme.index/Rebuild took 2.00 s") == 2
    assert replica.machine.runner.monitor.recently_slow()[NAME, "Rebuild"].count == 31
    Clock.now_ns += RECENT_NS
    assert not replica.machine.runner.monitor.recently_slow()


def test_a_slow_handler_is_in_the_metrics_and_the_findings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.node.assembly.HandlerMonitor", lambda name, clock: HandlerMonitor(name, Clock.read))
    with MemoryCluster(plugins=[Index]) as cluster:
        cluster.submit(Rebuild())
        samples = {one.name: one for one in cluster.metrics() if ("handler", "Rebuild") in one.labels}
        findings = [finding.text for finding in cluster.examine().findings]
    assert samples["tauraft_slow_handler_calls_total"].value == 1
    assert samples["tauraft_slow_handler_longest_seconds"].value == 2 > SLOW_NS / 1e9
    assert any("acme.index/Rebuild" in text and "2.00 s" in text for text in findings)


def test_the_watchdog_names_a_call_that_does_not_return_and_not_many_short_ones(
    caplog: pytest.LogCaptureFixture,
) -> None:
    monitor = HandlerMonitor("/raft/app")
    watchdog = Watchdog(lambda: [monitor])
    for _ in range(2 * FIRST_REPORT_CHECKS):
        monitor.call(NAME, "Short", watchdog.check)
    assert not caplog.text

    def stuck() -> None:
        for _ in range(2 * FIRST_REPORT_CHECKS):
            watchdog.check()

    monitor.call(NAME, "Rebuild", stuck)
    assert caplog.text.count("acme.index/Rebuild has not returned for 5 s") == 1
    assert "in stuck" in caplog.text


@pytest.mark.parametrize("measured", [MemoryError(), Sample("acme_rows", "gauge", 10**400)])
def test_a_failing_measurement_does_not_affect_other_plugins_metrics(measured: Any) -> None:
    class Odd(FSM, name="acme.odd"):
        def measurements(self, context: QueryContext) -> Iterator[Sample]:
            if isinstance(measured, BaseException):
                raise measured
            yield measured

    assert Harness(Odd, Index).measured("acme_rows") == {(): 0.0}


@gc_time.measuring()
def test_a_garbage_collection_is_not_blamed_on_the_handler_that_it_interrupts() -> None:
    class SlowGarbage:
        def __init__(self) -> None:
            self.cycle = self

        def __del__(self) -> None:
            time.sleep(SLOW_NS / 1e9)

    def handler() -> None:
        SlowGarbage()
        gc.collect(1)

    monitor, before_ns = HandlerMonitor("/raft/app", time.monotonic_ns), gc_time.total_ns[0]
    monitor.call(NAME, "Quick", handler)
    assert gc_time.total_ns[0] - before_ns > SLOW_NS and not monitor.slow


@gc_time.measuring()
def test_measuring_a_collection_runs_no_python_code_that_could_swallow_ctrl_c() -> None:
    files, before = [], sys.getprofile()
    sys.setprofile(lambda frame, event, argument: files.append(frame.f_code.co_filename))
    try:
        gc.collect(0)
    finally:
        sys.setprofile(before)
    assert files and gc_time.__file__ not in files


def test_an_observer_follows_nested_handlers_even_if_they_raise() -> None:
    monitor, running = HandlerMonitor(), list[object]()
    monitor.observer = SimpleNamespace(entering=running.append, left=running.append)
    with pytest.raises(ZeroDivisionError):
        monitor.call(NAME, "outer", monitor.call, NAME, "inner", lambda: 1 / 0)
    assert running == [(NAME, "outer"), (NAME, "inner"), (NAME, "outer"), None]
