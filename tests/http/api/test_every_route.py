"""No route lets a limited or revoked token read, list, watch or change anything outside its limits.

The routes come from the server's own table, so a new route fails here until it has a case. Each request of a case is
sent for names inside the token's prefix, where it must succeed, and for existing names outside, where it must not.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from string import Template
from typing import Any, Final

import pytest
from starlette.routing import compile_path

from tauraft.http import Route, create_token
from tauraft.http.api.contributions import endpoints_of
from tauraft_primitives.console.messages import WhereServed
from tests.http.api.served import KEY, OPERATOR, Served, new_cluster, serving
from tests.polling import wait_until

ROUTES: Final = {one.route.name: one.route for one in endpoints_of([], lambda error: pytest.fail(str(error)))}
LIMITED: Final = create_token(KEY.secret, "admin", rank="operator", prefixes=["mine-", "unused"])
READ_ONLY: Final = create_token(KEY.secret, "admin", rank="operator", read_only=True)
ELSEWHERE: Final = create_token(KEY.secret, "admin", rank="operator", namespace="/raft/elsewhere")
REVOKED: Final = create_token(KEY.secret, "admin", rank="operator")

# Each request is a path and, after a space, a body. ``Scene`` explains the placeholders.
CASES: Final[dict[str, list[str]]] = {
    "put_key": [
        '/kv/$key {"value": "v"}',
        '/kv/$key {"value": "v", "ephemeral": true}',
        '/kv/$mine {"value": "v", "if_token": "$lock_token"}',
        '/kv/$mine {"value": "v", "if_token": "$term_token"}',
        '/kv/$mine {"value": "v", "if_token": "$claim_token"}',
    ],
    "get_key": ["/kv/$key", "/kv/$key?stale=true"],
    "delete_key": ["/kv/$key", "/kv/$name?if_revision=0"],
    "list_keys": ["/kv?prefix=$key"],
    "watch_keys": ["/watch/kv?key=$key", "/watch/kv?prefix=$key&since_revision=1"],
    "delete_keys": ["/kv?prefix=$key"],
    "transact_keys": [
        '/transactions/kv {"when": [{"key": "$key", "exists": true}], "then": [{"delete": "$mine"}]}',
        '/transactions/kv {"then": [{"delete": "$mine"}, {"get": "$key"}]}',
        '/transactions/kv {"then": [{"put": {"key": "$key", "value": "v"}}]}',
        '/transactions/kv {"then": [{"put": {"key": "$key", "value": "v", "ephemeral": true}}]}',
        '/transactions/kv {"then": [{"delete_prefix": "$key"}]}',
        '/transactions/kv {"then": [{"delete": "$mine"}], "otherwise": [{"delete": "$key"}]}',
        '/transactions/kv {"then": [{"delete": "$mine"}], "if_token": "$lock_token"}',
        '/transactions/kv {"then": [{"delete": "$key"}], "if_token": "$my_lock_token"}',
    ],
    "acquire_lock": ["/locks/$name/acquire"],
    "release_lock": ['/locks/$name/release {"token": "$lock_token"}'],
    "list_locks": ["/locks?prefix=$name"],
    "get_lock": ["/locks/$name"],
    "check_lock_token": ["/locks/$name/tokens/$lock_token"],
    "break_lock": ['/locks/$name/break {"reason": "r", "token": "$lock_token"}'],
    "campaign": ["/elections/$name/campaign"],
    "proclaim": ['/elections/$name/proclaim {"token": "$term_token", "value": "v"}'],
    "resign": ['/elections/$name/resign {"token": "$term_token"}'],
    "end_election_delay": ["/elections/$name/end-delay"],
    "get_election": ["/elections/$name"],
    "watch_election": ["/watch/elections/$name"],
    "add_to_counter": ["/counters/$name/add"],
    "get_counter": ["/counters/$name"],
    "set_counter": ['/counters/$name {"value": 1}'],
    "put_item": ['/queues/$name/items {"body": "b"}'],
    "put_items": ['/queues/$name/batch {"items": [{"body": "b"}]}'],
    "claim_items": ["/queues/$queue/claim"],
    "get_queue": ["/queues/$queue"],
    "list_queues": ["/queues?prefix=$queue"],
    "list_dead_letters": ["/queues/$queue/dead"],
    "get_item": ["/queues/$queue/items/item"],
    "cancel_item": ["/queues/$queue/items/item"],
    "reschedule_item": ["/queues/$queue/items/item/reschedule"],
    "ack_claim": ["/claims/$claim_token/ack"],
    "ack_claims": ['/queues/$name/ack {"tokens": ["$claim_token"]}'],
    "nack_claim": ["/claims/$claim_token/nack"],
    "snooze_claim": ['/claims/$claim_token/snooze {"delay": 600}'],
    "bury_claim": ['/claims/$claim_token/bury {"reason": "r"}'],
    "extend_claim": ['/claims/$claim_token/extend {"seconds": 600}'],
    "put_job": ['/cron/$name {"spec": "@yearly"}', '/cron/$mine {"spec": "@yearly", "function": "$name"}'],
    "update_job": ['/cron/$job/update {"retries": 1}', '/cron/$my_job/update {"function": "$name"}'],
    "get_job": ["/cron/$job"],
    "list_jobs": ["/cron?prefix=$job"],
    "delete_job": ["/cron/$job"],
    "trigger_job": ["/cron/$job/trigger"],
    "cancel_runs": ["/cron/$job/cancel"],
    "pause_job": ["/cron/$job/pause"],
    "resume_job": ["/cron/$job/resume"],
    "list_runs": ["/cron/$job/runs"],
}
# These routes have no names, so the tests at the end cover them.
SESSION_CASES: Final = {
    "open_session": ["/sessions"],
    "keep_session_alive": ["/session/keepalive"],
    "close_session": ["/session"],
    "list_sessions": ["/sessions"],
    "end_session": ["/sessions/$session_id"],
}
# No limited token may run SQL, as test_sql.py checks.
ALL_CASES: Final = CASES | SESSION_CASES | {"run_sql": ['/sql {"query": "FROM kv"}']}
LISTINGS: Final = [name for name, requests in CASES.items() if "?prefix=" in " ".join(requests)]
_numbers = count()


class Scene(dict[str, str]):
    """Fills in a request's placeholders, and creates what they refer to, with ``token`` and under ``prefix``.

    ``name`` is a new name, and ``key``, ``queue`` and ``job`` are that name with such an object. The tokens belong to
    a lock, an election or a claim of that name. ``mine`` and the ``my_`` placeholders are always inside the limits.
    """

    def __init__(self, api: Served, prefix: str, token: str) -> None:
        self._api, self._token = api, token
        opened = api.ok("POST", "/sessions", {"ttl": 600}, token=token)
        self.session: str = opened["session"]
        number = next(_numbers)
        super().__init__(name=f"{prefix}{number}", mine=f"mine-own-{number}", session_id=opened["id"])

    def __missing__(self, what: str) -> str:
        name = found = self["mine" if what.startswith("my_") else "name"]
        match what.removeprefix("my_"):
            case "key":
                self._send("PUT", f"/kv/{name}", {"value": "secret"})
            case "queue":
                self._send("POST", f"/queues/{name}/items", {"id": "item", "body": "secret"})
            case "job":
                self._send("PUT", f"/cron/{name}", {"spec": "@yearly"})
            case "lock_token":
                found = self._send("POST", f"/locks/{name}/acquire")["token"]
            case "term_token":
                found = self._send("POST", f"/elections/{name}/campaign")["token"]
            case "claim_token":
                found = self._send("POST", f"/queues/{self['queue']}/claim", {"visibility": 600})["claims"][0]["token"]
            case _:
                raise KeyError(what)
        self[what] = found
        return found

    def _send(self, method: str, path: str, body: Any = None) -> Any:
        return self._api.ok(method, path, body, token=self._token, tauraft_session=self.session)


@pytest.fixture(scope="module")
def api() -> Iterator[Served]:
    with new_cluster() as cluster, serving(cluster) as served:
        wait_until(lambda: cluster.query(WhereServed()), "the server has made its own write")
        cluster.revoke_token(REVOKED)
        yield served


@pytest.fixture(scope="module")
def session(api: Served) -> str:
    return Scene(api, "mine-", LIMITED).session


def send(api: Served, route: Route, request: str, token: str, session: str | None) -> tuple[int, str]:
    """Return the status and the body. The body of a stream is not read."""
    path, _, body = request.partition(" ")
    assert compile_path(route.path)[0].fullmatch(path.partition("?")[0]), f"{path} is no request of {route.name}"
    headers = {} if session is None else {"tauraft_session": session}
    connection = api.begin(route.method, path, body.encode() or None, token=token, **headers)
    with closing(connection), connection.getresponse() as response:
        return response.status, "" if route.streams and response.status == 200 else response.read().decode()


def refusal(api: Served, route: Route, request: str, token: str, session: str) -> tuple[int, str]:
    """Send a request that must change nothing and reveal nothing, and return its status and error code."""
    for _ in range(
        3
    ):  # A timer of an earlier test may take a revision, but a request that writes takes one every time.
        before = api.cluster.barrier()
        status, text = send(api, route, request, token, session)
        assert status != 200 and "secret" not in text, (request, text)
        assert "other-" in request or "other-" not in text, text
        if api.cluster.barrier() - before <= 1:  # the barrier has a revision of its own
            return status, json.loads(text)["error"]["code"]
    raise AssertionError(f"the refused request {request} reaches the log")


def test_every_route_has_a_case() -> None:
    assert ALL_CASES.keys() == ROUTES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_token_with_prefixes_works_inside_them_and_not_outside(api: Served, session: str, name: str) -> None:
    for request in map(Template, CASES[name]):
        inside, outside = Scene(api, "mine-", LIMITED), Scene(api, "other-", OPERATOR)
        status, text = send(api, ROUTES[name], request.substitute(inside), LIMITED, inside.session)
        assert status == 200, text
        assert refusal(api, ROUTES[name], request.substitute(outside), LIMITED, session) == (403, "not-authorized")


@pytest.mark.slow
@pytest.mark.parametrize("name", ALL_CASES)
def test_every_route_enforces_namespace_and_read_only_limits_and_revocation(api: Served, name: str) -> None:
    route, scene = ROUTES[name], Scene(api, "other-", OPERATOR)
    for request in [Template(request).substitute(scene) for request in ALL_CASES[name]]:
        assert refusal(api, route, request, ELSEWHERE, scene.session) == (403, "not-authorized")
        assert refusal(api, route, request, REVOKED, scene.session) == (401, "not-authenticated")
        if route.method == "GET":
            assert send(api, route, request, READ_ONLY, None)[0] == 200
        else:
            assert refusal(api, route, request, READ_ONLY, scene.session) == (403, "not-authorized")


@pytest.mark.parametrize("name", LISTINGS)
def test_a_listing_cannot_be_widened(api: Served, session: str, name: str) -> None:
    route = ROUTES[name]
    for prefix in ("a-", "other-"):
        Template("$key $queue $job $lock_token").substitute(Scene(api, prefix, OPERATOR))
    for query in ("?prefix=mine", "?prefix=m", *(("", "?prefix=") if route.method == "GET" else ())):
        assert refusal(api, route, route.path + query, LIMITED, session) == (403, "not-authorized")
    revision = api.cluster.barrier()
    if "cursor" in {one.name for one in route.parameters}:
        for cursor in ("a", "other", f"{revision}:a", f"{revision}:other", "mine-~"):
            _, text = send(api, route, f"{route.path}?prefix=mine-&cursor={cursor}", LIMITED, session)
            assert '"a-' not in text and '"other-' not in text, text


def test_a_batch_does_not_acknowledge_the_claim_of_another_queue(api: Served) -> None:
    claim = Scene(api, "other-", OPERATOR)["claim_token"]
    assert api.ok("POST", "/queues/mine-0/ack", {"tokens": [claim]}, token=LIMITED) == {"stale": [claim]}
    api.ok("POST", f"/claims/{claim}/ack")


def test_a_claim_that_does_not_exist_yet_is_refused(api: Served, session: str) -> None:
    request = f"/claims/{api.cluster.barrier() + 100}/ack"
    assert refusal(api, ROUTES["ack_claim"], request, LIMITED, session) == (403, "not-authorized")


def test_the_retry_of_an_acknowledgement_gets_the_first_answer(api: Served) -> None:
    path = f"/claims/{Scene(api, 'mine-', LIMITED)['claim_token']}/ack"
    assert [api.send("POST", path, token=LIMITED, idempotency_key=key).status for key in "aab"] == [200, 200, 409]


def test_a_read_only_token_can_run_a_transaction_that_only_reads(api: Served) -> None:
    key = Scene(api, "other-", OPERATOR)["key"]
    done = api.ok("POST", "/transactions/kv", {"then": [{"get": key}]}, token=READ_ONLY)
    assert done["results"][0]["entry"]["value"] == "secret"


def test_a_token_with_prefixes_cannot_list_end_renew_or_close_the_sessions_of_others(api: Served) -> None:
    other = Scene(api, "other-", OPERATOR)
    for name in ("list_sessions", "end_session"):
        request = Template(SESSION_CASES[name][0]).substitute(other)
        assert refusal(api, ROUTES[name], request, LIMITED, other.session) == (403, "not-authorized")
    assert api.send("POST", "/session/keepalive", token=LIMITED, tauraft_session=other.session).status == 410
    assert api.ok("DELETE", "/session", token=LIMITED, tauraft_session=other.session) == {"was_open": False}
    api.ok("POST", "/session/keepalive", token=OPERATOR, tauraft_session=other.session)
