"""Restarts three nodes under load, as ``examples/deploy`` does, and checks that clients notice only a pause.

``python -m tests.hosts.updates --rounds 10`` runs ``--rounds`` rolling restarts with the command of the systemd unit,
and as many with that of the Kubernetes StatefulSet. In the StatefulSet, each node comes back at a new address. A node
is restarted as soon as the previous one is ready. Five clients write throughout.
"""

from __future__ import annotations

import argparse
import json
import signal
import tempfile
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Literal, TypeAlias, get_args

from tests.cluster.harness import Worker
from tests.examples.deployment_files import started
from tests.hosts.entering import enter_network
from tests.hosts.network import Host, Hosts

KEY: Final = "5c" * 32
NODES: Final = 3
CLIENTS: Final = 5
STOP_S: Final = 30  # TimeoutStopSec and terminationGracePeriodSeconds
TIMEOUT_S: Final = 10  # the default timeout of a client's calls
SERVICE: Final = "tauraft.default.svc.cluster.local"

How: TypeAlias = Literal["tauraft.service", "kubernetes.yaml"]

# `systemctl restart` returns as soon as the node reports that it is ready. A kubelet polls every ``periodSeconds``.
ASKED_EVERY_S: Final[dict[How, float]] = {"tauraft.service": 0.0, "kubernetes.yaml": 5.0}


class Updated:
    """Three nodes and their clients. ``how`` names the file in ``examples/deploy`` that has the nodes' command.

    Each client pauses for ``pause_s`` between two writes.
    """

    def __init__(self, directory: Path, how: How, pause_s: float = 0.002) -> None:
        self.hosts = Hosts(directory, NODES + 1)
        self._how, self._pause_s = how, pause_s
        self._command = dict(started())[how]
        self._nodes: dict[Host, Worker] = {}
        self._clients: list[Worker] = []
        self._name_server: Worker | None = None

    def begin(self) -> None:
        self.hosts.switch_on()
        for host in self.hosts.hosts:
            (host.directory / "members.key").write_text(KEY)
            host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
        if self._how == "kubernetes.yaml":
            self._serve_names()
        for host in self.hosts.hosts[:NODES]:
            self._start(host)
        self._wait_until_ready(*self._nodes)
        self._begin_clients()

    def update(self) -> float:
        """Restart all nodes, one after another, and return how many seconds that took."""
        began_s = time.monotonic()
        for host in reversed(list(self._nodes)):  # a StatefulSet also updates its pods in reverse order
            self._nodes[host].signal(signal.SIGTERM)
            code = self._nodes[host].process.wait(STOP_S)
            assert code == 0, f"{host.name} ended with {code}: {self._nodes[host].errors}"
            if self._how == "kubernetes.yaml":
                self.hosts.move(host, by=NODES + 1)
                self._serve_names()
            self._start(host)
            self._wait_until_ready(host, every_s=ASKED_EVERY_S[self._how])
        return time.monotonic() - began_s

    def _start(self, host: Host) -> None:
        command = list(self._command)
        command[command.index("--key-file") + 1] = str(host.directory / "members.key")
        if "--data-dir" in command:
            command[command.index("--data-dir") + 1] = str(host.directory / "node")
        self._nodes[host] = host.start(["-m", "tauraft", *command], TAURAFT_DATA_DIR=str(host.directory / "node"))

    def _wait_until_ready(self, *hosts: Host, every_s: float = 0.0) -> None:
        give_up = time.monotonic() + 60
        for host in hosts:
            time.sleep(every_s)
            while not _is_ready(host):
                assert time.monotonic() < give_up, f"{host.name} is not ready: {self._nodes[host].errors}"
                time.sleep(every_s or 0.02)

    def _begin_clients(self) -> None:
        """Start five clients. With Kubernetes, all are remote. With systemd, three of them share a host with a node."""
        apart = self.hosts[NODES]
        addresses = [f"host{number + 1}:4001" for number in range(NODES)]
        if self._how == "kubernetes.yaml":
            self._clients = [apart.node("/raft/app", "Client", addresses=["tauraft:4001"]) for _ in range(CLIENTS)]
        else:
            self._clients = [apart.node("/raft/app", "Client", addresses=addresses) for _ in range(CLIENTS - NODES)]
            self._clients += [
                host.node("/raft/app", "Client", data_dir=str(host.directory / "node")) for host in self._nodes
            ]
        for number, client in enumerate(self._clients):
            writes = f"Writes(cluster, 'client{number}', {TIMEOUT_S}, {self._pause_s})"
            client.ask(f"kept.update(writes={writes}, session=cluster.session)")

    def check(self) -> str:
        """Stop the writes, check that none failed or was lost, and return a summary."""
        seen = [client.ask("kept['writes'].end()", 2 * TIMEOUT_S) for client in self._clients]
        written = [key for one in seen for key in one["keys"]]
        errors = [error for one in seen for error in one["errors"]]
        assert not errors, errors
        assert not any(client.ask("kept['session'].lost.is_set()") for client in self._clients), "a session was lost"
        there = set(self._clients[0].ask("list(cluster.kv.keys('client'))"))
        lost = set(written) - there
        assert not lost, f"acknowledged and lost: {sorted(lost)}"
        pauses = ", ".join(f"{one['longest_gap_s']:.2f}" for one in seen)
        return f"{len(written)} writes, none lost, no error; longest pauses by client: {pauses} s"

    def _serve_names(self) -> None:
        """Serve the DNS records of a Kubernetes headless service, and put each pod's own name in its hosts file."""
        if self._name_server is not None:
            self._name_server.kill()
        apart, pods = self.hosts[NODES], self.hosts.hosts[:NODES]
        for number, host in enumerate(self.hosts.hosts):
            (host.directory / "hosts").write_text(
                f"127.0.0.1 localhost\n{host.ip} tauraft-{number}.{SERVICE} {host.name}\n"
            )
            (host.directory / "resolver").write_text(
                f"nameserver {apart.ip}\nsearch default.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n"
            )
        records = {f"tauraft-{number}.{SERVICE} A": [pod.ip] for number, pod in enumerate(pods)}
        records[f"{SERVICE} A"] = [pod.ip for pod in pods]
        records[f"_tauraft._tcp.{SERVICE} SRV"] = [f"0 0 4001 tauraft-{number}.{SERVICE}." for number in range(NODES)]
        self._name_server = apart.start(["-m", "tests.hosts.name_server", json.dumps(records)])
        self._name_server.line()

    def end(self) -> None:
        self.hosts.end()


def _is_ready(host: Host) -> bool:
    def ask() -> bool:
        enter_network(host.space)
        try:
            with urllib.request.urlopen("http://127.0.0.1:8080/readyz", timeout=5) as answer:
                return bool(answer.status == 200)
        except urllib.error.HTTPError as answer:  # 503
            answer.close()
            return False
        except OSError:  # the node is not listening yet
            return False

    with ThreadPoolExecutor(1) as apart:  # use a new thread, because it never leaves the host's network namespace
        return apart.submit(ask).result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--how", choices=get_args(How), action="append")
    given = parser.parse_args()
    for how in given.how or get_args(How):
        with tempfile.TemporaryDirectory(prefix="tauraft-updates-", ignore_cleanup_errors=True) as directory:
            here = Updated(Path(directory), how)
            try:
                here.begin()
                for number in range(given.rounds):
                    print(f"{how}, round {number}: {here.update():.1f} s", flush=True)
                print(f"{how}: {here.check()}", flush=True)
            finally:
                here.end()


if __name__ == "__main__":
    main()
