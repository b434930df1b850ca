"""The API with which a plugin declares its HTTP routes. Importing this module does not import Starlette.

A route is an async function. Its signature is the only definition of the request and the response: the server parses
and validates from it (``endpoints``), and the OpenAPI description is generated from it (``openapi``).
"""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    Literal,
    Protocol,
    TypeAlias,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
)

from tauraft.fsm import FSM, Command, Message, Query, TableName, answer_schema
from tauraft.fsm.codecs.codec import message_schema
from tauraft.fsm.codecs.registrations import note_module
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.schema import NONE, Schema
from tauraft.handle import AsyncSubmitter
from tauraft.http.json_forms import Member, construct, is_int32, members_of
from tauraft.types import as_seconds

if TYPE_CHECKING:
    from tauraft.handle import AsyncWatch, Frame, State
    from tauraft.types import Owner

T = TypeVar("T")
R = TypeVar("R")
K = TypeVar("K")
V = TypeVar("V")
Method: TypeAlias = Literal["GET", "PUT", "POST", "DELETE"]
RESERVED: Final = ("namespace", "wait")  # the query parameters that the server reads itself
PROXY_WAIT_S: Final = 40.0  # Debian's HAProxy gives up after 50 s, and nginx and Traefik after 60 s
PLACEHOLDER: Final = re.compile(r"\{(\w+)(:path)?\}")
_PATH: Final = re.compile(r"(/([\w.-]+|\{\w+\}))*/([\w.-]+|\{\w+(:path)?\})", re.ASCII)


class Call(AsyncSubmitter, Protocol):
    """The first argument of a route. It gives access to the cluster with the permissions of the HTTP caller.

    Commands, queries and watches are authorized with the rank of the caller's token. Commands run in the request's
    session. A call is an ``AsyncSubmitter``, so a route can pass it to an async handle.

    A route must build the same commands when a request is retried, possibly at another member. Otherwise the retry is
    not recognized. A command may depend on the route's arguments, on ``call.who`` (the caller) and on ``call.number``
    (which identifies the request). It must not depend on a clock, a random number or ``call.wait``.
    """

    @property
    def who(self) -> Owner:
        """An ``Owner`` with the caller's name. Put it in a command, so that others can see who holds a lock."""

    @property
    def number(self) -> int:
        """A 62-bit number that identifies this request. Use it where a command needs a unique id.

        Retries that carry the same request id get the same number. If the request has no id, the number is random.
        """

    @property
    def wait(self) -> float:
        """The seconds that the caller wants to wait, from ``?wait=``. It is 0 by default, and capped behind a proxy."""

    @property
    def last_event_id(self) -> int | None:
        """The id of the last event that the caller received before it reconnected, if any."""

    async def wait_for(self, command: Command[R]) -> R:
        """Submit a command that may block, such as acquiring a lock, and return its answer.

        The timeout is the number of seconds in the request's ``?wait=`` parameter. After that time, the command is
        withdrawn and ``WaitTimeout`` is raised.
        """

    def watch_changes(
        self,
        table: TableName[K, V],
        *,
        key: K | None = None,
        low: K | None = None,
        high: K | None = None,
        since_revision: int | None = None,
        with_progress: bool = False,
    ) -> AsyncWatch[Frame[K, V] | State[K, V]]:
        """Watch ``table`` like ``watch``, but never load all the watched rows.

        A watch can fall so far behind that the changes it missed are no longer available. ``watch`` then yields a
        ``State`` with all watched rows, which it copies into the server's memory. This method yields a ``State``
        without rows instead, so use it for a range that may be large.

        With ``with_progress``, the watch also yields a ``Frame`` without changes from time to time while only other
        rows change. Only its ``revision`` has a meaning. Send that as an ``Event`` with ``is_position``, so that a client
        that reconnects does not ask for changes that are no longer kept.
        """


@dataclass(frozen=True, slots=True)
class Event(Generic[T]):
    """One server-sent event. A client that reconnects passes the last ``id`` back, as ``call.last_event_id``.

    Without ``data``, the event only repeats from where to resume. Some EventSource libraries ignore such an event. To
    report a position that the client does not know yet, set ``is_position``, and pass ``data`` that means "nothing has
    changed". The event then has the name ``position``, so ``onmessage`` handlers do not see it.
    """

    id: int
    data: T | None = None
    is_position: bool = False


