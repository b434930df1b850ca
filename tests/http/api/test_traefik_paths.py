"""With the configuration of docs/http/proxies.md, Traefik does not change keys. This needs Traefik."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

import pytest

from tests.http.api import proxies
from tests.http.api.served import Served
from tests.http.nodes import free_address, get

pytestmark = [pytest.mark.slow, pytest.mark.counterpart]


def test_keys_arrive_unchanged_with_plain_or_encoded_slashes(api: Served, tmp_path: Path) -> None:
    with proxies.running_proxies(tmp_path, [api.address] * 3, ["traefik"]) as addresses:
        proxy = Served(api.cluster, addresses["traefik"])
        for key in ("/etc/mode", "seen/https://example.com/a", "a/../b", "a/./b", "folder//"):
            encoded = quote(key, safe="")
            for path in (key, encoded):
                proxy.ok("PUT", f"/kv/{path}", {"value": path})
                assert api.ok("GET", f"/kv/{encoded}")["value"] == path


def test_an_entry_point_that_cleans_paths_does_not_serve_the_api(
    api: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    web, of_page = free_address(), proxies.traefik_entry_points
    monkeypatch.setattr(proxies, "traefik_entry_points", lambda own: f'{of_page(own)}\n  web: {{address: "{web}"}}')
    with proxies.running_proxies(tmp_path, [api.address] * 3, ["traefik"]):
        assert get(web, "/v1/openapi.json")[0] == 404
