"""Tests `tauraft console`: signing in with a key of each rank, and choosing the console's address."""

from __future__ import annotations

import http.client
import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import tauraft
import tauraft.http
from tauraft.cli.main import root
from tauraft.keys import Key, Rank
from tauraft.types import Owner
from tauraft_plugins.console.cli import addresses_from
from tauraft_primitives.console.messages import Admit, Serving, hash_of
from tests.http.console.visitors import Visitor
from tests.polling import wait_until

NAMESPACE = "/raft/signed-in"


@pytest.mark.slow
def test_a_client_key_signs_in_read_only_and_an_operator_key_may_make_changes(tmp_path: Path) -> None:
    key = Key(Rank.MEMBER, bytes(range(32)))
    with tauraft.Cluster(
        NAMESPACE, data_dir=tmp_path / "node", encryption_key=key.secret, discovery=[], expect=1
    ) as cluster:

        def console(rank: Rank, *options: str) -> dict[str, Any]:
            file = tmp_path / rank.word
            file.write_bytes(key.derive(rank).encode())
            to = ["--namespace", NAMESPACE, "--address", cluster.addresses[0], "--key-file", str(file), "--json"]
            done = CliRunner().invoke(root, [*to, "console", "--no-browser", *options], catch_exceptions=False)
            found: dict[str, Any] = json.loads(done.stdout)
            return found

        with pytest.raises(tauraft.Refused, match=r"no node .* serves a console.*http\.serve.*add `--http"):
            console(Rank.CLIENT)
        with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
            wait_until(
                lambda: len(cluster.browse("tauraft_console_serving")) == 1, "the cluster knows of it", timeout_s=60
            )
            for rank, options, may_change in (
                (Rank.CLIENT, (), False),
                (Rank.OPERATOR, (), True),
                (Rank.OPERATOR, ("--read-only",), False),
            ):
                told = console(rank, *options)
                assert told["may_change"] is may_change
                assert told["address"].startswith(f"http://{server.address}/console/")
                visitor = Visitor.by_link(server.address, told["address"])
                visitor.see("kv")
                status, _ = visitor.do("queues/pause", name="mail")
                assert status == (200 if may_change else 403)


def test_the_local_console_comes_first_and_wildcard_addresses_become_dialable() -> None:
    here = Owner(host="here")
    elsewhere, own = Serving("there", "0.0.0.0:8080"), Serving("here", "0.0.0.0:8081")
    assert addresses_from([elsewhere, own], here) == ["127.0.0.1:8081", "there:8080"]
    assert addresses_from([Serving("there", "10.0.0.1:80"), Serving("here", "[::]:80")], here) == [
        "127.0.0.1:80",
        "10.0.0.1:80",
    ]


@pytest.mark.slow
def test_the_cookie_is_secure_whenever_the_browser_has_used_https(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # By default, uvicorn itself believes X-Forwarded-Proto from 127.0.0.1.
    monkeypatch.setenv("FORWARDED_ALLOW_IPS", "127.0.0.2")
    cases: list[tuple[bool, dict[str, str], bool]] = [
        (False, {}, False),
        (False, {"X-Forwarded-Proto": "https, http"}, True),
        (False, {"Forwarded": 'for=192.0.2.1;proto="https"'}, True),
        (False, {"Origin": "https://console.example", "Host": "console.example"}, True),
        (True, {}, True),
        (True, {"X-Forwarded-Proto": "https"}, True),
        (True, {"Origin": "http://node:8080", "Host": "node:8080"}, False),  # a visitor who bypasses the proxy
    ]
    with (
        tauraft.Cluster(NAMESPACE, data_dir=tmp_path / "node", discovery=[], force_bootstrap=True) as cluster,
        tauraft.http.serve(cluster, "127.0.0.1:0") as plain,
        tauraft.http.serve(cluster, "127.0.0.1:0", behind_proxy=True) as proxied,
    ):
        for code, (behind_proxy, headers, is_secure) in enumerate(cases):
            cluster.submit(Admit(hash_of(str(code)), Owner(label="alice")))
            address = (proxied if behind_proxy else plain).address
            with closing(http.client.HTTPConnection(address, timeout=60)) as proxy:
                proxy.request("POST", "/console/enter", f"code={code}", headers)
                assert ("Secure" in proxy.getresponse().headers["Set-Cookie"].split("; ")) is is_secure, headers
