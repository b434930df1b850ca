"""Runs the pods of a manifest as Kubernetes would, with a network, a name server, probes, restarts and a grace period.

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
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any, Final

from tests.cluster.harness import ROOT
from tests.hosts import name_server
from tests.hosts.entering import enter_network
from tests.hosts.manifest import EXAMPLE, Manifest, Probe
from tests.hosts.network import run_ip
from tests.hosts.rules import back_off_s

KEY: Final = bytes.fromhex("5c" * 32)
NAME_SERVER: Final = "10.1.0.1"
DOMAIN: Final = "default.svc.cluster.local"
DNS_CACHE_S: Final = 5.0  # the default TTL of the records that CoreDNS serves for Kubernetes
NOWHERE: Final = "02:00:00:00:00:02"  # no device has this address, so frames for it vanish without an error
INIT_RESULTS: Final = "init-steps.jsonl"
FAILING: Final = ("false",)


class RequestFailed(Exception):
    """Raised when a pod does not answer a request with status 200."""


@dataclass(frozen=True, slots=True, eq=False)
class Template:
    """One revision of a Deployment's pods."""

    has_init_step: bool = False
    is_broken: bool = False  # whether the server exits before it has used tauraft
    restores: Path | None = None  # a backup that the init step restores by hand, instead of using the cluster


class Pod:
    """One replica. Threads of its own run and probe its containers, and add to ``faults`` what must not happen.

    A container that exits is restarted with the pod's address and volumes. Kubernetes would do the same after a failed
    liveness probe, but here that is a fault, as is any exit of the server that the test has not caused.
    """

    def __init__(
        self, manifest: Manifest, template: Template, number: int, bridge_space: str, root: Path, faults: list[str]
    ) -> None:
        self.name, self.ip = f"app-{number}", f"10.1.{1 + number // 250}.{1 + number % 250}"
        self.template, self.is_broken = template, template.is_broken
        self.is_ready = False
        self.restarts = 0
        self.starts_at_s = 0.0  # the end of the latest back-off
        self.deleted_at_s: float | None = None
        self.stop_took_s = 0.0  # from SIGTERM to the exit
        self.is_gone = threading.Event()
        self._manifest, self._faults, self._bridge_space = manifest, faults, bridge_space
        self._space, self._directory = f"{bridge_space}-{number}", root / self.name
        self._log = root / f"{self.name}.log"
        self._init_step: tuple[str, ...] = (sys.executable, "-m", "tests.hosts.init_step", str(root / INIT_RESULTS))
        if template.restores:
            self._init_step = ("tauraft", "restore", str(template.restores))
        self._changing = threading.Lock()
        self._server: subprocess.Popen[bytes] | None = None  # the container's process, if it is expected to serve
        self._environment = self._make_disk()
        self._plug_in()

    def start(self) -> None:
        self._start_container(is_init=self.template.has_init_step)
        threading.Thread(target=self._keep_running, daemon=True).start()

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

    def execute(self, command: tuple[str, ...]) -> bool:
        """Run a command as ``kubectl exec`` does, and return whether it has succeeded."""
        with self._run(command) as process:
            try:
                return process.wait(self._manifest.grace_s) == 0
            finally:
                with suppress(ProcessLookupError):  # a script that fails may leave a node running
                    os.killpg(process.pid, signal.SIGKILL)

    def read_log(self) -> str:
        return self._log.read_text(errors="replace")

    def is_alive(self) -> bool:
        return self._passes(self._manifest.liveness)

    def crash(self) -> None:
        """Kill all processes of the container, as the kernel does when they exceed the memory limit."""
        with self._changing:
            self._kill_container()

    def cut_off_from(self, other: Pod) -> None:
        for here, there in ((self, other), (other, self)):
            here._change_neighbours("replace", there.ip, "lladdr", NOWHERE)

    def reconnect(self) -> None:
        self._change_neighbours("flush")

    def delete(self) -> None:
        """Begin a graceful stop: the preStop hook, then SIGTERM, and SIGKILL at the end of the grace period."""
        with self._changing:
            self.deleted_at_s = time.monotonic()
        threading.Thread(target=self._stop, args=(self.deleted_at_s + self._manifest.grace_s,), daemon=True).start()

    def remove(self) -> None:
        """Remove the pod as a failure of its host would. It is unplugged first, so its connections are not reset."""
        with self._changing:
            if self.is_gone.is_set():
                return
            self.deleted_at_s = self.deleted_at_s or time.monotonic()
            run_ip("-n", self._bridge_space, "link", "del", self.name)
            self._kill_container()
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

    def _make_disk(self) -> dict[str, str]:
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
        home = str(here / "home")
        return variables | {"HOME": home, "PATH": path, "PYTHONPATH": str(ROOT)}

    def _plug_in(self) -> None:
        run_ip("netns", "add", self._space)
        link = ("-n", self._bridge_space, "link")
        run_ip(*link, "add", "name", self.name, "type", "veth", "peer", "name", "eth0", "netns", self._space)
        run_ip(*link, "set", self.name, "master", "bridge0", "up")
        run_ip("-n", self._space, "addr", "add", f"{self.ip}/16", "dev", "eth0")
        for device in ("eth0", "lo"):
            run_ip("-n", self._space, "link", "set", device, "up")

    def _change_neighbours(self, *arguments: str) -> None:
        with self._changing:
            if not self.is_gone.is_set():
                run_ip("-n", self._space, "neigh", *arguments, "dev", "eth0", "nud", "permanent")

    def _start_container(self, *, is_init: bool) -> None:
        shutil.rmtree(self._environment["HOME"], ignore_errors=True)  # only the volumes outlive a container
        os.mkdir(self._environment["HOME"])
        command = self._init_step if is_init else FAILING if self.is_broken else self._manifest.command
        self._process = self._run(command)
        if command == self._manifest.command:
            self._server = self._process
            for watch in (self._watch_liveness, self._watch_readiness):
                threading.Thread(target=watch, args=(self._server,), daemon=True).start()

    def _kill_container(self) -> None:
        if self._server is not None or self._process.returncode is None:  # otherwise its id may have been reused
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
        self._server, self.is_ready = None, False
        self._process.wait()

    def _keep_running(self) -> None:
        """Repeat the init step until it succeeds, and then the server until the pod is deleted."""
        is_init = self.template.has_init_step
        delay_s: float | None = None
        while True:
            began_s = time.monotonic()
            code = self._process.wait()
            with self._log.open("a") as log:
                log.write(f"{time.strftime('%F %X')} the {'init step' if is_init else 'server'} exited with {code}\n")
            with self._changing:
                if self.deleted_at_s is not None:
                    return
                if self._server is not None:
                    self._faults.append(f"{self.name} exited by itself, with code {code}")
                    return
            if is_init and code == 0:
                is_init, delay_s = False, None
            else:
                delay_s = back_off_s(delay_s, time.monotonic() - began_s)
                self.starts_at_s = time.monotonic() + delay_s
                self.restarts += 1
                self.is_gone.wait(delay_s)
            with self._changing:
                if self.deleted_at_s is not None:
                    return
                self._start_container(is_init=is_init)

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
            if self._server is not None and self._run(self._manifest.pre_stop).wait(deadline_s - time.monotonic()):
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

    def _watch_liveness(self, server: subprocess.Popen[bytes]) -> None:
        probe, failures = self._manifest.liveness, 0
        time.sleep(probe.initial_delay_s)
        while self.deleted_at_s is None and self._server is server:
            failures = 0 if self._passes(probe) else failures + 1
            if failures == probe.failure_threshold:
                self._faults.append(f"{self.name} failed its liveness probe")
            self.is_gone.wait(probe.period_s)

    def _watch_readiness(self, server: subprocess.Popen[bytes]) -> None:
        probe, failures = self._manifest.readiness, 0
        time.sleep(probe.initial_delay_s)
        while self.deleted_at_s is None and self._server is server:
            failures = 0 if self._passes(probe) else failures + 1
            with self._changing:
                if self._server is server:
                    self.is_ready = failures == 0 or (self.is_ready and failures < probe.failure_threshold)
            self.is_gone.wait(probe.period_s)


