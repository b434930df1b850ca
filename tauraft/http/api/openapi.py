"""Generates the OpenAPI 3.1 description of the JSON API from its endpoints."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from tauraft.http.api import failures
from tauraft.http.api.endpoints import EVENT_ID, MAX_WAIT_S, REQUEST_ID, Endpoint
from tauraft.http.json_forms import Member
from tauraft.http.routes import PLACEHOLDER

_OPTIONS: Final = {
    "namespace": "The cluster to address, if this server has several. The default is its first.",
    "wait": "How many seconds to wait. The default is 0.",
}
_SESSION: Final = {
    "name": "Tauraft-Session",
    "in": "header",
    "description": "The session in which the command runs: `session` from `POST /v1/sessions`.",
    "schema": {"type": "string"},
}
_REQUEST_ID: Final = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "A unique id of this request. A retry with the same id takes effect once, and gets the same answer.",
    "schema": {"type": "string", "pattern": f"^{REQUEST_ID.pattern}$"},
}
_LAST_EVENT_ID: Final = {
    "name": "Last-Event-ID",
    "in": "header",
    "description": "The id of the last event received. The stream resumes after it.",
    "schema": {"type": "string", "pattern": f"^{EVENT_ID.pattern}$"},
}


def describe(endpoints: Iterable[Endpoint]) -> dict[str, Any]:
    """Return the OpenAPI description. It contains nothing about the cluster, because anybody may read it."""
    schemas: dict[str, Any] = {"Error": failures.SCHEMA}
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in endpoints:
        path = "/v1" + PLACEHOLDER.sub(r"{\1}", endpoint.route.path)
        paths.setdefault(path, {})[endpoint.route.method.lower()] = _operation(endpoint, schemas)
    error = {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "tauraft",
            "version": "1",
            "description": "64-bit integers are decimal strings. Requests may also pass them as numbers.",
        },
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "`tauraft key token`"}},
            "schemas": schemas,
            "responses": {
                f"Error{status}": {"description": text, "content": error} for status, text in failures.STATUSES.items()
            },
        },
    }


def _operation(endpoint: Endpoint, schemas: dict[str, Any]) -> dict[str, Any]:
    route = endpoint.route
    parameters = [_parameter(one, "path") for one in endpoint.in_path]
    parameters += [_parameter(one, "query") for one in endpoint.in_query]
    parameters += [_parameter(one, "query") | {"description": _OPTIONS[one.name]} for one in endpoint.options]
    if route.streams:
        parameters[-1]["description"] = "End the stream after this many seconds. By default it does not end."
    parameters += [_LAST_EVENT_ID] * route.streams + [_REQUEST_ID] * (route.method != "GET")
    if route.needs_session or route.method != "GET":
        parameters.append(_SESSION | {"required": route.needs_session})
    answer = _named(endpoint.answer.written, schemas)
    if route.streams:
        # OpenAPI 3.1 cannot describe single events. Some generators apply this schema to the data of each event, and
        # others to the text of the whole stream, so it allows both.
        forms = [answer, {"$ref": "#/components/schemas/Error"}, {"type": "string"}]
        about = "The data of one event, the data of an event named `error`, or the text of the whole stream."
        content: dict[str, Any] = {"text/event-stream": {"schema": {"description": about, "anyOf": forms}}}
    else:
        content = {"application/json": {"schema": answer}}
    summary, _, description = route.description.partition("\n\n")
    operation = {
        "operationId": route.name,
        "tags": [route.path.split("/")[1]],
        "summary": " ".join(summary.split()),
        "description": description,
        "x-rank": route.rank,
        "parameters": parameters,
        "responses": {
            "200": {"description": "Success.", "content": content},
            **{str(status): {"$ref": f"#/components/responses/Error{status}"} for status in failures.STATUSES},
        },
    }
    if endpoint.body.accepted["properties"]:
        is_required = any(one.is_required and one not in endpoint.in_path for one in route.parameters)
        body = {"application/json": {"schema": endpoint.body.accepted}}
        operation["requestBody"] = {"required": is_required, "content": body}
    return operation


def _parameter(member: Member, place: str) -> dict[str, Any]:
    schema = member.form.written
    schema = schema["anyOf"][0] if "anyOf" in schema else schema  # drop null, which a URL cannot express
    if member.name == "wait" and place == "query":
        schema = schema | {"minimum": 0, "maximum": MAX_WAIT_S}
    return {"name": member.name, "in": place, "required": member.is_required or place == "path", "schema": schema}


def _named(schema: Any, schemas: dict[str, Any]) -> Any:
    """Move each dataclass in ``schema`` to ``schemas`` and refer to it there, so that generated clients have types."""
    if isinstance(schema, list):
        return [_named(one, schemas) for one in schema]
    if not isinstance(schema, dict):
        return schema
    schema = {key: _named(value, schemas) for key, value in schema.items()}
    title = schema.get("title")
    if not isinstance(title, str):  # no title, or ``schema`` is a dict of fields with one named "title"
        return schema
    name = base = title if title.isascii() else "Object"
    number = 1
    while schemas.setdefault(name, schema) != schema:
        number += 1
        name = f"{base}{number}"
    return {"$ref": f"#/components/schemas/{name}"}
