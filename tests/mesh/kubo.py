"""Runs kubo, the Go implementation of IPFS, as a go-libp2p peer and DHT server that cannot reach beyond loopback."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

TIMEOUT_S = 60

# These settings are written before the daemon's first start.
ISOLATED: Mapping[str, Any] = {
    "Addresses.Swarm": ["/ip4/127.0.0.1/tcp/0"],
    "Addresses.API": "/ip4/127.0.0.1/tcp/0",
    "Addresses.Gateway": [],
    "Bootstrap": [],
    "AutoConf.Enabled": False,
    "AutoNAT.ServiceMode": "disabled",
    "AutoTLS.Enabled": False,
    "Discovery.MDNS.Enabled": False,
    "DNS.Resolvers": {},
    "HTTPRetrieval.Enabled": False,
    "Ipns.DelegatedPublishers": [],
    "Plugins.Plugins": {"telemetry": {"Disabled": True}},
    "Provide.Enabled": False,
    "Routing.DelegatedRouters": [],
    "Routing.Type": "dhtserver",
    "Swarm.DisableNatPortMap": True,
    "Swarm.EnableHolePunching": False,
    "Swarm.RelayClient.Enabled": False,
    "Swarm.RelayService.Enabled": False,
    "Version.SwarmCheckEnabled": False,
}


class Kubo:
    """Runs kubo's command line on the repository in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self.environment = {"PATH": os.environ["PATH"], "IPFS_PATH": str(directory), "IPFS_TELEMETRY": "off"}
        self.address = ""  # with the peer id; it is set once the daemon runs

    def run(self, *words: str) -> str:
        """Run an ``ipfs`` command and return its output. Raises ``CalledProcessError`` if it fails."""
        return subprocess.run(
            ["ipfs", *words], env=self.environment, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_S
        ).stdout


@contextmanager
def running_kubo(directory: Path, settings: Mapping[str, Any] | None = None) -> Iterator[Kubo]:
    """Create a repository in ``directory``, apply ``settings`` to it, and run the daemon during the ``with`` block."""
    kubo = Kubo(directory)
    kubo.run("init", "--empty-repo", "--profile", "test,autoconf-off")
    config = json.loads((directory / "config").read_text())
    for name, value in {**ISOLATED, **(settings or {})}.items():
        *sections, last = name.split(".")
        section = config
        for one in sections:
            section = section.setdefault(one, {})
        section[last] = value
    (directory / "config").write_text(json.dumps(config))
    with subprocess.Popen(["ipfs", "daemon"], env=kubo.environment, stdout=subprocess.PIPE, text=True) as daemon:
        try:
            assert daemon.stdout is not None
            assert "Daemon is ready\n" in daemon.stdout, "kubo exited before it was ready"
            (kubo.address,) = json.loads(kubo.run("id"))["Addresses"]
            assert kubo.address.startswith("/ip4/127.0.0.1/")
            yield kubo
        finally:
            daemon.kill()
