"""Tests tracing with only OpenTelemetry's API. A provider that is defined here records the spans."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate, trace

from tauraft import errors, tracing
from tauraft.facade._blocking.primitives import Primitives
from tauraft.fsm import Command
from tauraft.testing import MemoryCluster
from tauraft_primitives.queues.messages import MAX_HEADERS_BYTES
from tests.facade.concurrency import InThread
from tests.polling import wait_until


class Recorded(trace.NonRecordingSpan):
    """A span that keeps its name, parent and exceptions, and appends itself to ``ended`` when it ends."""

    def __init__(self, ended: list[Recorded], name: str, parent: trace.SpanContext, id: int, given: Any) -> None:
        trace_id = parent.trace_id if parent.is_valid else 1_000 + id
        super().__init__(trace.SpanContext(trace_id, id, is_remote=False, trace_flags=trace.TraceFlags(1)))
        self.name, self.parent, self.given, self.errors = name, parent, given, list[BaseException]()
        self._ended = ended

    def record_exception(self, exception: BaseException, *_: object, **__: object) -> None:
        self.errors.append(exception)

    def end(self, end_time: int | None = None) -> None:
        self._ended.append(self)


class Recorder(trace.TracerProvider, trace.Tracer):
    def __init__(self) -> None:
        self.ended: list[Recorded] = []
        self._ids = count(1)

    def get_tracer(self, *_: object, **__: object) -> trace.Tracer:
        return self

    def start_span(self, name: str, context: Any = None, **given: Any) -> Recorded:  # type: ignore[override]
        parent = trace.get_current_span(context).get_span_context()
        return Recorded(self.ended, name, parent, next(self._ids), given)

    @contextmanager
    def start_as_current_span(self, name: str, context: Any = None, **given: Any) -> Iterator[trace.Span]:  # type: ignore[override]
        with trace.use_span(self.start_span(name, context, **given), end_on_exit=True) as span:
            yield span

    def named(self, name: str) -> list[Recorded]:
        return [span for span in self.ended if span.name == name]


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    recorder = Recorder()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: recorder)
    return recorder


@pytest.fixture
def cluster() -> Iterator[Primitives]:
    with MemoryCluster() as cluster:
        yield cluster


def test_an_item_carries_its_trace_from_producer_to_consumer(cluster: Primitives, spans: Recorder) -> None:
    queue = cluster.queue("mail")
    with spans.start_as_current_span("request"):
        queue.put(b"x", headers={"kind": "welcome"})
        queue.put_many([b"y"])
    with spans.start_as_current_span("worker"), queue.claim() as job:
        assert job.headers["kind"] == "welcome"
        with spans.start_as_current_span("inside"):
            pass
    with pytest.raises(ValueError, match="unreadable"), queue.claim():
        raise ValueError("unreadable")
    (request,), (sent, also_sent), (inside,) = spans.named("request"), spans.named("send mail"), spans.named("inside")
    worked, failed = spans.named("process mail")
    assert sent.parent.span_id == also_sent.parent.span_id == request.get_span_context().span_id
    assert [worked.parent.span_id, failed.parent.span_id] == [
        sent.get_span_context().span_id,
        also_sent.get_span_context().span_id,
    ]
    assert inside.parent.span_id == worked.get_span_context().span_id
    (link,) = worked.given["links"]
    assert link.context == spans.named("worker")[0].get_span_context()
    assert not worked.errors and isinstance(failed.errors[0], ValueError)


def test_trace_headers_survive_without_a_tracer_and_an_untraced_item_starts_a_trace(
    cluster: Primitives, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, spans = cluster.queue("mail"), Recorder()
    queue.put(b"from an older client")
    with monkeypatch.context() as traced:
        traced.setattr(trace, "get_tracer_provider", lambda: spans)
        queue.put(b"x")
        with queue.claim():
            pass
    with queue.claim() as job:
        assert "traceparent" in job.headers
    (worked,) = spans.named("process mail")
    assert not worked.parent.is_valid


def test_the_trace_header_is_omitted_when_headers_are_at_the_size_limit(cluster: Primitives, spans: Recorder) -> None:
    full = {"h": "x" * (MAX_HEADERS_BYTES - 1)}
    cluster.queue("mail").put(b"x", headers=full)
    assert cluster.queue("mail").claim().headers == full


def test_a_block_that_ends_in_another_thread_ends_its_span(cluster: Primitives, spans: Recorder) -> None:
    cluster.queue("mail").put(b"x")
    block = cluster.queue("mail").claim()
    InThread(block.__enter__).value()
    block.__exit__(None, None, None)
    assert len(spans.named("process mail")) == 1 and not trace.get_current_span().get_span_context().is_valid


def test_a_claim_block_sees_the_baggage_of_its_producer_and_its_own(cluster: Primitives, spans: Recorder) -> None:
    @contextmanager
    def carrying(name: str, value: str) -> Iterator[None]:
        token = context.attach(baggage.set_baggage(name, value))
        yield
        context.detach(token)

    with carrying("tenant", "acme"):
        cluster.queue("mail").put(b"x")
    with carrying("region", "north"):
        with cluster.queue("mail").claim():
            inside = dict(baggage.get_all())
        after = dict(baggage.get_all())
    assert (inside, after) == ({"tenant": "acme", "region": "north"}, {"region": "north"})


def test_a_claim_detaches_a_context_that_a_vendor_stores(
    cluster: Primitives, spans: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Datadog replaces the storage of the context, and its tokens are plain objects."""
    cluster.queue("mail").put(b"x", id="welcome")
    job, token, detached = cluster.queue("mail").claim(), object(), list[object]()
    monkeypatch.setattr(context, "attach", lambda attached: token)
    monkeypatch.setattr(context, "detach", detached.append)
    with job:
        pass
    assert detached == [token] and cluster.queue("mail").get("welcome").state == "acked"