class Pods:
    """All pods of one run, with their bridge and name server. The logs of the pods stay in ``root``."""

    def __init__(self, manifest: Manifest, root: Path) -> None:
        self.all: list[Pod] = []
        self.faults: list[str] = []
        self._manifest, self.root, self._space = manifest, root, f"tauraft-{os.getpid()}-pods"
        self._pod_numbers, self._bucket_numbers = count(1), count(1)
        self.bucket = self.create_bucket()  # the backup_url of the pods that start from now on
        self.init_results = root / INIT_RESULTS
        self._cut_off: list[Pod] = []
        self.init_results.touch()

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

    def start(self, template: Template) -> Pod:
        self.all.append(self._start(template, self._cut_off, TAURAFT_BACKUP_URL=str(self.bucket)))
        return self.all[-1]

    def create_bucket(self) -> Path:
        """Return a link to a new directory."""
        number = next(self._bucket_numbers)
        bucket, objects = self.root / f"bucket-{number}", self.root / f"objects-{number}"
        objects.mkdir()
        bucket.symlink_to(objects)
        return bucket

    @contextmanager
    def isolated(self, bucket: Path) -> Iterator[Pod]:
        """Run a lone replica that reaches no existing pod, and that no Service lists."""
        pod = self._start(Template(), self.existing, TAURAFT_BACKUP_URL=str(bucket), TAURAFT_EXPECT="1")
        try:
            yield pod
        finally:
            pod.remove()

    @contextmanager
    def partition(self, side: list[Pod]) -> Iterator[None]:
        """Drop all packets between ``side`` and the other pods, including those that start later."""
        self._cut_off = side
        for pod in set(self.existing).difference(side):
            for other in side:
                pod.cut_off_from(other)
        yield
        self._cut_off = []
        for pod in self.existing:
            pod.reconnect()

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Let every request to the bucket fail. A link to itself does that, whereas a missing directory looks empty."""
        objects = self.bucket.readlink()
        self._link_bucket(self.bucket)
        yield
        self._link_bucket(objects)

    def _start(self, template: Template, unreachable: list[Pod], **variables: str) -> Pod:
        manifest = replace(self._manifest, variables=self._manifest.variables | variables)
        pod = Pod(manifest, template, next(self._pod_numbers), self._space, self.root, self.faults)
        for other in unreachable:
            pod.cut_off_from(other)
        pod.start()
        return pod

    def _link_bucket(self, target: Path) -> None:
        (self.root / "bucket.new").symlink_to(target)
        (self.root / "bucket.new").replace(self.bucket)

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
