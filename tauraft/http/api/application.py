"""The ASGI application at ``/v1``. It authenticates a request, applies the limits, runs its route and sends the result.

Nothing but the bearer token grants access: cookies are never read, and no CORS header is sent. A web page can therefore
gain nothing from a cross-site request or from DNS rebinding. docs/internals/http.md has the reasons for this design.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, nullcontext
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qsl

import anyio
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.routing import compile_path
from starlette.types import Receive, Scope, Send

from tauraft.errors import CommandFailed, NoLeader, Refused, TauraftError, TooLarge
from tauraft.facade.api_tokens.keys import served_keys
from tauraft.facade.delegate import Delegate
from tauraft.http.api import failures
from tauraft.http.api.calls import HttpCall
from tauraft.http.api.contributions import endpoints_of
from tauraft.http.api.endpoints import EVENT_ID, MAX_BODY_BYTES, Endpoint, encode
from tauraft.http.api.keyring import Keyring
from tauraft.http.api.openapi import describe
from tauraft.http.api.proxies import longest_wait_s
from tauraft.http.api.request_metrics import ROUTE
from tauraft.http.api.revoked_tokens import RecentTokens, authorized_events, while_authorized
from tauraft.http.api.shares import SharedLimit
from tauraft.http.api.unsupported import check_headers
from tauraft.http.connections import HAS_ARRIVED, IS_AUTHENTICATED, IS_LONG
from tauraft.http.routes import Event
from tauraft.http.tokens import unauthenticated
from tauraft.keys import Rank

_log: Final = logging.getLogger("tauraft.http.api")  # noqa: TID251 - never used on the engine's thread
ROOT: Final = "/v1"
BODY_TIMEOUT_S: Final = 10.0
HEARTBEAT_S: Final = 15.0  # how often a stream sends a heartbeat; proxies close one that is silent for a minute
# The limit on the total size of waiting requests. A process stops sending commands once its unanswered commands reach
# ``MAX_UNANSWERED_BYTES``. Waiting requests must stay below that, or they would block even keepalives and releases.
MAX_WAITING_BYTES: Final = 3 << 20
SMALL_BODY_BYTES: Final = 512
_HEADERS: Final = [(b"cache-control", b"no-store"), (b"x-content-type-options", b"nosniff")]
_IS_STREAM: Final = "tauraft.is_stream"  # a key in a request's ASGI scope
_STREAM_HEADERS: Final = [(b"content-type", b"text/event-stream"), (b"x-accel-buffering", b"no"), *_HEADERS]


class Api:
    """Serves the JSON API of ``clusters``, of which the first is the default. ``clock`` returns the Unix time.

    If ``why_off`` is not empty, every request is refused with that reason. ``behind_proxy`` says that all requests come
    through a reverse proxy, which shortens their waits.

    Long polls and watches may use three quarters of ``max_connections``, and all API requests together seven eighths.
    This leaves connections free for keepalives and releases, and for health checks. One token name may use only a
    share of each limit (``shares``).
    """

    def __init__(
        self,
        clusters: Sequence[Any],
        clock: Callable[[], float],
        max_connections: int,
        why_off: str = "",
        behind_proxy: bool = False,
    ) -> None:
        self._behind_proxy = behind_proxy
        self._why_off = why_off
        self._default: str = clusters[0].namespace
        self._served = {one.namespace: (one, Keyring(partial(served_keys, one), clock)) for one in clusters}
        self._recent = {one.namespace: RecentTokens() for one in clusters}
        self._requests = SharedLimit(max_connections * 7 // 8, "requests in progress")
        self._waits = SharedLimit(max_connections * 3 // 4, "waits and watches")
        self._waiting_bytes = SharedLimit(
            MAX_WAITING_BYTES, "bytes in the bodies of waiting requests", "Use another member, or send a smaller value"
        )
        # Load the plugins' routes at startup, when the node loads its plugins too. If a package were installed in the
        # meantime, loading them later could find routes that do not match the node's plugins.
        plugins = [plugin for one in clusters for plugin in getattr(getattr(one, "options", None), "plugins", ())]
        self.endpoints = [] if why_off else endpoints_of(plugins, self._log_plugin_error)
        self._paths: dict[str, list[tuple[re.Pattern[str], Endpoint]]] = {}  # keyed by the segment after /v1/
        for endpoint in self.endpoints:
            path = ROOT + endpoint.route.path
            self._paths.setdefault(path.split("/")[2], []).append((compile_path(path)[0], endpoint))
        self._description = ""

    def _log_plugin_error(self, error: TauraftError) -> None:
        _log.error("%s: the JSON API runs without a part of a plugin: %s", self._default, error, exc_info=error)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._respond(scope, receive, send)
        except ClientDisconnect:
            return
        except Exception as error:
            failure = self._reported(error, scope)
            response = _reconnect_response(failure, scope) or _error_response(failure)
        if response is not None:
            await response(scope, receive, send)

    def _reported(self, error: Exception, scope: Scope) -> TauraftError:
        if isinstance(error, TauraftError):
            return error
        _log.error("%s: %s %r failed", self._default, scope["method"], scope["path"], exc_info=error)
        why = f"the route failed with {type(error).__name__}; the server has logged the traceback"
        return CommandFailed(why, code="internal", outcome="unknown")

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> Response | None:
        """Return the response, or None if it was streamed or the client is gone."""
        if self._why_off:
            raise Refused("api-off", self._why_off)
        # Match routes against the percent-encoded path, so that a name may contain a slash, written as %2F.
        # Starlette's router decodes first, so it would take the lock "a%2Facquire" for the action "acquire" on "a".
        path, method, query = scope["raw_path"].decode(), scope["method"], scope["query_string"]
        if path == f"{ROOT}/openapi.json" and method == "GET":
            scope[ROUTE] = path
            self._description = self._description or encode(describe(self.endpoints))
            return _json_response(self._description)
        endpoint, in_path = self._match(method, path)
        route, headers = endpoint.route, dict(scope["headers"])
        scope[_IS_STREAM] = route.streams
        scope[ROUTE] = ROOT + route.path

        # Check the token before the rest of the request. An unauthenticated caller then learns nothing about the
        # cluster, and cannot make the server read or parse a body.
        namespace = self._default
        if query and len(self._served) > 1:
            namespace = dict(parse_qsl(query.decode("latin-1"))).get("namespace", namespace)
        cluster, keyring = self._served.get(namespace) or self._served[self._default]
        token = _token(headers)
        bearer = await keyring.verify(token)
        if route.rank == "operator" and not bearer.rank.includes(Rank.OPERATOR):
            raise Refused("not-authorized", "this needs an operator's token: `tauraft key token --rank operator`")
        bearer.limits.check_namespace(cluster.namespace)
        delegate = Delegate(cluster, f"http:{bearer.name}", bearer.rank, bearer.limits, bearer.token_id)
        await self._recent[cluster.namespace].admit(delegate)
        scope[IS_AUTHENTICATED] = bearer.name

        check_headers(scope["headers"], method, cluster.namespace)
        arguments, options = endpoint.parse_url(in_path, query)
        if options.get("namespace", cluster.namespace) != cluster.namespace:
            raise Refused("no-such-namespace", f"this server does not serve {options['namespace']!r:.200}")
        wait_s = options.get("wait", 0.0)
        if wait_s and not route.streams:
            wait_s = min(wait_s, longest_wait_s(headers, scope["http_version"], self._behind_proxy, route.proxy_wait))
        call = HttpCall(
            delegate,
            token,
            bearer.name,
            wait=wait_s,
            **endpoint.parse_headers(headers),
        )
        caller = bearer.name, bearer.rank
        with self._requests.taken_by(caller):
            body = await (_read_body if HAS_ARRIVED in scope else _read_body_in_time)(headers, receive)
            arguments |= endpoint.parse_body(body)
            if not (route.streams or route.waits):
                return await _run(endpoint, call, arguments)
            with (
                self._waiting(caller, len(body)) if route.streams or call.wait else nullcontext(),
                _until_disconnect(scope, receive),
            ):
                if not route.streams:
                    return await _run(endpoint, call, arguments)
                await self._stream(endpoint, call, arguments, keyring, scope, send)
        return None

    @contextmanager
    def _waiting(self, caller: Hashable, size: int) -> Iterator[None]:
        """Count a request that waits or streams, and its body of ``size`` bytes, towards the limits on those.

        Bodies of up to ``SMALL_BODY_BYTES`` are not counted, because the limit on the number of waiting requests already
        bounds their total size.
        """
        with (
            self._waits.taken_by(caller),
            self._waiting_bytes.taken_by(caller, size if size > SMALL_BODY_BYTES else 0),
            self._requests.charged_elsewhere(caller),
        ):
            yield

    def _match(self, method: str, path: str) -> tuple[Endpoint, dict[str, str]]:
        allowed = ["GET"] if path == f"{ROOT}/openapi.json" else []
        candidates = self._paths.get(path[len(ROOT) + 1 :].partition("/")[0], [])
        for pattern, endpoint in candidates:
            if match := pattern.fullmatch(path):
                if endpoint.route.method == method:
                    return endpoint, match.groupdict()
                allowed.append(endpoint.route.method)
        if allowed:
            allow = ", ".join(dict.fromkeys(allowed))
            raise Refused("method-not-allowed", f"this path accepts only {allow}", allow=allow)
        if candidates:
            similar = ", ".join(f"{one.route.method} {ROOT}{one.route.path}" for _, one in candidates)
            advice = f"similar ones are {similar}. Write / in a name as %2F"
        else:
            advice = (
                f"after {ROOT}/ comes one of {', '.join(sorted(self._paths))}. {ROOT}/openapi.json lists all routes"
            )
        raise Refused("no-such-route", f"there is no such route; {advice}")

    async def _stream(
        self, endpoint: Endpoint, call: HttpCall, arguments: dict[str, Any], keyring: Keyring, scope: Scope, send: Send
    ) -> None:
        """Send server-sent events.

        An error before the first event is raised. A later error is sent to the client as the final event.
        """
        events = authorized_events(call.delegate, endpoint.route.function(call, **arguments))

        async def write(text: str) -> None:
            await send({"type": "http.response.body", "body": text.encode(), "more_body": True})

        async def write_heartbeats() -> None:
            while True:
                await anyio.sleep(HEARTBEAT_S)
                await keyring.verify(call.token)  # end the stream if its token has expired or was revoked
                await write(":\n\n")

        async with aclosing(events):
            first = await anext(events)
            await send({"type": "http.response.start", "status": 200, "headers": _STREAM_HEADERS})
            try:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(write_heartbeats)
                    await write(_event_text(endpoint, first))
                    with anyio.move_on_after(call.wait or None):
                        async for event in events:
                            await write(_event_text(endpoint, event))
                    tasks.cancel_scope.cancel()
            except ExceptionGroup as group:
                error = self._reported(group.exceptions[0], scope)
                if isinstance(error, NoLeader):  # the original message is written for Python callers
                    error = NoLeader(
                        "this member is cut off from the cluster, so the stream has ended; resume it at another member, "
                        "with the header Last-Event-ID"
                    )
                await write(_error_text(error))
            await send({"type": "http.response.body", "body": b""})


@contextmanager
def _until_disconnect(scope: Scope, receive: Receive) -> Iterator[None]:
    """Cancel the block when the client disconnects. The body must have been read."""
    scope[IS_LONG] = True
    with anyio.CancelScope() as block:
        disconnect = asyncio.ensure_future(receive())
        disconnect.add_done_callback(lambda _: block.cancel())
        try:
            yield
        finally:
            disconnect.cancel()


def _token(headers: Mapping[bytes, bytes]) -> str:
    scheme, _, token = headers.get(b"authorization", b"").partition(b" ")
    if scheme.lower() != b"bearer":
        raise unauthenticated("expected the header `Authorization: Bearer TOKEN`")
    return token.strip().decode("latin-1")


async def _read_body(headers: Mapping[bytes, bytes], receive: Receive) -> bytes:
    """Read the body, whatever its content type: `curl -d` labels JSON as a form."""
    declared = int(headers.get(b"content-length", 0))
    body: bytes = b""
    while declared <= MAX_BODY_BYTES and len(body) <= MAX_BODY_BYTES:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ClientDisconnect
        chunk: bytes = message["body"]
        body += chunk
        if not message["more_body"] and len(body) <= MAX_BODY_BYTES:
            return body
    raise TooLarge(f"the request body must have at most {MAX_BODY_BYTES} bytes; the request was not run")


async def _read_body_in_time(headers: Mapping[bytes, bytes], receive: Receive) -> bytes:
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            return await _read_body(headers, receive)
    except TimeoutError:
        raise Refused(
            "body-timeout", f"the request body did not arrive within {BODY_TIMEOUT_S:g} s; the request was not run"
        ) from None


async def _run(endpoint: Endpoint, call: HttpCall, arguments: dict[str, Any]) -> Response:
    work = endpoint.route.function(call, **arguments)
    result = await (while_authorized(call.delegate, work) if call.wait else work)
    if endpoint.has_large_answers:
        return _json_response(await asyncio.to_thread(endpoint.answer_text, result))
    return _json_response(endpoint.answer_text(result))


def _event_text(endpoint: Endpoint, event: Event[Any]) -> str:
    data = "" if event.data is None else f"data: {endpoint.answer_text(event.data)}\n"
    name = "event: position\n" if event.is_position else ""
    return f"{name}id: {event.id:d}\n{data}\n"


def _error_text(error: TauraftError) -> str:
    return f"event: error\ndata: {encode(failures.body_of(error))}\n\n"


def _reconnect_response(error: TauraftError, scope: Scope) -> Response | None:
    """Return a stream with only an ``error`` event, if an EventSource should try again later.

    An EventSource gives up for good after any status but 200. It accepts only ``text/event-stream``, which tells it from
    curl and from generated clients, and those get the error's own status.
    """
    headers = dict(scope["headers"])
    is_event_source = scope.get(_IS_STREAM) and headers.get(b"accept", b"").lower() == b"text/event-stream"
    if not is_event_source or failures.status_of(error) not in (429, 503):
        return None
    # By the standard, an event without an id at the start of a stream makes the client forget its position.
    position = headers.get(b"last-event-id", b"").decode("latin-1")
    response = Response((f"id: {position}\n" if EVENT_ID.fullmatch(position) else "") + _error_text(error))
    response.raw_headers += _STREAM_HEADERS
    return response


def _json_response(text: str, status: int = 200) -> Response:
    response = Response(f"{text}\n", status, media_type="application/json")
    response.raw_headers += _HEADERS
    return response


def _error_response(error: TauraftError) -> Response:
    status = failures.status_of(error)
    response = _json_response(encode(failures.body_of(error)), status)
    if status == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    if status == 405:
        response.headers["Allow"] = getattr(error, "allow", "")
    if status == 408:
        response.headers["Connection"] = "close"
    if error.retry_after is not None:
        response.headers["Retry-After"] = str(math.ceil(error.retry_after))
    return response
