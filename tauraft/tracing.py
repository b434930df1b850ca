"""Creates OpenTelemetry spans for waits, queue items and cron runs, if the application has configured a tracer.

Only OpenTelemetry's API package is used, and only if the application has already imported it, as any application with a
tracer has. Without a tracer, every function here returns immediately.

A queue item carries its trace context from producer to consumer in the standard headers, such as ``traceparent``.
Clients without OpenTelemetry pass them on like any other header. An item without them starts a new trace in its
consumer.

A tracer is other people's code, and it runs between the steps of a call, such as a grant and the start of its hold. Its
errors are therefore logged and never raised.

Metrics are served by ``tauraft.http``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import Token
from dataclasses import fields
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.fsm import Command

Span: TypeAlias = AbstractContextManager[object]

_NOTHING: Final = nullcontext()

_log = get_logger("tauraft")


def waiting(command: Command[Any]) -> Span:
    """Return a span that covers a caller's wait for the resource that ``command`` requests, such as a lock."""
    trace = _trace()
    if trace is None:
        return _NOTHING
    # The first field of a command names its target: one lock, for example, or several.
    named = next((getattr(command, field.name) for field in fields(command)), "")  # type: ignore[arg-type]
    name = ", ".join(map(str, named)) if isinstance(named, tuple) else str(named)
    return _Span(trace, f"{command.fsm}/{command.tag}", {"tauraft.name": name})


def running(job: str, scheduled_at: str, attempt: int) -> Span:
    """Return a span that covers one run of a cron job's function."""
    trace = _trace()
    if trace is None:
        return _NOTHING
    return _Span(
        trace, f"run {job}", {"tauraft.job": job, "tauraft.scheduled_at": scheduled_at, "tauraft.attempt": attempt}
    )


def putting(queue: str) -> Span:
    """Return a span that covers putting items into a queue."""
    trace = _trace()
    return (
        _NOTHING if trace is None else _Span(trace, f"send {queue}", _of_queue("send", queue), trace.SpanKind.PRODUCER)
    )


def headers_with_trace(headers: Mapping[str, str], most_bytes: int) -> Mapping[str, str]:
    """Return ``headers`` with the current trace context added, or unchanged if the result would exceed
    ``most_bytes``.
    """
    if _trace() is None:
        return headers
    told: dict[str, str] = {}
    with _logging_errors():
        from opentelemetry import propagate

        propagate.inject(told)
    whole = told | dict(headers)
    size = sum(len(name.encode()) + len(value.encode()) for name, value in whole.items())
    return whole if size <= most_bytes else headers


class Work:
    """The span that covers a consumer's work on a queue item.

    It continues the producer's trace. Until ``ended`` is called, it is the current span, and the producer's baggage is
    added to the consumer's.
    """

    def __init__(self, queue: str, id: str, headers: Mapping[str, str], attempt: int) -> None:
        self._span: Any = None
        self._token: Any = None
        trace = _trace()
        if trace is None:
            return
        with _logging_errors():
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
            both = propagate.extract(headers, context.get_current())
            self._token = context.attach(trace.set_span_in_context(self._span, both))

    def ended(self, error: BaseException | None) -> None:
        if self._span is None:
            return
        from opentelemetry import context, trace

        with _logging_errors():
            if isinstance(self._token, Token):
                # The block may be exited by another task or thread, in which the span was never current.
                # ``context.detach`` would log that as an error.
                with suppress(ValueError):
                    self._token.var.reset(self._token)
            elif self._token is not None:  # a vendor such as Datadog stores the context in its own way
                context.detach(self._token)
        with _logging_errors():
            if isinstance(error, Exception):
                description = type(error).__name__
                with suppress(Exception):  # the exception's __str__ is application code and may itself raise
                    description += f": {error}"
                    self._span.record_exception(error)
                self._span.set_status(trace.Status(trace.StatusCode.ERROR, description))
            self._span.end()


class _Span:
    """A span that is current during a ``with`` block."""

    def __init__(self, trace: Any, name: str, attributes: Mapping[str, str | int], kind: Any = None) -> None:
        self._trace, self._name, self._attributes = trace, name, attributes
        self._kind = trace.SpanKind.INTERNAL if kind is None else kind
        self._entered: Span = _NOTHING

    def __enter__(self) -> None:
        with _logging_errors():
            tracer = self._trace.get_tracer("tauraft")
            span = tracer.start_as_current_span(self._name, kind=self._kind, attributes=self._attributes)
            span.__enter__()
            self._entered = span

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with _logging_errors():
            self._entered.__exit__(kind, error, traceback)


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        _log.warning("the OpenTelemetry tracer has failed, so a span may be missing; the call goes on", exc_info=True)


def _trace() -> Any:
    """Return the module ``opentelemetry.trace`` if the application has configured a tracer, otherwise None."""
    trace: Any = sys.modules.get("opentelemetry.trace")
    provider = getattr(trace, "get_tracer_provider", None)  # another thread may be importing it
    return None if provider is None or isinstance(provider(), trace.ProxyTracerProvider) else trace


def _of_queue(operation: str, queue: str) -> dict[str, str | int]:
    """Return OpenTelemetry's standard messaging attributes for an operation on a queue."""
    return {
        "messaging.system": "tauraft",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
    }
