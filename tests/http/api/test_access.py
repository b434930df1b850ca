"""Who may use the JSON API: tokens, ranks, the authorization hook, and addresses beyond loopback."""

from __future__ import annotations

import http.client
import json
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import tauraft
import tauraft.http
from tauraft.cli.main import root
from tauraft.errors import Refused
from tauraft.http.api import application as api_module, keyring
from tauraft.http.tokens import Bearer, Verifier, make_token
from tauraft.keys import Invitation, Key, Rank, parse_keys
from tauraft_plugins.console.cli import addresses_from
from tauraft_primitives.console.messages import AdmitOperator, WhereServed, hash_of
from tests.http.api.served import CLIENT, KEY, OPERATOR, Served, finish, new_cluster, serving
from tests.http.certificates import certificate_with_key
from tests.http.nodes import PATIENCE_S, get
from tests.polling import wait_until

OTHER_KEY = Key(Rank.MEMBER, b"o" * 32)
JOIN_TOKEN = KEY.invite(Invitation("1", b"cluster", 1, 1 << 40).encode()).encode().decode()


def printed_token(*arguments: str) -> str:
    result = CliRunner().invoke(root, ["key", "token", *arguments])
    assert result.exit_code == 0, result.output
    return result.output.strip()


def operations(api: Served) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield the method, a path and the description of every route."""
    paths = api.ok("GET", "/openapi.json", token=None)["paths"]
    assert len(paths) > 25
    for path, methods in paths.items():
        for method, operation in methods.items():
            yield method.upper(), re.sub(r"\{\w+\}", "1", path.removeprefix("/v1")), operation


@pytest.mark.slow
class TestEveryRoute:
    def test_every_route_refuses_a_missing_token(self, api: Served) -> None:
        for method, path, _ in operations(api):
            reply = api.send(method, path, token=None)
            assert (*reply.failure, reply.headers["www-authenticate"]) == (401, "not-authenticated", "Bearer"), path

    def test_every_route_refuses_a_token_of_too_low_a_rank(self, api: Served) -> None:
        lower = {"client": JOIN_TOKEN, "operator": CLIENT}
        assert {operation["x-rank"] for _, _, operation in operations(api)} == set(lower)
        for method, path, operation in operations(api):
            assert api.send(method, path, token=lower[operation["x-rank"]]).failure == (403, "not-authorized"), path

    def test_every_route_calls_the_authorize_hook_with_the_callers_rank_and_name(self) -> None:
        asked = []

        class Guard:
            is_closed = False

            @tauraft.hookimpl
            def tauraft_authorize(self, peer: str, action: str, rank: str) -> bool | None:
                if peer.startswith("http:") and action != "commands" and self.is_closed:
                    asked.append((peer, rank))
                    return False
                return None

        guard = Guard()
        with new_cluster(plugins=[guard]) as cluster, serving(cluster) as api:
            session, guard.is_closed = api.session(), True
            for method, path, operation in operations(api):
                schema = (
                    operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
                )
                fields = schema.get("properties", {})
                body = {name: 1 if fields[name].get("type") == "number" else "1" for name in schema.get("required", ())}
                body |= {name: "1" for name in ("value", "body") if name in fields}
                body |= {"spec": "@daily"} if "spec" in body else {}
                body |= {
                    name: [{"body": "1"} if name == "items" else "1"] for name in ("items", "tokens") if name in body
                }
                path += "?prefix=1" if (method, path) == ("DELETE", "/kv") else ""
                token, caller = (OPERATOR, "admin") if operation["x-rank"] == "operator" else (CLIENT, "tester")
                asked.clear()
                assert api.send(method, path, body, token=token, **session).failure == (403, "not-authorized"), path
                assert set(asked) == {(f"http:{caller}", operation["x-rank"])}, path


class TestTokens:
    @pytest.mark.parametrize(
        "token",
        [
            "",
            KEY.secret.hex(),
            KEY.derive(Rank.CLIENT).encode().decode(),
            CLIENT.replace("client", "operator"),
            CLIENT.replace("tester", "admin"),
            make_token(KEY, Bearer(Rank.CLIENT, "old", 100)),
            make_token(KEY, Bearer(Rank.CLIENT, "old", 100)).replace(".100.", ".0."),
            make_token(OTHER_KEY, Bearer(Rank.CLIENT, "tester")),
        ],
    )
    def test_a_key_or_a_token_that_is_altered_expired_or_foreign_is_refused(self, token: str) -> None:
        with pytest.raises(Refused) as refused:
            Verifier([KEY]).verify(token, 100)
        assert refused.value.code == "not-authenticated"

    def test_a_token_contains_no_key_and_cannot_be_parsed_as_one(self) -> None:
        for rank in (Rank.MEMBER, Rank.OPERATOR, Rank.CLIENT):
            assert KEY.derive(rank).secret.hex() not in OPERATOR + CLIENT
        with pytest.raises(ValueError):
            parse_keys(OPERATOR.encode())

    def test_a_client_key_makes_client_tokens_only(self, tmp_path: Path) -> None:
        (tmp_path / "key").write_bytes(KEY.derive(Rank.CLIENT).encode())
        bearer = Verifier([KEY]).verify(printed_token(str(tmp_path / "key"), "--name", "tester"), 100)
        assert (bearer.rank, bearer.name) == (Rank.CLIENT, "tester")
        result = CliRunner().invoke(root, ["key", "token", str(tmp_path / "key"), "--rank", "operator"])
        assert (result.exit_code, "cannot be derived" in result.output) == (2, True)

    def test_a_node_without_a_key_accepts_only_the_tokens_of_its_local_user(self) -> None:
        with new_cluster(encryption_key=None, insecure=True) as cluster, serving(cluster) as api:
            assert [api.send("GET", "/kv", token=one).status for one in (None, CLIENT, printed_token())] == [
                401,
                401,
                200,
            ]

    def test_a_node_with_a_key_refuses_the_tokens_of_its_local_user(self, api: Served) -> None:
        assert api.send("GET", "/kv", token=printed_token()).status == 401

    def test_rotating_the_key_revokes_its_tokens_and_ends_their_watches(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(keyring, "POLL_S", 0.02)
        monkeypatch.setattr(api_module, "HEARTBEAT_S", 0.02)
        file = tmp_path / "key"
        file.write_bytes(KEY.encode())
        with new_cluster(key_file=file) as cluster, serving(cluster) as api, api.watch("/watch/kv") as events:
            next(events)
            file.write_bytes(OTHER_KEY.encode())
            assert [event["data"]["error"]["code"] for event in events] == ["not-authenticated"]
            api.ok("GET", "/kv", token=printed_token(str(file)))


def test_a_browser_that_is_signed_in_to_the_console_gets_nothing(api: Served) -> None:
    api.cluster.submit(AdmitOperator(hash_of("code"), api.cluster.whoami()))
    with closing(http.client.HTTPConnection(api.address)) as browser:
        browser.request("POST", "/console/enter", "code=code")
        cookie = browser.getresponse().headers["set-cookie"].partition(";")[0]
    page = {"token": None, "cookie": cookie, "origin": "https://other.example"}
    assert api.send("PUT", "/kv/k", {"value": ""}, **page).status == 401
    preflight = api.send("OPTIONS", "/kv/k", access_control_request_method="PUT", **page)
    assert (preflight.status, preflight.headers["access-control-allow-origin"]) == (405, None)


def test_each_namespace_has_its_own_state_and_keys(api: Served) -> None:
    other_token = make_token(OTHER_KEY, Bearer(Rank.CLIENT, "other"))
    with (
        new_cluster("/raft/other", encryption_key=OTHER_KEY.secret) as other,
        serving(api.cluster, others=[other]) as both,
    ):
        both.ok("PUT", "/kv/where?namespace=/raft/other", {"value": ""}, token=other_token)
        assert (api.cluster.kv.get("where"), other.kv.get("where").value) == (None, b"")
        assert both.send("GET", "/kv?namespace=/raft/other").status == 401
        assert both.send("GET", "/kv", token=other_token).status == 401
        assert both.send("GET", "/kv?namespace=/raft/none").failure == (404, "no-such-namespace")
        assert both.send("GET", "/kv?namespace=/raft/none", token=None).status == 401


@pytest.mark.slow
def test_the_namespaces_of_a_node_follow_its_key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyring, "POLL_S", 0.02)
    monkeypatch.setattr("tauraft.client.links.key_file.LOOK_S", 0.02)
    file = tmp_path / "key"
    file.write_bytes(KEY.encode())
    with (
        tauraft.Node(data_dir=tmp_path / "node", key_file=file, preset="local") as node,
        node.cluster("/raft/first", force_bootstrap=True) as first,
        node.cluster("/raft/second", force_bootstrap=True) as second,
        serving(first, others=[second]) as api,
    ):
        api.ok("PUT", "/kv/k?namespace=/raft/second", {"value": ""})
        assert second.kv.get("k") is not None
        file.write_bytes(OTHER_KEY.encode())
        wait_until(lambda: api.send("GET", "/kv?namespace=/raft/second").status == 401, "the token is revoked")


class TestBeyondLoopback:
    def test_on_a_public_address_the_api_is_off_and_livez_works(self, api: Served) -> None:
        with serving(api.cluster, "0.0.0.0:0") as exposed:
            assert exposed.send("GET", "/kv").failure == (403, "api-off")
            assert get(exposed.address, "/livez") == (200, "alive\n")

    def test_the_api_is_on_behind_a_proxy(self, api: Served) -> None:
        with serving(api.cluster, "0.0.0.0:0", behind_proxy=True) as exposed:
            assert [exposed.send("GET", "/kv", token=token).status for token in (CLIENT, None)] == [200, 401]

    def test_with_tls_the_api_is_on_and_the_console_is_announced_as_https(self, tmp_path: Path) -> None:
        pem = certificate_with_key(tmp_path / "server.pem")
        with new_cluster() as cluster, serving(cluster, "0.0.0.0:0", cert_file=pem) as api:
            assert finish(put_over_tls(api.address, pem)).status == 200
            served = wait_until(lambda: cluster.query(WhereServed()), "the console is announced")
            assert addresses_from(served, cluster.whoami()) == [f"https://{api.address}"]

    def test_peers_that_never_finish_the_handshake_count_against_the_limit(
        self, api: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("tauraft.http.connections.HANDSHAKE_TIMEOUT_S", 10 * PATIENCE_S)
        pem = certificate_with_key(tmp_path / "server.pem")
        with serving(api.cluster, cert_file=pem, max_connections=16) as small, ExitStack() as stack:
            host, _, port = small.address.partition(":")
            silent = [stack.enter_context(socket.create_connection((host, int(port)), PATIENCE_S)) for _ in range(40)]
            with pytest.raises((ConnectionError, http.client.HTTPException)):
                small.send("GET", "/kv")  # without TLS
            assert finish(put_over_tls(small.address, pem)).status == 200
            for one in silent[:20]:
                with suppress(ConnectionResetError):
                    assert one.recv(1) == b""


@pytest.mark.parametrize(
    "options",
    [{"cert_file": "/nonexistent"}, {"cert_file": __file__}, {"key_file": __file__}, {"max_connections": 1}],
)
def test_an_option_that_cannot_be_used_is_refused(api: Served, options: dict[str, Any]) -> None:
    with pytest.raises(tauraft.InvalidOption):
        tauraft.http.serve(api.cluster, "127.0.0.1:0", **options)


def put_over_tls(address: str, certificate: Path) -> http.client.HTTPSConnection:
    trusting = ssl.create_default_context(cafile=certificate)
    trusting.check_hostname, trusting.verify_flags = False, ssl.VERIFY_DEFAULT
    connection = http.client.HTTPSConnection(address, timeout=PATIENCE_S, context=trusting)
    connection.request("PUT", "/v1/kv/k", json.dumps({"value": "x" * 500_000}), {"Authorization": f"Bearer {CLIENT}"})
    return connection
