"""Runs a single Redis or etcd server on the loopback interface, for the benchmarks that compare tauraft with one."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks.versus_etcd.servers import free_ports

SYNC_EACH_WRITE = ("--appendonly", "yes", "--appendfsync", "always")
_START_TIMEOUT_S = 60


@contextmanager
def redis_server(directory: Path, options: Sequence[str] = SYNC_EACH_WRITE) -> Iterator[int]:
    """Run a Redis server, and yield its port."""
    [port] = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", *options]
    with running(command, directory, ready="Ready to accept connections"):
        yield port


@contextmanager
def etcd_server(directory: Path) -> Iterator[int]:
    """Run an etcd cluster of one member, and yield its client port."""
    port, peer_port = free_ports(2)
    peer_url = f"http://127.0.0.1:{peer_port}"
    command = [
        *("etcd", "--name=only", f"--initial-cluster=only={peer_url}"),
        *(f"--{use}-client-urls=http://127.0.0.1:{port}" for use in ("listen", "advertise")),
        *(f"--{use}-peer-urls={peer_url}" for use in ("listen", "initial-advertise")),
    ]
    with running(command, directory, ready="ready to serve client requests"):
        yield port


@contextmanager
def running(command: Sequence[str], directory: Path, *, ready: str) -> Iterator[None]:
    """Run a server in a new directory, and enter the block once its output contains ``ready``."""
    directory.mkdir()
    log = directory / "server.log"
    with log.open("wb") as output, subprocess.Popen(command, cwd=directory, stdout=output, stderr=output) as server:

        def is_ready() -> bool:
            # The log is read, and not the port tried, because another program may have taken the port meanwhile.
            if server.poll() is not None:
                raise SystemExit(f"{command[0]} exited with code {server.returncode}:\n{log.read_text()}")
            return ready in log.read_text()

        try:
            wait_until(is_ready, f"{command[0]} did not start")
            yield
        finally:
            server.kill()


def wait_until(condition: Callable[[], bool], failure: str) -> None:
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise SystemExit(f"{failure} within {_START_TIMEOUT_S} s")
        time.sleep(0.05)
