"""Both remedies in docs/http/proxies.md keep Traefik from changing a key. The soak test needs Traefik."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

import pytest

from tests.http.api import proxies
from tests.http.api.served import Served


def test_the_manual_turns_off_the_cleaning_of_paths() -> None:
    assert proxies.traefik_options() == ["--entrypoints.web.http.sanitizePath=false"]


@pytest.mark.soak
@pytest.mark.parametrize("remedy", ["option", "encoding"])
def test_keys_arrive_unchanged(api: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, remedy: str) -> None:
    if remedy == "encoding":
        monkeypatch.setattr(proxies, "traefik_options", list)
    with proxies.running_proxies(tmp_path, [api.address] * 3, ["traefik"]) as addresses:
        proxy = Served(api.cluster, addresses["traefik"])
        for key in ("/etc/mode", "seen/https://example.com/a", "a/../b", "a/./b", "folder//"):
            encoded = quote(key, safe="")
            proxy.ok("PUT", f"/kv/{encoded if remedy == 'encoding' else key}", {"value": remedy})
            assert api.ok("GET", f"/kv/{encoded}")["value"] == remedy
