"""Automatic backups to a real S3 server (``rclone serve s3``), with real processes and the shipped waiting times.

These tests need rclone 1.65 or later on the PATH, and s3fs. ``.ci/counterparts`` installs both. Everything stays on loopback.
"""

from __future__ import annotations

import os
import resource
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tauraft.node.backups import catalog
from tests.cluster.harness import Processes, Worker
from tests.cluster.nodes import free_port
from tests.polling import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.counterpart,
    pytest.mark.timeout(400),
]

KEY, SECRET = "dummy-key", "dummy-secret"
PATIENCE_S = 120
LARGE = "[cluster.kv.put(f'large-{n}', __import__('os').urandom(1 << 19)) for n in range(%d)] and None"


class Server:
    """An S3 server with one bucket, behind a TCP relay that can hold an upload halfway."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._own_port = directory, free_port()
        self.folder = directory / "bucket" / "app" / "raft-test"
        (directory / "bucket").mkdir(parents=True)
        self._process: subprocess.Popen[bytes] | None = None
        self.holds_uploads, self.is_holding = False, threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def start(self) -> None:
        self.kill()
        command = ["rclone", "serve", "s3", str(self._directory), "--addr", f"127.0.0.1:{self._own_port}"]
        command += ["--auth-key", f"{KEY},{SECRET}", "--config", os.devnull, "--cache-dir", f"{self._directory}-cache"]
        self._process = subprocess.Popen(command, stderr=subprocess.DEVNULL)

        def answers() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self._own_port)) == 0

        wait_until(answers, "the S3 server listens")

    def limit_files(self, largest_bytes: int) -> None:
        """Make the kernel fail the running server's larger writes, as it does on a full disk."""
        assert self._process is not None
        resource.prlimit(self._process.pid, resource.RLIMIT_FSIZE, (largest_bytes, largest_bytes))

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def close(self) -> None:
        self.kill()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def backups(self) -> list[catalog.StoredBackup]:
        sizes = {}
        for path in self.folder.glob("*"):
            with suppress(FileNotFoundError):
                sizes[path.name] = path.stat().st_size
        return catalog.complete_backups(sizes)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=(self._listener.accept()[0],), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(("127.0.0.1", self._own_port)) as server:
            answers = threading.Thread(target=self._copy, args=(server, client), daemon=True)
            answers.start()
            self._copy(client, server)
            answers.join()

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        held_bytes = 0
        with suppress(OSError):
            while data := source.recv(1 << 16):
                held_bytes += len(data) * self.holds_uploads
                if held_bytes > 1 << 20:
                    self.is_holding.set()
                else:
                    target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def server(tmp_path: Path, processes: Processes) -> Iterator[Server]:
    started = Server(tmp_path / "s3")
    environment = {
        name: value
        for name, value in processes.environment.items()
        if not name.upper().startswith(("AWS_", "FSSPEC_")) and not name.upper().endswith("_PROXY")
    }
    processes.environment = environment | {
        "PYTHONPATH": os.pathsep.join(filter(None, [environment["PYTHONPATH"], os.environ.get("PYTHONPATH")])),
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": started.endpoint,
        "FSSPEC_S3_ENDPOINT_URL": started.endpoint,
        "FSSPEC_CONFIG_DIR": str(tmp_path / "no-config"),
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "TAURAFT_BACKUP_URL": "s3://bucket/app",
        "TAURAFT_BACKUP_INTERVAL": "1",
        "TAURAFT_BACKUP_KEEP": "1",
    }
    try:
        started.start()
        yield started
    finally:
        started.close()


def begin(processes: Processes) -> list[Worker]:
    paths = [str(processes.directory / f"d{number}") for number in range(3)]
    return [processes.begin(data_dir=path, expect=3, on_close="leave", start_timeout=300) for path in paths]


def started(workers: list[Worker]) -> list[Worker]:
    for worker in workers:
        worker.answer(PATIENCE_S)
    return workers


def destroy(processes: Processes, workers: list[Worker]) -> None:
    for worker in workers:
        worker.kill()
    for worker in workers:
        shutil.rmtree(worker.begun["data_dir"])


def put_and_back_up(server: Server, worker: Worker, value: str) -> None:
    worker.ask(f"cluster.kv.put('key', b'{value}') and None")
    revision = worker.ask("cluster.kv.get('key').revision")
    try:
        wait_until(
            lambda: any(one.revision >= revision for one in server.backups()),
            f"the revision {revision} is backed up",
            timeout_s=PATIENCE_S,
        )
    except AssertionError as error:
        error.add_note(f"{os.listdir(server.folder)}\n{worker.ask('repr(cluster.status())')}\n{worker.errors}")
        raise


