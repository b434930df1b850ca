"""Runs the pods of a manifest as Kubernetes would, with a network, a name server, probes and a grace period.

Each pod is a network namespace with a new address, a new name and an empty disk. A bridge in one more namespace connects
the pods, and nothing leads out of it. A shared directory stands in for the bucket. The memory limit is measured, but not
enforced. The process that creates ``Pods`` moves into the bridge's namespace, from which it can reach them.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from tests.cluster.harness import ROOT
from tests.hosts import name_server
from tests.hosts.entering import enter_network
from tests.hosts.manifest import EXAMPLE, Manifest, Probe
from tests.hosts.network import run_ip

KEY: Final = bytes.fromhex("5c" * 32)
NAME_SERVER: Final = "10.1.0.1"
DOMAIN: Final = "default.svc.cluster.local"
DNS_CACHE_S: Final = 5.0  # the default TTL of the records that CoreDNS serves for Kubernetes


class RequestFailed(Exception):
    """Raised when a pod does not answer a request with status 200."""


class Pod:
    """One replica. Threads of its own run its probes and stop it, and add to ``faults`` what needs an operator."""

    def __init__(self, manifest: Manifest, number: int, bridge_space: str, root: Path, faults: list[str]) -> None:
        self.name, self.ip = f"app-{number}", f"10.1.{1 + number // 250}.{1 + number % 250}"
        self.is_ready = False
        self.deleted_at_s: float | None = None
        self.stop_took_s = 0.0  # from SIGTERM to the exit
        self.is_gone = threading.Event()
        self._manifest, self._faults, self._bridge_space = manifest, faults, bridge_space
        self._space, self._directory = f"{bridge_space}-{number}", root / self.name
        self._log = root / f"{self.name}.log"
        self._removing = threading.Lock()
        self._environment = self._make_disk(root / "bucket")
        self._plug_in()
        self._process = self._run(manifest.command)
        for watch in (self._watch_liveness, self._watch_readiness):
            threading.Thread(target=watch, daemon=True).start()

    def request(self, method: str, path: str, body: str = "", *, timeout_s: float, port: int = 0) -> Any:
        """Send an HTTP request, and return the decoded answer. Raises ``RequestFailed``."""
        try:
            with closing(http.client.HTTPConnection(self.ip, port or self._manifest.web_port, timeout_s)) as connection:
                connection.request(method, path, body or None)
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise RequestFailed(f"{self.name}: {error!r}") from error
        if response.status != 200:
            raise RequestFailed(f"{self.name}: {response.status} {text.strip()}")
        return json.loads(text)

    def delete(self) -> None:
        """Begin a graceful stop: the preStop hook, then SIGTERM, and SIGKILL at the end of the grace period."""
        self.deleted_at_s = time.monotonic()
        threading.Thread(target=self._stop, args=(self.deleted_at_s + self._manifest.grace_s,), daemon=True).start()

    def remove(self) -> None:
        """Remove the pod as a failure of its host would. It is unplugged first, so its connections are not reset."""
        with self._removing:
            if self.is_gone.is_set():
                return
            self.deleted_at_s = self.deleted_at_s or time.monotonic()
            run_ip("-n", self._bridge_space, "link", "del", self.name)
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            run_ip("netns", "del", self._space)
            shutil.rmtree(self._directory, ignore_errors=True)
            self.is_gone.set()

    def memory_bytes(self) -> int:
        """Return the memory of the pod's processes, counting all that is not backed by a file, as if none were shared."""
        total, pids = 0, [self._process.pid]
        for pid in pids:
            with suppress(OSError, IndexError):  # the process has just exited
                total += int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) << 10
                for children in Path(f"/proc/{pid}/task").glob("*/children"):
                    pids += map(int, children.read_text().split())
        return total

    def _make_disk(self, bucket: Path) -> dict[str, str]:
        """Create the pod's files, and return its environment, in which the paths of volumes lead to these files."""
        here, mounts = self._directory, self._manifest.mounts
        for mount in mounts:
            Path(f"{here}{mount}").mkdir(parents=True)
        (here / "machine-id").write_text("")
        (here / "hosts").write_text(f"127.0.0.1 localhost\n{self.ip} {self.name}\n")
        (here / "resolver").write_text(f"nameserver {NAME_SERVER}\nsearch {DOMAIN}\noptions ndots:5\n")
        variables = {
            name: f"{here}{value}" if value.startswith(mounts) else value
            for name, value in self._manifest.variables.items()
        }
        Path(variables["TAURAFT_KEY_FILE"]).touch(0o440)
        Path(variables["TAURAFT_KEY_FILE"]).write_bytes(KEY)
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}"
        return variables | {"TAURAFT_BACKUP_URL": str(bucket), "HOME": str(here), "PATH": path, "PYTHONPATH": str(ROOT)}

    def _plug_in(self) -> None:
        run_ip("netns", "add", self._space)
        link = ("-n", self._bridge_space, "link")
        run_ip(*link, "add", "name", self.name, "type", "veth", "peer", "name", "eth0", "netns", self._space)
        run_ip(*link, "set", self.name, "master", "bridge0", "up")
        run_ip("-n", self._space, "addr", "add", f"{self.ip}/16", "dev", "eth0")
        for device in ("eth0", "lo"):
            run_ip("-n", self._space, "link", "set", device, "up")

    def _run(self, command: tuple[str, ...]) -> subprocess.Popen[bytes]:
        entering = [sys.executable, "-S", "-m", "tests.hosts.entering", self._space, self.name, str(self._directory)]
        with self._log.open("ab") as log:
            return subprocess.Popen(
                [*entering, *command],
                cwd=EXAMPLE.parent,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _stop(self, deadline_s: float) -> None:
        try:
            if self._run(self._manifest.pre_stop).wait(deadline_s - time.monotonic()):
                self._faults.append(f"the preStop hook of {self.name} failed")
            began_s = time.monotonic()
            self._process.terminate()
            self._process.wait(deadline_s - began_s)
            self.stop_took_s = time.monotonic() - began_s
        except subprocess.TimeoutExpired:
            self._faults.append(f"{self.name} did not stop within its grace period")
        self.remove()

    def _passes(self, probe: Probe) -> bool:
        with suppress(RequestFailed):
            self.request("GET", probe.path, timeout_s=probe.timeout_s, port=probe.port)
            return True
        return False

    def _watch_liveness(self) -> None:
        probe, failures = self._manifest.liveness, 0
        time.sleep(probe.initial_delay_s)
        while self.deleted_at_s is None:
            if self._process.poll() is not None and self.deleted_at_s is None:
                self._faults.append(f"{self.name} exited by itself, with code {self._process.returncode}")
            failures = 0 if self._passes(probe) else failures + 1
            if failures == probe.failure_threshold:
                self._faults.append(f"{self.name} failed its liveness probe")
            self.is_gone.wait(probe.period_s)

    def _watch_readiness(self) -> None:
        probe, failures = self._manifest.readiness, 0
        time.sleep(probe.initial_delay_s)
        while self.deleted_at_s is None:
            failures = 0 if self._passes(probe) else failures + 1
            self.is_ready = failures == 0 or (self.is_ready and failures < probe.failure_threshold)
            self.is_gone.wait(probe.period_s)


class Pods:
    """All pods of one run, with their bridge and name server. The logs of the pods stay in ``root``."""

    def __init__(self, manifest: Manifest, root: Path) -> None:
        self.all: list[Pod] = []
        self.faults: list[str] = []
        self._manifest, self._root, self._space = manifest, root, f"tauraft-{os.getpid()}-pods"
        (root / "bucket").mkdir()

    def __enter__(self) -> Pods:
        run_ip("netns", "add", self._space)
        # Without an address of its own, a bridge takes the lowest of its ports, and changes it as pods come and go.
        run_ip("-n", self._space, "link", "add", "bridge0", "address", "02:00:00:00:00:01", "type", "bridge")
        run_ip("-n", self._space, "addr", "add", f"{NAME_SERVER}/16", "dev", "bridge0")
        run_ip("-n", self._space, "link", "set", "bridge0", "up")
        enter_network(self._space)
        threading.Thread(target=self._serve_names, daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        for pod in self.all:
            pod.remove()
        run_ip("netns", "del", self._space)

    @property
    def existing(self) -> list[Pod]:
        return [pod for pod in self.all if not pod.is_gone.is_set()]

    @property
    def running(self) -> list[Pod]:
        """The pods that have not been deleted, oldest first."""
        return [pod for pod in self.all if pod.deleted_at_s is None]

    @property
    def ready(self) -> list[Pod]:
        return [pod for pod in self.running if pod.is_ready]

    def start(self, count: int) -> None:
        for _ in range(count):
            self.all.append(Pod(self._manifest, len(self.all) + 1, self._space, self._root, self.faults))

    def _serve_names(self) -> None:
        name, cached_until_s = f"{self._manifest.headless_service}.{DOMAIN} A", 0.0
        records: dict[str, list[str]] = {}
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
            server.bind((NAME_SERVER, 53))
            while True:
                question, sender = server.recvfrom(4096)
                if time.monotonic() >= cached_until_s:
                    listed = self.existing if self._manifest.lists_unready_pods else self.ready
                    records = {name: [pod.ip for pod in listed]} if listed else {}
                    cached_until_s = time.monotonic() + DNS_CACHE_S
                with suppress(OSError):  # the pod that asked is gone
                    server.sendto(name_server.answer(question, records), sender)
