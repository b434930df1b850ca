"""`POST /v1/sql` answers an operator's token without limits, and refuses every other caller."""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode, urlsafe_b64decode
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft.errors import Refused
from tauraft.facade import delegate
from tauraft.facade.sql_calls import sql_rows
from tauraft.http import create_token
from tauraft.keys import Rank
from tauraft.types import Rows
from tests.http.api.served import CLIENT, KEY, OPERATOR, Reply, Served, new_cluster, serving
from tests.http.nodes import PATIENCE_S

pytestmark = pytest.mark.slow

FORBIDDEN = 403, "not-authorized"


class Policy:
    """Records who asks for SQL, and refuses it to the peers in ``denied``."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str, str | None, bool]] = []
        self.denied: set[str] = set()

    @tauraft.hookimpl
    def tauraft_authorize(self, peer: str, action: str, rank: str, name: str | None, is_prefix: bool) -> bool:
        if action == "call:sql":
            self.asked.append((peer, rank, name, is_prefix))
        return action != "call:sql" or peer not in self.denied


POLICY = Policy()


@pytest.fixture(scope="module")
def data_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("sql") / "node"


@pytest.fixture(scope="module")
def api(data_dir: Path) -> Iterator[Served]:
    options: dict[str, Any] = {"listen": "127.0.0.1:0", "preset": "local", "expect": 1, "timeout": PATIENCE_S}
    with (
        tauraft.Cluster("/raft/api", data_dir=data_dir, encryption_key=KEY.secret, plugins=[POLICY], **options) as node,
        serving(node) as served,
    ):
        yield served


def ask(api: Served, query: str, token: str | None = OPERATOR, **fields: Any) -> Reply:
    return api.send("POST", "/sql", {"query": query, **fields}, token=token)


def rows(api: Served, query: str, **fields: Any) -> Any:
    return api.ok("POST", "/sql", {"query": query, **fields}, token=OPERATOR)["rows"]


def after_the_query(monkeypatch: pytest.MonkeyPatch, change: Callable[[Rows], Rows | None]) -> None:
    """Call ``change`` when the member has answered, but the server has not yet sent the result."""

    def changed(*arguments: Any) -> Rows:
        found = sql_rows(*arguments)
        return change(found) or found

    monkeypatch.setattr(delegate, "sql_rows", changed)


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
def test_a_query_returns_its_columns_types_and_rows(api: Served, consistency: str) -> None:
    revision = api.ok("PUT", "/kv/it's", {"value": "v"})["revision"]
    reply = ask(api, "SELECT key, revision FROM kv WHERE key = ?", parameters=["it's"], consistency=consistency)
    assert reply.json == {
        "columns": ["key", "revision"],
        "types": ["VARCHAR", "BIGINT"],
        "rows": [["it's", revision]],
        "since": None,
        "since_time": None,
    }


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("1", "1"),
        ("170141183460469231731687303715884105727", "170141183460469231731687303715884105727"),
        ("[true, NULL]", [True, None]),
        ("[1.5::DOUBLE, 'nan', '-inf']", [1.5, "NaN", "-Infinity"]),
        ("0::DECIMAL(18, 10)", "0.0000000000"),
        (r"'\xFF'::BLOB", "/w=="),
        ("TIMESTAMPTZ '2030-01-01 12:00:00+02'", "2030-01-01T10:00:00+00:00"),
        ("TIMESTAMP '2030-01-01 12:00:00'", "2030-01-01T12:00:00"),
        ("DATE '2030-01-01'", "2030-01-01"),
        ("INTERVAL 90 SECONDS", 90.0),
        ("{'n': 2, 'data': 'a'::BLOB}", {"n": "2", "data": "YQ=="}),
        ("MAP {5: INTERVAL 1 SECOND}", {"5": 1.0}),
        ("'[1]'::JSON", "[1]"),
    ],
)
def test_values_have_the_forms_of_the_api(api: Served, expression: str, expected: object) -> None:
    assert rows(api, f"SELECT {expression}") == [[expected]]


def test_parameters_may_be_any_json_value(api: Served) -> None:
    parameters = [2, 0.5, None, ["a"], {"b": True}, "9007199254740993"]
    assert rows(api, "SELECT ?, ?, ?, ?, ?, ?::BIGINT + 1", parameters=parameters) == [
        ["2", 0.5, None, ["a"], {"b": True}, "9007199254740994"]
    ]


def test_as_of_takes_a_revision_or_a_time(api: Served) -> None:
    first = api.ok("PUT", "/kv/past", {"value": "old"})["revision"]
    [[then]] = rows(api, "SELECT at FROM history WHERE key = 'past'")
    api.ok("PUT", "/kv/past", {"value": "new"})
    for as_of in (first, int(first), then):
        assert rows(api, "SELECT decode(value) FROM kv WHERE key = 'past'", as_of=as_of) == [["old"]]
    assert rows(api, "SELECT decode(value) FROM kv WHERE key = 'past'", as_of=None) == [["new"]]


def test_since_and_as_of_bound_the_history(api: Served) -> None:
    first, second, third = (api.ok("PUT", "/kv/changed", {"value": value})["revision"] for value in "abc")
    query = "SELECT revision, at FROM history WHERE key = 'changed' ORDER BY revision"
    whole = ask(api, query).json
    assert (whole["since"], [revision for revision, _ in whole["rows"]]) == ("0", [first, second, third])
    later = ask(api, query, since=first).json
    assert (later["since"], later["rows"]) == (first, whole["rows"][1:])
    between = ask(api, query, since=whole["rows"][0][1], as_of=second).json
    assert (between["since_time"], between["rows"]) == (whole["rows"][0][1], whole["rows"][1:2])


@pytest.mark.parametrize("field", ["as_of", "since"])
def test_compacted_says_from_when_the_query_is_answered(field: str) -> None:
    with new_cluster(history_bytes=100_000) as cluster, serving(cluster) as api:
        for _ in range(8):
            cluster.kv.put("large", "x" * 15_000)
            rows(api, "SELECT 1")  # each query writes the history, which then drops its oldest changes
        reply = ask(api, "SELECT count(*) FROM history", **{field: 0})
        assert reply.failure == (410, "compacted")
        details = reply.json["error"]["details"]
        assert details.keys() == {"oldest", "oldest_time"}
        assert int(details["oldest"]) > 0 and datetime.fromisoformat(details["oldest_time"]).tzinfo is not None
        for moment in details.values():
            assert ask(api, "SELECT count(*) FROM history", **{field: moment}).status == 200


@pytest.mark.parametrize("field", ["as_of", "since"])
@pytest.mark.parametrize(
    "value", ["yesterday", "", "2030-01-01T12:00:00", "0001-01-01T00:00:00+01:00", -1, "-1", 1.5, 1 << 63, True, [1]]
)
def test_a_value_that_is_neither_a_revision_nor_a_time_is_refused(api: Served, field: str, value: object) -> None:
    reply = ask(api, "SELECT 1", **{field: value})
    assert reply.failure == (400, "invalid-argument")
    assert reply.json["error"]["details"] == {"option": field}


@pytest.mark.parametrize(
    ("fields", "failure"),
    [
        ({"query": "DELETE FROM kv"}, (400, "sql")),
        ({"query": "SELECT 1; SELECT 2"}, (400, "sql")),
        ({"query": "SELECT nonsense"}, (400, "sql")),
        ({"query": "SELECT ?"}, (400, "sql")),
        ({"query": "SELECT ?", "parameters": "a"}, (400, "invalid-argument")),
        ({"query": "SELECT 1", "consistency": "eventual"}, (400, "invalid-argument")),
        ({"query": "SELECT 1", "as_of": 1 << 60}, (409, "not-reached")),
        ({"query": "FROM range(100001)"}, (413, "too-large")),
    ],
)
def test_an_invalid_query_is_refused(api: Served, fields: dict[str, Any], failure: tuple[int, str]) -> None:
    assert ask(api, **fields).failure == failure


def test_a_request_without_an_operators_token_is_refused(api: Served) -> None:
    assert ask(api, "SELECT 1", None).failure == (401, "not-authenticated")
    assert ask(api, "SELECT 1", CLIENT).failure == FORBIDDEN


def test_a_route_of_a_lower_rank_cannot_run_sql_for_a_client(api: Served) -> None:
    with pytest.raises(Refused, match="operator's token"):
        asyncio.run(delegate.Delegate(api.cluster, "http:tester", Rank.CLIENT).sql("SELECT 1"))


@pytest.mark.parametrize("limit", [{"read_only": True}, {"prefixes": ["a"]}, {"namespace": "/raft/api"}])
def test_a_token_with_any_limit_is_refused(api: Served, limit: dict[str, Any]) -> None:
    reply = ask(api, "SELECT 1", create_token(KEY.secret, "admin", rank="operator", **limit))
    assert reply.failure == FORBIDDEN
    assert "needs a token without limits" in reply.json["error"]["message"]


def test_a_token_is_refused_as_soon_as_it_is_revoked(api: Served) -> None:
    token = create_token(KEY.secret, "former", rank="operator")
    assert ask(api, "SELECT 1", token).status == 200
    api.cluster.revoke_token(token)
    assert ask(api, "SELECT 1", token).failure == (401, "not-authenticated")


def test_a_token_that_is_revoked_during_its_query_gets_no_result(api: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    token = create_token(KEY.secret, "slow", rank="operator")
    after_the_query(monkeypatch, lambda _: api.cluster.revoke_token(token))
    assert ask(api, "SELECT 1", token).failure == (401, "not-authenticated")


@pytest.mark.parametrize(("lead", "consistency"), [(0, "stale"), (1_000, "linearizable")])
def test_only_a_result_from_a_later_state_needs_the_leader_for_its_check(
    api: Served, monkeypatch: pytest.MonkeyPatch, lead: int, consistency: str
) -> None:
    checks, authorize = [], delegate.Delegate.authorize

    async def recorded(self: delegate.Delegate, action: str, consistency: Any = "stale") -> None:
        checks.append(consistency)
        await authorize(self, action, consistency=consistency)

    monkeypatch.setattr(delegate.Delegate, "authorize", recorded)
    after_the_query(monkeypatch, lambda found: replace(found, applied_index=found.applied_index + lead))
    rows(api, "SELECT 1", consistency="stale")
    assert checks == ["stale", consistency]


def test_the_hook_sees_the_callers_name_and_that_sql_touches_all_names(api: Served) -> None:
    POLICY.asked.clear()
    rows(api, "SELECT 1")
    assert POLICY.asked[0] == ("http:admin", "operator", "", True)


def test_a_query_that_the_hook_refuses_is_never_sent(api: Served) -> None:
    token = create_token(KEY.secret, "denied", rank="operator")
    POLICY.denied.add("http:denied")
    POLICY.asked.clear()
    assert ask(api, "SELECT 1", token).failure == FORBIDDEN
    assert [peer for peer, *_ in POLICY.asked] == ["http:denied"]
    api.ok("GET", "/counters/c", token=token)


def test_no_table_has_the_secret_of_a_session(api: Served) -> None:
    opened = api.ok("POST", "/sessions", {"ttl": 600, "label": "a-public-label"}, idempotency_key="r" * 32)
    used = {"tauraft_session": opened["session"], "idempotency_key": "first"}
    api.ok("POST", "/locks/held/acquire", **used)
    api.ok("PUT", "/kv/mine", {"value": "v", "ephemeral": True}, **used | {"idempotency_key": "second"})
    api.ok("POST", "/session/keepalive", tauraft_session=opened["session"])

    names = rows(api, "SELECT table_schema, table_name FROM information_schema.tables")
    assert {"history", "partial_history", "timers", "changes"} <= {name for _, name in names}
    # The query must name a table for the member to load it, so each table gets its own.
    cells = [rows(api, f'SELECT encode(to_json(t)::VARCHAR) FROM "{schema}"."{name}" AS t') for schema, name in names]
    text = b"".join(b64decode(cell) for table in cells for [cell] in table).decode().replace("\\", "").lower()
    assert "a-public-label" in text

    credential = opened["session"].partition(".")[2]
    secret = urlsafe_b64decode(credential + "=")
    forms = [credential]
    for data in (secret[:15], sha256(secret).digest()[:15]):
        forms += [data.hex(), b64encode(data).decode(), "".join(f"x{byte:02x}" for byte in data)]
    assert [form for form in forms if form.lower() in text] == []


def test_a_query_cannot_read_the_log_which_has_the_secrets_of_sessions(api: Served, data_dir: Path) -> None:
    names = [one.relative_to(data_dir) for one in data_dir.rglob("*") if one.is_file()]
    private = [name for name in names if "projection" not in name.parts]  # that folder has the history
    assert any("log" in str(name) for name in private), names
    for name in private:
        for path in (str(data_dir / name), f"../../{name}"):
            assert ask(api, "SELECT content FROM read_blob(?)", parameters=[path]).failure == (400, "sql"), path


def test_the_description_has_the_route(api: Served) -> None:
    described = api.ok("GET", "/openapi.json")
    operation = described["paths"]["/v1/sql"]["post"]
    fields = operation["requestBody"]["content"]["application/json"]["schema"]["properties"]
    assert operation["x-rank"] == "operator"
    assert list(fields) == ["query", "parameters", "as_of", "since", "consistency"]
    assert [form["type"] for form in fields["since"]["anyOf"][0]["anyOf"]] == ["string", "integer", "string"]
    assert described["components"]["schemas"]["SqlResult"]["required"] == list(ask(api, "SELECT 1").json)