def values(workers: list[Worker]) -> set[str]:
    assert len({worker.ask("cluster.status().cluster_id") for worker in workers}) == 1
    return {worker.ask("cluster.kv.get('key').value.decode()") for worker in workers}


def is_failing(processes: Processes) -> bool:
    doctor = processes.tauraft("d0", "doctor")
    return doctor.returncode == 1 and "automatic backups are failing" in doctor.stdout


def test_a_graceful_stop_loses_nothing_and_a_crash_only_what_was_not_backed_up(
    processes: Processes, server: Server
) -> None:
    old = started(begin(processes))
    old[0].ask(LARGE % 24)  # enough for an upload in several parts
    old[0].ask("cluster.kv.put('key', b'last') and None")
    for worker in old:
        worker.send("cluster.close()")
    destroy(processes, started(old))

    second = started(begin(processes))
    assert values(second) == {"last"}
    assert "to make sure" not in "".join(worker.errors for worker in second)
    put_and_back_up(server, second[0], "saved")
    token = second[0].ask("cluster.lock('lock').acquire().token", PATIENCE_S)
    destroy(processes, second)

    third = started(begin(processes))
    assert values(third) == {"saved"}
    assert third[0].ask("len(cluster.kv.get('large-23').value)") == 1 << 19
    assert third[0].ask("cluster.lock('lock').acquire().token", PATIENCE_S) > token
    logs = "".join(worker.errors for worker in third)
    assert logs.count("restored the backup s3://bucket/app/raft-test/") == 1 and SECRET not in logs


def test_an_interrupted_upload_leaves_the_previous_backup_restorable(processes: Processes, server: Server) -> None:
    old = started(begin(processes))
    old[0].ask(LARGE % 4)
    put_and_back_up(server, old[0], "saved")
    server.holds_uploads = True
    old[0].ask("cluster.kv.put('key', b'lost') and None")
    assert server.is_holding.wait(PATIENCE_S)
    destroy(processes, old)
    server.holds_uploads = False
    assert values(started(begin(processes))) == {"saved"}


def test_a_full_bucket_is_reported_and_leaves_the_previous_backup_restorable(
    processes: Processes, server: Server
) -> None:
    old = started(begin(processes))
    put_and_back_up(server, old[0], "saved")
    server.limit_files(4_096)
    old[0].ask("cluster.kv.put('key', b'lost') and None")
    wait_until(
        lambda: any("could not write to" in worker.errors for worker in old), "a write fails", timeout_s=PATIENCE_S
    )
    wait_until(lambda: is_failing(processes), "doctor reports the failure", timeout_s=PATIENCE_S)
    destroy(processes, old)
    assert values(started(begin(processes))) == {"saved"}


def test_an_outage_is_reported_and_new_nodes_wait_for_its_end(processes: Processes, server: Server) -> None:
    old = started(begin(processes))
    put_and_back_up(server, old[0], "early")
    server.kill()
    old[0].ask("cluster.kv.put('key', b'during') and None")
    wait_until(lambda: is_failing(processes), "doctor reports the failure", timeout_s=PATIENCE_S)
    server.start()
    put_and_back_up(server, old[0], "saved")
    server.kill()
    destroy(processes, old)

    new = begin(processes)
    wait_until(
        lambda: any("forms no cluster until" in worker.errors for worker in new),
        "a node says why",
        timeout_s=PATIENCE_S,
    )
    assert not list(processes.directory.glob("d*/raft-test/genesis"))
    server.start()
    assert values(started(new)) == {"saved"}


def test_a_program_that_exits_without_closing_writes_the_final_backup(processes: Processes, server: Server) -> None:
    # With a host name, each new connection needs a lookup in a thread, which is hard to get while Python exits.
    endpoint = server.endpoint.replace("127.0.0.1", "localhost")
    processes.environment |= {"AWS_ENDPOINT_URL": endpoint, "FSSPEC_S3_ENDPOINT_URL": endpoint}
    processes.environment["TAURAFT_BACKUP_INTERVAL"] = "1h"
    source = """
import sys, tauraft
cluster = tauraft.Cluster("/raft/test", data_dir="old", preset="local").start()
print("started", flush=True)
sys.stdin.read()
cluster.kv.put("key", b"last")
"""
    # The option makes this an ordinary process, which exits as usual.
    program = processes.start(["-X", "utf8", "-c", source])
    program.line(PATIENCE_S)
    wait_until((server.folder / catalog.SIGN_FILE).exists, "the cluster has used the storage")
    time.sleep(12)  # aiohttp caches a lookup for 10 s
    server.start()  # closes the open connections
    assert (program.end(PATIENCE_S), program.errors) == (0, "")
    assert values(started([processes.begin(data_dir="new")])) == {"last"}