@dataclass(frozen=True, slots=True)
class Route:
    """One operation of the JSON API. Create it with ``route`` or ``expose``."""

    method: Method
    path: str
    name: str
    description: str
    function: Callable[..., Any]
    parameters: tuple[Member, ...]
    answer: Schema
    rank: Literal["client", "operator"] = "client"
    needs_session: bool = False
    waits: bool = False
    streams: bool = False
    proxy_wait: float = PROXY_WAIT_S

    @property
    def has_body(self) -> bool:
        return self.method in ("PUT", "POST")

    @property
    def in_path(self) -> list[str]:
        return [name for name, _ in PLACEHOLDER.findall(self.path)]


def route(
    method: Method,
    path: str,
    *,
    rank: Literal["client", "operator"] = "client",
    needs_session: bool = False,
    waits: bool = False,
    proxy_wait: float | timedelta = PROXY_WAIT_S,
) -> Callable[[Callable[..., Any]], Route]:
    """Turn an async function into a route at ``/v1`` + ``path``.

    To serve the route, include it in the list that your ``tauraft_http_routes`` hook returns.

        @route("POST", "/acme.counter/{name}/add")
        async def add_to_count(call: Call, name: str, amount: int = 1) -> Total:
            return Total(await call.submit(Add(name, amount)))

    The parameters after ``call`` come from the path if it names them. The others come from the JSON body of a PUT or
    POST, and from the query string of a GET or DELETE. A last placeholder such as ``{key:path}`` may contain slashes.
    The function's name and docstring become the operation's id and description.

    The response has the fields of the returned dataclass, or the one field ``result`` for any other type. An async
    generator of ``Event`` objects responds with server-sent events, and must yield its first event without waiting.

    - ``rank``: The lowest rank of a token that may call the route.
    - ``needs_session``: Refuse requests without the header ``Tauraft-Session``. Set it if the route acquires something.
    - ``waits``: Accept ``?wait=``, and cancel the function if the client disconnects. See ``Call.wait_for``.
    - ``proxy_wait``: The most seconds that a request waits if it came through a reverse proxy. Lower it if callers lose
      nothing by an early answer.

    Raises ``TypeError`` if the declaration is not valid.

    If the route raises ``Refused``, the response normally has the status 409. Some codes have their own status, such as
    404 for ``not-found`` and 403 for ``not-authorized``. ``InvalidArgument`` gives the status 400. To stream the
    changes of a large range of rows, use ``Call.watch_changes``.

    Values have these forms in JSON:

    - An ``int`` is a decimal string. Declare a field or parameter as ``tauraft.http.Int32`` to make it a number.
    - A ``float`` is a number. In a response, it can also be the string ``NaN``, ``Infinity`` or ``-Infinity``.
    - A ``bytes`` field ``x`` has two JSON fields: ``x`` holds the value as UTF-8 text, and ``x_base64`` as base64.
    - ``bytes`` that are not a field, such as the items of a list, are base64 strings.
    - A ``datetime``, ``date`` or ``time`` is an ISO 8601 string, and a ``datetime`` needs a time zone.
    - A ``timedelta`` is a number of seconds.
    - A ``Decimal`` or ``UUID`` is a string, and an enum or ``Literal`` is its value.
    - A mapping is an object if its keys are strings, and otherwise an array of pairs.
    - A union other than ``X | None`` is ``{"type": "ClassName", "value": ...}``.
    - A type from ``register_type`` has the form of its ``stored_as`` type.
    """

    def declare(function: Callable[..., Any]) -> Route:
        name, streams = function.__name__, inspect.isasyncgenfunction(function)
        if not streams and not inspect.iscoroutinefunction(function):
            raise TypeError(f"the route {name} must be defined with `async def`")
        hints = get_type_hints(function, include_extras=True)
        given = list(inspect.signature(function).parameters.values())[1:]
        if missing := [one for one in (*(one.name for one in given), "return") if one not in hints]:
            raise TypeError(f"the route {name} needs type annotations for: {', '.join(missing)}")
        user = f"{path.lstrip('/').partition('/')[0]}.{name}"  # selects among several registrations of one class
        note_module(user, function.__module__)
        parameters = tuple(
            Member(one.name, schema_of(hints[one.name], user), one.default is one.empty, is_int32(hints[one.name]))
            for one in given
        )
        answer = schema_of(_event_type(name, hints["return"]) if streams else hints["return"], user)
        description = inspect.getdoc(function) or ""
        made = Route(
            method,
            path,
            name,
            description,
            function,
            parameters,
            answer,
            rank,
            needs_session,
            waits,
            streams,
            proxy_wait=as_seconds(proxy_wait),
        )
        _check(made)
        return made

    return declare


