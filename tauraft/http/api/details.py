"""Keeps the responses of released routes in their released shape, unless the caller asks for ``?details=true``.

Strictly generated clients reject a response with a field that they do not know. A field that is added to a released
response is therefore a *detail*: it has ``metadata={"tauraft_detail": True}``, and its route has ``has_details=True``.
Details are the only fields of a response that its JSON Schema does not require.
"""

from __future__ import annotations

from typing import Any

from tauraft.http.json_forms import Json


def without_details(found: Json, schema: dict[str, Any]) -> Json:
    """Return a copy of a response without its details, at any depth. ``schema`` is the response's JSON Schema."""
    if type(found) not in (dict, list):
        return found
    if "anyOf" in schema:
        return without_details(found, _case_of(found, schema["anyOf"]))
    if "properties" in schema:
        return {name: without_details(found[name], schema["properties"][name]) for name in schema["required"]}
    if "additionalProperties" in schema:
        return {key: without_details(one, schema["additionalProperties"]) for key, one in found.items()}
    if "prefixItems" in schema:
        return [without_details(one, part) for one, part in zip(found, schema["prefixItems"], strict=True)]
    if "items" in schema:
        return [without_details(one, schema["items"]) for one in found]
    return found


def _case_of(found: Json, cases: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the alternative that describes a value which is not null."""
    if cases[-1] == {"type": "null"}:
        return cases[0]
    return next(case for case in cases if case["properties"]["type"]["const"] == found["type"])
