"""Creates OpenTelemetry spans for waits, queue items and cron runs, if the application has configured a tracer.

Only OpenTelemetry's API package is used, and only if the application has already imported it, as any application with a
tracer has. Without a tracer, every function here returns immediately.

A queue item carries its trace context from producer to consumer in the standard headers, such as ``traceparent``.
Clients without OpenTelemetry pass them on like any other header. An item without them starts a new trace in its
consumer.

Metrics are served by ``tauraft.http``.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import fields
from typing import TYPE_CHECKING, Any, Final, TypeAlias

if TYPE_CHECKING:
    from tauraft.fsm import Command

Span: TypeAlias = AbstractContextManager[object]

_NOTHING: Final = nullcontext()


def waiting(command: Command[Any]) -> Span:
    """Return a span that covers a caller's wait for the resource that ``command`` requests, such as a lock."""
    trace = _trace()
    if trace is None:
        return _NOTHING
    # The first field of a command names its target: one lock, for example, or several.
    named = next((getattr(command, field.name) for field in fields(command)), "")  # type: ignore[arg-type]
    name = ", ".join(map(str, named)) if isinstance(named, tuple) else str(named)
    return _span(trace, f"{command.fsm}/{command.tag}", {"tauraft.name": name})


def running(job: str, scheduled_at: str, attempt: int) -> Span:
    """Return a span that covers one run of a cron job's function."""
    trace = _trace()
    if trace is None:
        return _NOTHING
    return _span(
        trace, f"run {job}", {"tauraft.job": job, "tauraft.scheduled_at": scheduled_at, "tauraft.attempt": attempt}
    )


def putting(queue: str) -> Span:
    """Return a span that covers putting items into a queue."""
    trace = _trace()
    return (
        _NOTHING if trace is None else _span(trace, f"send {queue}", _of_queue("send", queue), trace.SpanKind.PRODUCER)
    )


def headers_with_trace(headers: Mapping[str, str], most_bytes: int) -> Mapping[str, str]:
    """Return ``headers`` with the current trace context added, or unchanged if the result would exceed
    ``most_bytes``.
    """
    if _trace() is None:
        return headers
    from opentelemetry import propagate

    told: dict[str, str] = {}
    propagate.inject(told)
    whole = told | dict(headers)
    size = sum(len(name.encode()) + len(value.encode()) for name, value in whole.items())
    return whole if size <= most_bytes else headers


class Work:
    """The span that covers a consumer's work on a queue item.

    It continues the producer's trace, and is the current span until ``ended`` is called.
    """

    def __init__(self, queue: str, id: str, headers: Mapping[str, str], attempt: int) -> None:
        self._span: Any = None
        trace = _trace()
        if trace is None:
            return
        from opentelemetry import context, propagate

        about = _of_queue("process", queue) | {"messaging.message.id": id, "tauraft.attempt": attempt}
        theirs = propagate.extract(headers)
        here = trace.get_current_span().get_span_context()
        is_another = here.is_valid and here != trace.get_current_span(theirs).get_span_context()
        self._span = trace.get_tracer("tauraft").start_span(
            f"process {queue}",
            context=theirs,
            kind=trace.SpanKind.CONSUMER,
            attributes=about,
            links=[trace.Link(here)] if is_another else None,
        )
        self._token: Any = context.attach(trace.set_span_in_context(self._span))

    def ended(self, error: BaseException | None) -> None:
        if self._span is None:
            return
        from opentelemetry import trace

        # The block was exited by another task or thread, in which the span was never current.
        with suppress(ValueError):
            self._token.var.reset(self._token)
        if isinstance(error, Exception):
            description = type(error).__name__
            with suppress(Exception):  # the exception's __str__ is application code and may itself raise
                description += f": {error}"
                self._span.record_exception(error)
            self._span.set_status(trace.Status(trace.StatusCode.ERROR, description))
        self._span.end()


def _trace() -> Any:
    """Return the module ``opentelemetry.trace`` if the application has configured a tracer, otherwise None."""
    trace: Any = sys.modules.get("opentelemetry.trace")
    provider = getattr(trace, "get_tracer_provider", None)  # another thread may be importing it
    return None if provider is None or isinstance(provider(), trace.ProxyTracerProvider) else trace


def _span(trace: Any, name: str, attributes: Mapping[str, str | int], kind: Any = None) -> Span:
    found: Span = trace.get_tracer("tauraft").start_as_current_span(
        name, kind=trace.SpanKind.INTERNAL if kind is None else kind, attributes=attributes
    )
    return found


def _of_queue(operation: str, queue: str) -> dict[str, str | int]:
    """Return OpenTelemetry's standard messaging attributes for an operation on a queue."""
    return {
        "messaging.system": "tauraft",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
    }
