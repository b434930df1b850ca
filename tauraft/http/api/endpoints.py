"""Parses the URL, headers and body of a request into a route's arguments, and converts its result to JSON, without any I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, NoReturn
from urllib.parse import parse_qsl, unquote

from tauraft.errors import InvalidArgument
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.schema import NONE, Record
from tauraft.http.json_forms import Form, Json, Member, form_of, invalid, object_form
from tauraft.http.routes import Route
from tauraft.limits import MAX_DEPTH

MAX_BODY_BYTES: Final = 2 << 20  # enough for a 1 MiB value in base64, plus the other fields
MAX_WAIT_S: Final = 300.0
MAX_QUERY_FIELDS: Final = 32
REQUEST_ID: Final = re.compile(r"[!-~]{1,100}")
EVENT_ID: Final = re.compile(r"[0-9]{1,18}")

NAMESPACE: Final = Member("namespace", schema_of(str), is_required=False)
WAIT: Final = Member("wait", schema_of(float), is_required=False)


class Endpoint:
    """A route, together with the converters that parse its requests and write its responses as JSON.

    ``has_large_answers`` says that a response can take so long to write that it would delay other callers' keepalives.
    """

    def __init__(self, route: Route, *, has_large_answers: bool = False) -> None:
        self.route, self.has_large_answers = route, has_large_answers
        self.in_path = [one for one in route.parameters if one.name in route.in_path]
        others = [one for one in route.parameters if one not in self.in_path]
        self.options = [NAMESPACE, *[WAIT] * (route.waits or route.streams)]
        self.in_query = [] if route.has_body else others
        self.body = object_form(others if route.has_body else ())
        self.answer = _answer_form(route)
        self._body_names = {one.name for one in others if route.has_body}
        self._path_forms = {one.name: one.form for one in self.in_path}
        self._query_forms = {one.name: one.form for one in (*self.in_query, *self.options)}
        self._required = [one.name for one in (*self.in_query, *self.options) if one.is_required]

    def parse_url(self, path: Mapping[str, str], query: bytes) -> tuple[dict[str, Any], dict[str, Any]]:
        """Parse a URL into two dicts: the route's arguments, and the server's own options, such as ``wait``.

        Pass the path parameters as ``path`` and the query string as ``query``, both still percent-encoded.
        """
        try:
            texts = {name: unquote(text, errors="strict") for name, text in path.items()}
            pairs = parse_qsl(query.decode(), True, errors="strict", max_num_fields=MAX_QUERY_FIELDS) if query else []
        except ValueError:
            raise invalid("the URL", f"must be UTF-8, with at most {MAX_QUERY_FIELDS} parameters") from None
        found: dict[str, Any] = {}
        for name, text in pairs:
            if name not in self._query_forms:
                if name in self._body_names:
                    raise invalid(name, "belongs in the JSON body, not in the URL")
                known = ", ".join(self._query_forms)
                raise invalid(name[:60] or "=", f"is not a query parameter of this route, which has: {known}")
            if name in found:
                raise invalid(name, "appears twice in the query")
            found[name] = _read_text(self._query_forms[name], text, name)
        for name in self._required:
            if name not in found:
                raise invalid(name, f"is required: add ?{name}= to the URL")
        options = {one.name: found.pop(one.name) for one in self.options if one.name in found}
        if not 0 <= options.get("wait", 0) <= MAX_WAIT_S:
            raise invalid("wait", f"must be from 0 to {MAX_WAIT_S:g} seconds")
        return found | {name: _read_text(self._path_forms[name], text, name) for name, text in texts.items()}, options

    def parse_headers(self, headers: Mapping[bytes, bytes]) -> dict[str, Any]:
        """Return the ``session``, ``request_id`` and ``last_event_id`` of a request."""
        session, request_id, event_id = (
            headers[name].decode("latin-1") if name in headers else None
            for name in (b"tauraft-session", b"idempotency-key", b"last-event-id")
        )
        if session is None and self.route.needs_session:
            raise invalid(
                "Tauraft-Session",
                "is required: open a session with POST /v1/sessions, and copy the response's `session` field into "
                "this header",
            )
        if request_id is not None and not REQUEST_ID.fullmatch(request_id):
            raise invalid("Idempotency-Key", "must be 1 to 100 ASCII characters without spaces, such as a UUID")
        if self.route.method == "GET":
            request_id = None  # a GET must never get a stored answer, even if its route submits a command
        if event_id and not EVENT_ID.fullmatch(event_id):
            raise invalid("Last-Event-ID", "must be the id of an event")
        return {"session": session, "request_id": request_id, "last_event_id": int(event_id) if event_id else None}

    def parse_body(self, body: bytes) -> dict[str, Any]:
        """Return the arguments in the body. An empty body counts as ``{}``."""
        parsed = _parse_json(body) if body else {}
        if type(parsed) is dict:
            for name in self._query_forms:
                if name in parsed and name not in self._body_names:
                    raise invalid(name, f"belongs in the URL, as ?{name}=, not in the body")
        found: dict[str, Any] = self.body.read(parsed, "")
        return found

    def answer_text(self, answer: Any) -> str:
        """Return the JSON of a response or an event."""
        return encode(self.answer.write(answer))


def _answer_form(route: Route) -> Form:
    """Return the JSON form of a response. It is always an object, so that fields can be added later."""
    if isinstance(route.answer, Record):
        return form_of(route.answer)
    form = object_form([] if route.answer is NONE else [Member("result", route.answer)])
    return Form(form.read, lambda value: form.write(SimpleNamespace(result=value)), form.accepted, form.written)


def _read_text(form: Form, text: str, name: str) -> Any:
    """Read a part of the URL as a string if its type allows that, and otherwise as a JSON number or bool."""
    try:
        return form.read(text, name)
    except ValueError:
        with suppress(ValueError, RecursionError):
            if type(found := json.loads(text)) in (int, float, bool):
                return form.read(found, name)
        raise


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number")


def _object(pairs: list[tuple[str, Json]]) -> dict[str, Json]:
    """Refuse a field that is repeated with different values, because one of them would be ignored."""
    found = dict(pairs)
    if len(found) < len(pairs):
        for name, value in pairs:
            if value is not found[name] and repr(value) != repr(found[name]):  # == would take 1 for true
                raise invalid(ascii(name)[1:-1][:60], "appears twice in one object of the body, with different values")
    return found


_decode: Final = json.JSONDecoder(parse_constant=_refuse_constant, object_pairs_hook=_object).decode
encode: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False, check_circular=False).encode


def _parse_json(body: bytes) -> Json:
    too_deep = f"must not be nested more than {MAX_DEPTH} levels deep"
    try:
        found = _decode(body.decode())
    except InvalidArgument:
        raise
    except RecursionError:
        raise invalid("", too_deep) from None
    except ValueError as error:
        raise invalid("", f"must be JSON in UTF-8 ({error!s:.200})") from None
    if body.count(b"[") + body.count(b"{") > MAX_DEPTH and _is_too_deep(found):
        raise invalid("", too_deep)
    return found


def _is_too_deep(found: Json) -> bool:
    level = [found] if type(found) in (list, dict) else []
    for _ in range(MAX_DEPTH):
        inside = (one.values() if type(one) is dict else one for one in level)
        level = [item for items in inside for item in items if type(item) in (list, dict)]
    return bool(level)