@pytest.mark.parametrize(
    ("owner", "step"),
    [(Recorder, "start_span"), (Recorded, "end"), (context, "attach"), (propagate, "inject"), (propagate, "extract")],
)
def test_a_failing_tracer_is_logged_and_fails_no_call(
    cluster: Primitives,
    spans: Recorder,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    owner: object,
    step: str,
) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise RuntimeError("the exporter is broken")

    monkeypatch.setattr(owner, step, fail)
    cluster.queue("mail").put(b"x", id="welcome")
    with cluster.lock("x"), cluster.queue("mail").claim():
        pass
    assert cluster.queue("mail").get("welcome").state == "acked" and cluster.lock("x").info().holder is None
    assert "the exporter is broken" in caplog.text


def test_waits_and_cron_runs_have_spans(cluster: Primitives, spans: Recorder) -> None:
    @cluster.cron("@every 1h", name="nightly")
    def job(tick: Any) -> None:
        with spans.start_as_current_span("inside"):
            pass

    cluster.schedules.trigger("nightly")
    wait_until(lambda: bool(spans.named("run nightly")), "the run's span has ended", timeout_s=5)
    with spans.start_as_current_span("request"), cluster.lock("x"), cluster.lock_all(["a", "b"]):
        InThread(lambda: cluster.gate("g").open()).value()
        cluster.gate("g").wait()
    with pytest.raises(errors.WaitTimeout):
        cluster.gate("closed").wait(timeout=0)
    (request,) = spans.named("request")
    found = {span.name: span for span in spans.ended}
    for name, about in {"tauraft.locks/Acquire": "x", "tauraft.locks/AcquireAll": "a, b"}.items():
        assert found[name].given["attributes"] == {"tauraft.name": about}
        assert found[name].parent.span_id == request.get_span_context().span_id
    assert [span.given["attributes"]["tauraft.name"] for span in spans.named("tauraft.gates/PassGate")] == [
        "g",
        "closed",
    ]
    assert found["inside"].parent.span_id == found["run nightly"].get_span_context().span_id


WITHOUT = """
import sys
from tauraft.testing import MemoryCluster
with MemoryCluster() as cluster, cluster.lock("x"):
    cluster.queue("q").put(b"x")
    with cluster.queue("q").claim() as job:
        assert not job.headers
assert not [name for name in sys.modules if name.startswith("opentelemetry")]
"""


@pytest.mark.slow
def test_opentelemetry_is_not_imported_unless_the_program_uses_it() -> None:
    subprocess.run([sys.executable, "-c", WITHOUT], check=True, timeout=60)


@dataclass(frozen=True, slots=True)
class TakeAny(Command[None], fsm="acme.seats"):
    pass


@dataclass(frozen=True, slots=True)
class TakeThese(Command[None], fsm="acme.seats"):
    seats: tuple[int, ...]


@pytest.mark.parametrize(("command", "name"), [(TakeAny(), ""), (TakeThese((4, 5)), "4, 5")])
def test_a_waiting_plugin_command_with_any_fields_gets_a_span(
    command: Command[None], name: str, spans: Recorder
) -> None:
    with tracing.waiting(command):
        pass
    (span,) = spans.named(f"acme.seats/{command.tag}")
    assert span.given["attributes"] == {"tauraft.name": name}
