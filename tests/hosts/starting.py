"""Starts a node on one of the hosts of the test network."""

from __future__ import annotations

from typing import Any

from tests.cluster.harness import Worker
from tests.hosts.network import Host

KEY = "5c" * 32


def begin(host: Host, **options: Any) -> Worker:
    host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
    return host.begin(**{"listen": ["0.0.0.0:4001"], "expect": 3, "data_dir": str(host.directory / "data"), **options})
