"""A third-party plugin adds routes through the hook ``tauraft_http_routes``."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

import tauraft
from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies
from tauraft.http import Call, expose, route
from tauraft.http.api.contributions import endpoints_of
from tests.http.api.endpoint_plugin import Offering
from tests.http.api.served import OPERATOR, Served, new_cluster, serving


@dataclass(frozen=True)
class Pay(Command[Decimal], fsm="acme.till"):
    """Pay into an account."""

    account: str
    amount: Decimal


@dataclass(frozen=True)
class Balance(Query[Decimal | None], fsm="acme.till"):
    account: str


@dataclass(frozen=True)
class Wipe(Command[None], fsm="acme.till", by_operator=True):
    account: str


@dataclass(frozen=True)
class Interest(Command[None], fsm="acme.till", by_timer=True):
    pass


class Till(FSM, name="acme.till", version=1):
    balances: Table[str, Decimal]

    @applies(Pay)
    def pay(self, command: Pay, context: Context) -> Decimal:
        if command.amount < 0:
            raise tauraft.Refused("negative", "pay something", least=1 << 60)
        total = self.balances[command.account] = self.balances.get(command.account, Decimal(0)) + command.amount
        return total

    @answers(Balance)
    def balance(self, query: Balance) -> Decimal | None:
        return self.balances.get(query.account)

    @applies(Wipe)
    def wipe(self, command: Wipe, context: Context) -> None:
        self.balances.pop(command.account, None)

    @applies(Interest)
    def interest(self, command: Interest, context: Context) -> None:
        self.balances["bank"] = Decimal(1)


class Tips(FSM, name="acme.tips"):
    cents: Table[str, int]

    @applies
    def add_tip(self, context: Context, waiter: str, cents: int = 100) -> None:
        self.cents[waiter] = self.cents.get(waiter, 0) + cents

    @answers
    def has_tips(self, *, waiter: str) -> bool:
        return waiter in self.cents


@route("POST", "/acme.till/{account}/twice")
async def pay_twice(call: Call, account: str) -> Decimal:
    await call.submit(Pay(account, Decimal(1)))
    return await call.submit(Pay(account, Decimal(1)))


@route("GET", "/acme.till/bug")
async def crash(call: Call) -> None:
    raise KeyError("a secret")


@pytest.fixture(scope="module")
def api() -> Iterator[Served]:
    with (
        new_cluster(plugins=[Till, Tips, Offering([*expose(Till, Tips), pay_twice, crash])]) as cluster,
        serving(cluster) as served,
    ):
        yield served


def test_exposed_commands_and_queries_use_the_types_of_their_plugin(api: Served) -> None:
    assert api.ok("POST", "/acme.till/Pay", {"account": "a", "amount": "1.50"}) == {"result": "1.50"}
    assert api.cluster.query(Balance("a")) == Decimal("1.50")
    assert api.ok("POST", "/acme.till/Balance", {"account": "none"}) == {"result": None}


def test_methods_that_are_their_own_messages_have_routes_under_their_names(api: Served) -> None:
    assert api.ok("POST", "/acme.tips/add_tip", {"waiter": "a"}) == {}
    assert api.ok("POST", "/acme.tips/has_tips", {"waiter": "a"}) == {"result": True}
    assert api.send("POST", "/acme.tips/add_tip", {"waiter": 1}).status == 400


def test_a_refusal_keeps_its_code_and_attributes(api: Served) -> None:
    error = {
        "code": "negative",
        "message": "pay something",
        "outcome": "not-applied",
        "details": {"least": str(1 << 60)},
    }
    assert api.send("POST", "/acme.till/Pay", {"account": "a", "amount": "-1"}).json == {"error": error}


def test_operator_commands_need_an_operator_and_timer_commands_have_no_route(api: Served) -> None:
    assert api.send("POST", "/acme.till/Wipe", {"account": "b"}).status == 403
    assert api.ok("POST", "/acme.till/Wipe", {"account": "b"}, token=OPERATOR) == {}
    assert api.send("POST", "/acme.till/Interest", token=OPERATOR).status == 404


def test_the_description_has_the_plugins_routes(api: Served) -> None:
    operation = api.ok("GET", "/openapi.json", token=None)["paths"]["/v1/acme.till/Pay"]["post"]
    assert operation["summary"] == "Pay into an account."
    assert operation["requestBody"]["content"]["application/json"]["schema"]["required"] == ["account", "amount"]


def test_each_command_of_a_retried_route_takes_effect_once(api: Served) -> None:
    assert [api.ok("POST", "/acme.till/c/twice", idempotency_key="t")["result"] for _ in range(2)] == ["2", "2"]


def test_a_bug_in_a_route_is_logged_and_not_shown(api: Served, caplog: pytest.LogCaptureFixture) -> None:
    reply = api.send("GET", "/acme.till/bug")
    assert (*reply.failure, reply.json["error"]["outcome"]) == (500, "internal", "unknown")
    assert "a secret" in caplog.text and "a secret" not in str(reply.json)


def test_a_broken_plugin_or_a_taken_route_is_reported_and_left_out() -> None:
    @route("GET", "/kv/{other}")
    async def steal(call: Call, other: str) -> None: ...

    reported: list[Exception] = []
    names = {one.route.name for one in endpoints_of([Offering("nonsense"), Offering([steal, crash])], reported.append)}
    assert {"get_key", "crash"} <= names and "steal" not in names
    assert ["expected a list of Route" in str(reported[0]), "exists already" in str(reported[1])] == [True, True]


async def takes_wait(call: Call, wait: float) -> None: ...
async def takes_list(call: Call, names: tuple[str, ...]) -> None: ...
async def is_untyped(call, name) -> None: ...
def blocks(call: Call) -> None: ...


@pytest.mark.parametrize(
    ("path", "function", "message"),
    [
        ("/a.b", takes_wait, "rename the parameter"),
        ("/a.b", takes_list, "part of the URL"),
        ("/a.b", is_untyped, "annotations for: name"),
        ("/a.b", blocks, "async def"),
        ("/a.b/{name}", takes_list, "no such parameter"),
        ("a.b", takes_list, "expected a path"),
    ],
)
def test_a_wrong_declaration_is_refused(path: str, function: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        route("GET", path)(function)


@pytest.mark.slow
def test_a_plain_start_loads_no_routes_and_declaring_them_loads_no_server() -> None:
    program = """
import sys, tauraft
from tauraft.hookspecs.plugin_finder import find_plugins
with tauraft.Cluster("/raft/plain", storage="memory"):
    assert not [name for name in sys.modules if name.startswith("tauraft.http") or name.endswith(".routes")]
assert len(find_plugins().hooks.tauraft_http_routes()) >= 6
assert not {"starlette", "uvicorn"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
