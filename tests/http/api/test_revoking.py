"""An API token is revoked by itself, and open streams and waits are authorized again while they run."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli import Target
from tauraft.cli.commands.key import revoke
from tauraft.errors import InvalidArgument, Refused
from tauraft.facade.delegate import Delegate
from tauraft.http import create_token
from tauraft.http.api import revoked_tokens
from tauraft.http.tokens import Verifier
from tauraft.keys import Rank
from tauraft_primitives.kv.messages import Get, Put
from tests.http.api.served import CLIENT, KEY, Served, finish, new_cluster, serving
from tests.polling import wait_until

REVOKED = 401, "not-authenticated"


class Refusing:
    def __init__(self) -> None:
        self.peers: set[str] = set()

    @tauraft.hookimpl
    def tauraft_authorize(self, peer: str) -> bool:
        return peer not in self.peers


HOOK = Refusing()


@pytest.fixture(scope="module")
def api() -> Iterator[Served]:
    with new_cluster(plugins=[HOOK]) as cluster, serving(cluster) as served:
        yield served


@pytest.fixture
def token() -> str:
    return create_token(KEY.secret, "service")


def test_only_the_revoked_token_is_refused_and_not_others_of_its_name(api: Served, token: str) -> None:
    before = create_token(KEY.secret, "service")
    api.ok("GET", "/counters/c", token=token)
    api.cluster.revoke_token(token)
    api.cluster.revoke_token(token)
    assert api.send("GET", "/counters/c", token=token).failure == REVOKED
    for other in (before, create_token(KEY.secret, "service"), CLIENT):
        api.ok("GET", "/counters/c", token=other)


@pytest.mark.parametrize("is_command", [True, False])
def test_the_cluster_refuses_a_revoked_token_that_a_server_has_let_through(
    api: Served, token: str, is_command: bool
) -> None:
    caller = Delegate(api.cluster, "http:service", Rank.CLIENT, token_id=Verifier([KEY]).verify(token, 0).token_id)
    api.cluster.revoke_token(token)
    request: Any = caller.submit(Put("late", b"")) if is_command else caller.query(Get("late"))
    with pytest.raises(Refused, match="has been revoked"):
        asyncio.run(request)
    assert api.cluster.kv.get("late") is None


def test_a_stream_gets_no_change_that_was_made_after_the_revocation(
    api: Served, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revoked_tokens, "RECHECK_S", 600)
    with api.watch("/watch/kv?key=watched", token=token) as events:
        next(events)
        api.cluster.revoke_token(token)
        api.cluster.kv.put("watched", b"secret")
        assert next(events)["data"].get("error", {}).get("code") == "not-authenticated"
        assert not any("data" in event for event in events)


@pytest.mark.parametrize("code", ["not-authenticated", "not-authorized"])
def test_a_silent_stream_and_a_wait_end_when_the_caller_is_refused(
    api: Served, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revoked_tokens, "RECHECK_S", 0.02)
    token = create_token(KEY.secret, code)
    session = api.ok("POST", "/sessions", {"ttl": 600}, token=token)["session"]
    with api.cluster.lock(code), api.watch("/watch/kv?key=silent", token=token) as events:
        waiting = api.begin("POST", f"/locks/{code}/acquire?wait=20", token=token, tauraft_session=session)
        wait_until(lambda: api.ok("GET", f"/locks/{code}")["waiters"], "the request waits")
        if code == "not-authorized":
            HOOK.peers.add(f"http:{code}")
        else:
            api.cluster.revoke_token(token)
        assert [event["data"]["error"]["code"] for event in events if event.get("event") == "error"] == [code]
        assert finish(waiting).json["error"]["code"] == code


def test_a_wait_does_not_return_an_item_that_was_put_after_the_revocation(
    api: Served, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revoked_tokens, "RECHECK_S", 600)
    session = api.ok("POST", "/sessions", {"ttl": 600}, token=token)["session"]
    waiting = api.begin("POST", "/queues/late/claim?wait=20", token=token, tauraft_session=session)
    wait_until(lambda: api.cluster.browse("tauraft_queues_waiters").items, "the request waits")
    api.cluster.revoke_token(token)
    api.cluster.queue("late").put(b"secret")
    reply = finish(waiting)
    assert (reply.failure, reply.json["error"]["outcome"]) == (REVOKED, "unknown")


def test_a_session_keeps_its_lock_and_another_token_can_take_it_over(api: Served, token: str) -> None:
    session = {"tauraft_session": api.ok("POST", "/sessions", {"ttl": 600}, token=token)["session"]}
    fence = api.ok("POST", "/locks/kept/acquire", token=token, **session)["token"]
    api.cluster.revoke_token(token)
    assert api.send("POST", "/session/keepalive", token=token, **session).failure == REVOKED
    assert api.ok("GET", "/locks/kept")["token"] == fence
    api.ok("POST", "/locks/kept/release", {"token": fence}, token=create_token(KEY.secret, "service"), **session)


def test_a_token_that_is_incomplete_or_for_another_namespace_is_not_taken_as_revoked(api: Served, token: str) -> None:
    for wrong in (token[:-1], create_token(KEY.secret, "service", namespace="/raft/other")):
        with pytest.raises(InvalidArgument, match="nothing was revoked") as refused:
            api.cluster.revoke_token(wrong)
        assert wrong[-40:] not in str(refused.value)


def test_a_mistyped_token_is_not_taken_as_revoked(api: Served, token: str) -> None:
    for wrong in (token.replace(".service.", ".servise."), create_token(b"x" * 32, "service")):
        with pytest.raises(InvalidArgument, match=r"mistyped.*nothing was revoked") as refused:
            api.cluster.revoke_token(wrong)
        assert wrong[-40:] not in str(refused.value)


def test_a_token_of_either_key_can_be_revoked_during_a_rotation() -> None:
    keys = [KEY.secret, b"x" * 32]
    with new_cluster(encryption_key=keys) as cluster, serving(cluster) as api:
        for token in (create_token(key, "service") for key in keys):
            cluster.revoke_token(token)
            assert api.send("GET", "/counters/c", token=token).failure == REVOKED


@pytest.mark.parametrize("before", ["Bearer ", "Authorization: bearer "])
def test_a_token_can_be_revoked_as_it_stands_in_a_header(
    api: Served, token: str, before: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Target, "client", lambda *_, **__: nullcontext(api.cluster))
    assert "the API token was revoked" in CliRunner().invoke(revoke, [before + token]).output
    assert api.send("GET", "/counters/c", token=token).failure == REVOKED