def _event_type(name: str, hint: Any) -> Any:
    if get_origin(hint) is not AsyncIterator or get_origin(get_args(hint)[0]) is not Event:
        raise TypeError(f"the route {name} yields events, so its return type must be AsyncIterator[Event[...]]")
    return get_args(get_args(hint)[0])[0]


def _check(made: Route) -> None:
    where = f"the route {made.name}"
    if made.method not in get_args(Method):
        raise TypeError(f"{where}: the method must be GET, PUT, POST or DELETE, got {made.method!r}")
    if made.rank not in ("client", "operator"):
        raise TypeError(f'{where}: rank must be "client" or "operator", got {made.rank!r}')
    if not isinstance(made.proxy_wait, (int, float)) or not made.proxy_wait > 0:
        raise TypeError(f"{where}: proxy_wait must be a number of seconds above 0, got {made.proxy_wait!r}")
    if not _PATH.fullmatch(made.path):
        raise TypeError(f"{where}: expected a path such as /acme.counter/{{name}}, got {made.path!r}")
    if made.path.startswith("/{"):
        raise TypeError(f"{where}: the path must begin with the plugin's name, got {made.path!r}")
    if unknown := set(made.in_path) - {one.name for one in made.parameters}:
        raise TypeError(f"{where}: its path names {', '.join(sorted(unknown))}, but the function has no such parameter")
    for one in made.parameters:
        if one.name not in made.in_path and made.has_body:
            continue
        if one.name in RESERVED and one.name not in made.in_path:
            raise TypeError(f"{where}: the server reads ?{one.name}= itself; rename the parameter")
        inner = getattr(one.schema, "optional", None) or one.schema
        if inner.parts or one.is_bytes or inner is NONE:
            raise TypeError(f"{where}: {one.name} is part of the URL, so it must be text, a number, a bool or an enum")


def expose(*exposed: type[FSM] | Callable[..., Message[Any]]) -> list[Route]:
    """Return a route for each of these commands and queries, or for all those of a state machine.

        @hookimpl
        def tauraft_http_routes() -> list[Route]:
            return expose(Counter)

    ``Add`` of ``acme.counter`` becomes ``POST /v1/acme.counter/Add``. The body has the message's fields, and the
    response has the message's answer. A command that only timers may send is left out. A command with
    ``by_operator=True`` needs an operator's token.

    An answer that is not a dataclass is returned in the field ``result``. The routes of commands accept ``?wait=``.
    """
    kinds: list[type[Message[Any]]] = []
    for one in exposed:
        if not isinstance(one, type) or not issubclass(one, (FSM, Command, Query)):
            raise TypeError(f"expose() takes classes of state machines, commands or queries, got {one!r:.100}")
        kinds += one.messages() if issubclass(one, FSM) else [one]
    return [_message_route(kind) for kind in dict.fromkeys(kinds) if not kind.by_timer]


def _message_route(kind: type[Message[Any]]) -> Route:
    is_command = issubclass(kind, Command)

    async def send(call: Call, /, **fields: Any) -> Any:
        message = construct("", kind, **fields)
        return await (call.wait_for(message) if is_command else call.query(message))

    # For a class without a docstring, ``dataclass`` sets ``__doc__`` to the signature, which is no useful description.
    described = inspect.cleandoc(kind.__doc__ or "")
    made = Route(
        "POST",
        f"/{kind.fsm}/{kind.tag}",
        re.sub(r"\W", "_", f"{kind.fsm}_{kind.tag}"),
        "" if described.startswith(f"{kind.__name__}(") else described,
        send,
        tuple(members_of(message_schema(kind))),
        answer_schema(kind),
        "operator" if kind.by_operator else "client",
        waits=is_command,
    )
    _check(made)
    return made
