"""Several keys are changed atomically over HTTP."""

from __future__ import annotations

from typing import Any

import pytest

from tauraft_plugins.kv import fsm
from tests.http.api.served import Served

PATH = "/transactions/kv"


def put(key: str, value: str = "x", **options: Any) -> dict[str, Any]:
    return {"put": {"key": key, "value": value, **options}}


def test_a_transaction_runs_its_operations_in_order(api: Served) -> None:
    for key in ("run/old", "run/tree/1", "run/tree/2"):
        api.cluster.kv.put(key, "x")
    then = [
        put("run/new", ttl=600),
        {"get": "run/new"},
        {"delete": "run/old"},
        {"delete_prefix": "run/tree/"},
        {"get": "run/old"},
    ]
    done = api.ok("POST", PATH, {"then": then})
    written, read, deleted, swept, missing = done["results"]
    assert done["succeeded"] and written["revision"] == read["entry"]["revision"] and read["entry"]["expires_in"] > 0
    assert (deleted["deleted"], swept["deleted"], missing["entry"]) == (1, 2, None)
    assert [one["key"] for one in api.ok("GET", "/kv?prefix=run/")["entries"]] == ["run/new"]


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        ({"value": "a"}, True),
        ({"value": ""}, False),
        ({"value_base64": "YQ==", "op": "!="}, False),
        ({"revision": "0"}, False),
        ({"created_revision": 0, "op": ">"}, True),
        ({"version": 1, "op": ">="}, True),
        ({"exists": False}, False),
    ],
)
def test_the_conditions_choose_the_branch(api: Served, condition: dict[str, Any], holds: bool) -> None:
    api.cluster.kv.put("compared", "a")
    body = {
        "when": [{"key": "compared", **condition}],
        "then": [put("branch", "then")],
        "otherwise": [put("branch", "otherwise")],
    }
    assert api.ok("POST", PATH, body)["succeeded"] is holds
    assert api.cluster.kv.get("branch").value == (b"then" if holds else b"otherwise")


def test_a_retried_transaction_gets_its_first_answer(api: Served) -> None:
    body = {"when": [{"key": "once", "exists": False}], "then": [put("once")]}
    first, second = (api.ok("POST", PATH, body, idempotency_key="once") for _ in range(2))
    assert first == second and first["succeeded"]


def test_a_stale_fencing_token_stops_both_branches(api: Served) -> None:
    session = api.session()
    token = api.ok("POST", "/locks/fence/acquire", **session)["token"]
    body = {
        "when": [{"key": "fenced", "exists": False}],
        "then": [put("fenced", "1")],
        "otherwise": [put("fenced", "2")],
        "if_token": token,
    }
    assert api.ok("POST", PATH, body)["succeeded"]
    api.ok("DELETE", "/session", **session)
    assert api.send("POST", PATH, body).failure == (409, "not-holder")
    assert api.cluster.kv.get("fenced").value == b"1"


def test_an_ephemeral_key_of_a_transaction_ends_with_its_session(api: Served) -> None:
    session, body = api.session(), {"then": [put("brief/1"), put("brief/2", ephemeral=True)]}
    assert api.send("POST", PATH, body).failure == (400, "needs-session")
    assert api.cluster.kv.get("brief/1") is None
    assert api.ok("POST", PATH, body, **session)["results"][1]["revision"]
    api.ok("DELETE", "/session", **session)
    assert [one["key"] for one in api.ok("GET", "/kv?prefix=brief/")["entries"]] == ["brief/1"]


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ({"when": [{"key": "k"}]}, "when[0] is not valid: expected exactly one of"),
        ({"when": [{"key": "k", "revision": None}]}, "got none"),
        ({"when": [{"key": "k", "revision": 1, "value": "a"}]}, "got value and revision"),
        ({"when": [{"key": "k", "exists": True, "op": "<"}]}, "cannot be used to compare exists"),
        ({"when": [{"key": "", "exists": True}]}, "key"),
        ({"when": [{"key": "k", "exists": True}] * 1_001}, "the limit is 1000"),
        ({"otherwise": [{"get": "k", "delete": "k"}]}, "otherwise[0] is not valid"),
        ({"otherwise": [{"delete_prefix": ""}]}, "would delete every key"),
        ({"otherwise": [put("k", ttl=-1)]}, "ttl"),
        ({"else": []}, "else is not a known field"),
    ],
)
def test_a_bad_transaction_is_refused_whole(api: Served, body: dict[str, Any], cause: str) -> None:
    reply = api.send("POST", PATH, {"then": [put("refused")]} | body)
    assert reply.status in (400, 413) and cause in reply.json["error"]["message"]
    assert api.cluster.kv.get("refused") is None


def test_a_prefix_is_deleted_whole_or_in_parts(api: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fsm, "MAX_DELETED", 3)
    for key in ("tree", "tree/1", "tree/2", "tree/3", "tree/4", "tree0"):
        api.cluster.kv.put(key, "x")
    reply = api.send("DELETE", "/kv?prefix=tree/")
    assert reply.failure == (413, "too-large") and "?limit=" in reply.json["error"]["message"]
    assert api.ok("DELETE", "/kv?prefix=tree/&limit=1") == {"deleted": 1}
    assert api.ok("DELETE", "/kv?prefix=tree/") == {"deleted": 3}
    assert [one["key"] for one in api.ok("GET", "/kv?prefix=tree")["entries"]] == ["tree", "tree0"]


@pytest.mark.parametrize("query", ["", "?prefix=", "?prefix=kept&limit=0"])
def test_deleting_needs_a_prefix_and_a_positive_limit(api: Served, query: str) -> None:
    api.cluster.kv.put("kept", "x")
    assert api.send("DELETE", f"/kv{query}").status == 400
    assert api.cluster.kv.get("kept") is not None
