"""A visitor who has not signed in sees no data, and nobody signs in over plain HTTP beyond loopback."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

import tauraft
import tauraft.http
from tauraft.console import Block, ConsolePage, Note, View
from tauraft.console.contributions import pages_of
from tauraft.errors import NoLeader
from tauraft.types import Owner
from tauraft_primitives.console.messages import AdmitOperator, IsAdmitted, WhereServed, hash_of
from tests.http.console.visitors import Visitor
from tests.polling import wait_until


class OpenPage:
    @tauraft.hookimpl
    def tauraft_console_pages(self) -> list[ConsolePage]:
        async def show(view: View) -> Sequence[Block]:
            return [Note("private-note")]

        return [ConsolePage("acme.open", "private-title", show, is_open=True)]


@pytest.fixture
def cluster() -> Iterator[tauraft.Cluster]:
    with tauraft.Cluster("/raft/shop", storage="memory", plugins=[OpenPage()], label="private-label") as cluster:
        yield cluster


def on_loopback(address: str) -> str:
    return address.replace("0.0.0.0", "127.0.0.1")


@pytest.mark.parametrize("cookie", ["none", "ended"])
def test_every_page_gives_a_stranger_the_same_answer_without_names(cluster: tauraft.Cluster, cookie: str) -> None:
    with cluster.lock("private-lock"), tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        stranger = Visitor(server.address, cluster)
        assert "private-lock" in stranger.see("locks") and "private-note" in stranger.see("acme.open")
        stranger.ask("POST", "/console/leave")
        if cookie == "none":
            stranger.cookie = ""
        answers = {
            stranger.ask("GET", f"/console/{page}{query}")[:2]
            for page in ("", "live", "unknown", *pages_of([OpenPage()], pytest.fail))  # type: ignore[arg-type]
            for query in ("", "?name=private-lock", "?part=health", "?at=1")
        }
        answers |= {stranger.do(action) for action in ("locks/break", "unknown/break")}
    [(status, text)] = answers
    assert status == 401 and "<code>tauraft -n /raft/shop console</code>" in text
    assert "private" not in text and f" on {socket.gethostname()}" not in text


def test_the_text_of_an_error_is_not_shown_before_the_sign_in_is_checked(
    cluster: tauraft.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: Any, **options: Any) -> None:
        raise NoLeader("private-host does not answer")

    with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        visitor = Visitor(server.address, cluster)
        monkeypatch.setattr(tauraft.Cluster, "query", fail)
        for method, page in (("GET", "locks"), ("POST", "enter"), ("POST", "leave")):
            status, text, _ = visitor.ask(method, f"/console/{page}")
            assert (status, "doctor" in text, "private" in text) == (503, True, False), page


def test_a_node_without_a_leader_tells_a_stranger_how_to_find_the_cause() -> None:
    with tauraft.http.serve(tauraft.Cluster("/raft/shop", storage="memory"), "127.0.0.1:0") as server:
        status, text, _ = Visitor(server.address).ask("GET", "/console/")
    assert status == 401 and "knows of no leader" in text and "tauraft -n /raft/shop doctor" in text


def test_plain_http_beyond_loopback_accepts_neither_a_code_nor_a_cookie(cluster: tauraft.Cluster) -> None:
    cluster.submit(AdmitOperator(hash_of("code"), Owner(label="alice")))
    with tauraft.http.serve(cluster, "0.0.0.0:0") as exposed, tauraft.http.serve(cluster, "127.0.0.1:0") as local:
        visitor = Visitor(local.address, cluster)
        visitor.address = on_loopback(exposed.address)
        for method, page in (("GET", "enter?code=code"), ("POST", "enter"), ("GET", "locks"), ("GET", "live")):
            status, text, headers = visitor.ask(method, f"/console/{page}", {"code": "code"})
            assert (status, "--http-behind-proxy" in text, headers["set-cookie"]) == (403, True, None), page
    assert cluster.query(IsAdmitted(hash_of("code")))


def test_a_server_whose_console_is_off_does_not_announce_its_address(cluster: tauraft.Cluster) -> None:
    with tauraft.http.serve(cluster, "127.0.0.1:0") as local:
        wait_until(lambda: cluster.query(WhereServed()), "the console is announced", timeout_s=60)
        with tauraft.http.serve(cluster, "0.0.0.0:0") as exposed:
            # The server begins to announce itself before it answers, and each request takes a turn of the engine.
            for _ in range(10):
                assert Visitor(on_loopback(exposed.address)).ask("GET", "/readyz")[0] == 200
            assert [one.address for one in cluster.query(WhereServed())] == [local.address]


def test_a_visitor_signs_in_beyond_loopback_behind_a_proxy(cluster: tauraft.Cluster) -> None:
    with tauraft.http.serve(cluster, "0.0.0.0:0", behind_proxy=True) as server:
        assert "private-label" in Visitor(on_loopback(server.address), cluster).see("cluster")
