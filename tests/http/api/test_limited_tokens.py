"""How limited API tokens are made, and the cases that no bundled route shows. See ``test_every_route.py`` for those."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgpack
import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.errors import Refused
from tauraft.facade.api_tokens.limits import Limits
from tauraft.fsm import FSM, Command, Context, Table, TableName, applies
from tauraft.handle import encode_part
from tauraft.http import Call, Event, Route, create_token, expose, route
from tauraft.http.tokens import Verifier
from tauraft.keys import hide_secrets
from tauraft_primitives.kv.messages import Put, Transact
from tests.http.api.served import CLIENT, KEY, Served, new_cluster, serving
from tests.http.console.visitors import Visitor

LIMITED = create_token(KEY.secret, "tester", prefixes=["mine/"])
FORBIDDEN = 403, "not-authorized"


@dataclass(frozen=True)
class Declared(Command[None], fsm="acme.marks", touches="name"):
    name: str


@dataclass(frozen=True)
class Undeclared(Command[None], fsm="acme.marks"):
    name: str


class Marks(FSM, name="acme.marks", version=1):
    marks: Table[str, bool]

    @applies(Declared)
    def declared(self, command: Declared, context: Context) -> None:
        self.marks[command.name] = True

    @applies(Undeclared)
    def undeclared(self, command: Undeclared, context: Context) -> None:
        self.marks[command.name] = True


@route("GET", "/acme.marks/watch")
async def watch_mark(call: Call, name: str, is_declared: bool) -> AsyncIterator[Event[int]]:
    async with call.watch(TableName("acme.marks", "marks", str, bool, keyed_by_name=is_declared), key=name):
        yield Event(0)


@route("GET", "/acme.marks/sneak")
async def change_in_a_get(call: Call) -> None:
    await call.submit(Declared("mine/a"))


@route("POST", "/acme.marks/nested")
async def run_nested(call: Call, part: bytes) -> None:
    await call.submit(Transact((), (encode_part(Transact((), (part,), ())),), ()))


class Plugin:
    @tauraft.hookimpl
    def tauraft_fsms(self) -> list[type[FSM]]:
        return [Marks]

    @tauraft.hookimpl
    def tauraft_http_routes(self) -> list[Route]:
        return [*expose(Marks), watch_mark, change_in_a_get, run_nested]


@pytest.fixture(scope="module")
def api() -> Iterator[Served]:
    with new_cluster(plugins=[Plugin()]) as cluster, serving(cluster) as served:
        yield served


def test_a_plugins_route_needs_a_declaration(api: Served) -> None:
    api.ok("POST", "/acme.marks/Declared", {"name": "mine/a"}, token=LIMITED)
    assert api.send("POST", "/acme.marks/Declared", {"name": "other"}, token=LIMITED).failure == FORBIDDEN
    assert api.send("POST", "/acme.marks/Undeclared", {"name": "mine/a"}, token=LIMITED).failure == FORBIDDEN
    api.ok("POST", "/acme.marks/Undeclared", {"name": "mine/a"})


def test_a_plugins_watch_needs_a_table_that_is_keyed_by_name(api: Served) -> None:
    assert api.send("GET", "/acme.marks/watch?name=mine/a&is_declared=false", token=LIMITED).failure == FORBIDDEN
    with api.watch("/acme.marks/watch?name=mine/a&is_declared=true", token=LIMITED) as events:
        assert next(events)["id"] == "0"


def test_a_read_only_token_cannot_change_anything_through_a_get(api: Served) -> None:
    token = create_token(KEY.secret, "reader", read_only=True)
    assert api.send("GET", "/acme.marks/sneak", token=token).failure == FORBIDDEN


def nested(api: Served, part: bytes) -> int:
    encoded = b64encode(part).decode()
    return api.send("POST", "/acme.marks/nested", {"part_base64": encoded}, token=LIMITED).status


def test_a_part_is_checked_at_any_depth(api: Served) -> None:
    assert [nested(api, encode_part(Put(key, b""))) for key in ("mine/deep", "deep")] == [200, 403]


@pytest.mark.parametrize("part", [b"\xc1", msgpack.packb(["acme.unknown", "Command", {"name": "mine/a"}])])
def test_a_part_that_the_server_cannot_decode_is_refused(api: Served, part: bytes) -> None:
    assert nested(api, part) == 403


def test_a_session_works_only_with_the_name_and_limits_that_opened_it(api: Served) -> None:
    def keep_alive(token: str, opener: str) -> int:
        opened = api.ok("POST", "/sessions", token=opener, idempotency_key=f"{opener[-20:]}{token[-20:]}")
        return api.send("POST", "/session/keepalive", token=token, tauraft_session=opened["session"]).status

    assert keep_alive(create_token(KEY.secret, "tester", prefixes=["mine/"]), LIMITED) == 200
    assert keep_alive(LIMITED, CLIENT) == 410
    assert keep_alive(LIMITED, create_token(KEY.secret, "tester", prefixes=["mine/", "more/"])) == 410
    assert keep_alive(LIMITED, create_token(KEY.secret, "another", prefixes=["mine/"])) == 410


def test_an_idempotency_key_does_not_fetch_the_answer_of_a_token_with_the_same_name(api: Served) -> None:
    api.ok("POST", "/counters/other/add", idempotency_key="shared")
    assert api.send("POST", "/counters/other/add", token=LIMITED, idempotency_key="shared").failure == FORBIDDEN


def test_a_token_does_not_sign_its_bearer_in_to_the_console(api: Served) -> None:
    for page in ("kv", "tables", "sql?query=SELECT+1"):
        assert Visitor(api.address).ask("GET", f"/console/{page}", Authorization=f"Bearer {LIMITED}")[0] == 401


def test_a_token_for_one_namespace_is_refused_in_another_of_the_same_server(api: Served) -> None:
    token = create_token(KEY.secret, "tester", namespace="/raft/second")
    with new_cluster("/raft/second") as second, serving(api.cluster, others=[second]) as both:
        both.ok("GET", "/counters/c?namespace=/raft/second", token=token)
        for query in ("", "?namespace=/raft/api", "?namespace=/raft/unknown"):
            assert both.send("GET", f"/counters/c{query}", token=token).failure == FORBIDDEN
        assert both.send("GET", "/counters/c?namespace=/raft/api&namespace=/raft/second", token=token).status == 400


def test_limits_cannot_be_removed_or_replaced() -> None:
    *terms, _, signature = LIMITED.split(".")
    wider = create_token(KEY.secret, "tester", prefixes=["m"]).split(".")[-2]
    for altered in ((*terms, signature), (*terms, wider, signature)):
        with pytest.raises(Refused, match="not signed"):
            Verifier([KEY]).verify(".".join(altered), 0)


def test_errors_hide_a_limited_token() -> None:
    assert LIMITED[-64:] not in hide_secrets(f"cannot read {LIMITED}")


@pytest.mark.parametrize(
    "options",
    [{"prefixes": "mine/"}, {"prefixes": []}, {"prefixes": [""]}, {"namespace": ""}, {"rank": "member"}, {"ttl": 0}],
)
def test_an_option_that_would_not_limit_the_token_as_meant_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(options)).removesuffix("es")):
        create_token(KEY.secret, "a", **options)


def test_the_command_line_makes_a_limited_token(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(KEY.encode())
    command = ["key", "token", str(tmp_path / "key"), "--read-only", "--only-namespace", "/raft/a", "--prefix", "é/"]
    printed = CliRunner().invoke(root, [*command, "--prefix", "b"]).output.strip()
    assert Verifier([KEY]).verify(printed, 0).limits == Limits(True, "/raft/a", ("b", "é/"))
    assert CliRunner().invoke(root, [*command, "--prefix", ""]).exit_code == 2


@pytest.mark.parametrize("path", ["/kv", "/locks", "/watch/kv"])
def test_a_listing_without_a_prefix_is_told_to_pass_one(api: Served, path: str) -> None:
    reply = api.send("GET", path, token=LIMITED)
    assert reply.failure == FORBIDDEN
    assert "pass a `prefix`" in reply.json["error"]["message"] and "tauraft." not in reply.json["error"]["message"]
