"""Uses what tauraft offers on Windows, and checks that the rest is refused. It runs under Wine or ``imitation.py``.

    python tour.py ADDRESS

ADDRESS is a member of /raft/test, whose key is the file ``key`` in the working directory. All checks share one process,
because importing tauraft takes longer than they do.
"""

from __future__ import annotations

import _thread
import asyncio
import importlib
import io
import logging
import os
import pkgutil
import sys
import tarfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any
from unittest.mock import patch

import trio

import tauraft
import tauraft.http
from tauraft.cli.main import COMMANDS, main
from tauraft.testing import MemoryCluster, SimulatedCluster

NAMESPACE = "/raft/test"
ALL_BYTES = bytes(range(256))
PATIENT: dict[str, Any] = {"session_ttl": 60, "timeout": 60}
NOT_IMPORTED = (
    "tauraft.__main__",
    "tauraft.cli.under_lock",  # only imported on POSIX
    "tauraft.server.sql.process",  # likewise
    "tauraft.server.mesh.",  # needs py-libp2p
    "tauraft.testing.pytest_plugin",  # pytest is slow to import, and test_wine.py uses this
)


def import_everything() -> None:
    for package in ("tauraft", "tauraft_plugins", "tauraft_primitives"):
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if not module.name.startswith(NOT_IMPORTED):
                importlib.import_module(module.name)
    importlib.import_module("tauraft_integrations.clusters")


def use_primitives(cluster: Any) -> None:
    with cluster.kv.watch("key") as changes, cluster.lock("lock") as hold:
        hold.check()
        cluster.fenced(hold.token).put("key", ALL_BYTES * 1000)
        assert changes.next(timeout=60)
    assert cluster.get("key") == ALL_BYTES * 1000
    with cluster.semaphore("semaphore", 2), cluster.rwlock("rwlock").write, cluster.lock_all(["a", "b"]):
        assert cluster.counter("counter").add(2) == 2
    with cluster.leadership("election", "me"), cluster.group("group").join("here"), cluster.lease(60):
        assert cluster.election("election").leader().value == b"me"
    cluster.queue("queue").put("item")
    with cluster.queue("queue").claim() as claim:
        assert claim.body == b"item"
    assert cluster.ids("ids").next() < cluster.ids("ids").next()
    assert cluster.once("once").run(lambda turn: "first") == cluster.once("once").run(lambda turn: "second")
    assert cluster.rate_limit("rate", 1, 1).try_acquire()
    assert cluster.cyclic_barrier("barrier", 1).wait(timeout=60) == 0
    has_run = threading.Event()
    cluster.cron("0 3 * * *", name="job", timezone="Europe/Berlin")(lambda tick: has_run.set())
    cluster.schedules.trigger("job")
    assert has_run.wait(60)


def use_clusters_in_memory() -> None:
    with tauraft.Cluster(NAMESPACE, storage="memory", **PATIENT) as cluster:
        use_primitives(cluster)
        assert cluster.sql("SELECT key FROM kv").rows == (("key",),)
        cluster.snapshot()
        assert cluster.metrics() and cluster.status()
        interrupt_a_wait(cluster)
        began_s, now_s, ended_s = time.perf_counter(), cluster.now(), time.perf_counter()
        assert began_s - 1e-6 <= now_s <= ended_s + 1e-6, "TTLs must be measured with QueryPerformanceCounter"
    with MemoryCluster() as stepped:
        stepped.kv.put("key", "value", ttl=2)
        stepped.advance(3)
        assert stepped.get("key") is None
    with SimulatedCluster(replicas=3, seed=7) as simulated:
        client = simulated.client()
        client.kv.put("key", "value")
        simulated.kill(0)
        simulated.restart(0)
        assert client.get("key") == b"value"


def interrupt_a_wait(cluster: tauraft.Cluster) -> None:
    """Like Ctrl-C on Windows, ``interrupt_main`` schedules the signal's handler, but does not end a wait for a lock."""
    began_s = time.monotonic()
    try:
        threading.Timer(0.1, _thread.interrupt_main).start()
        cluster.queue("empty").claim(timeout=30)
    except KeyboardInterrupt:
        assert time.monotonic() - began_s < 20


def use_clients(address: str) -> None:
    async def use_async_client() -> None:
        async with tauraft.AsyncClient(NAMESPACE, [address], key_file="key", **PATIENT) as client, client.lock("lock"):
            await client.counter("counter").add()

    with tauraft.Client(NAMESPACE, [address], key_file="key", **PATIENT) as client:
        use_primitives(client)
        asyncio.run(use_async_client())
        trio.run(use_async_client)
        assert client.counter("counter").get() == 4


@contextmanager
def refused(alternative: str) -> Iterator[None]:
    message = "the call was not refused"
    try:
        yield
    except tauraft.InvalidOption as error:
        message = str(error)
    assert "not available on Windows" in message and alternative in message, message


def do_nothing(tick: object) -> None:
    """Serve as a job's function that another process could import."""


def check_refusals(address: str) -> None:
    unstarted = tauraft.Cluster(NAMESPACE)  # tests must be able to import an application that has this line
    with refused('storage="memory"'):
        unstarted.start()
    with refused("tauraft.Client"):
        tauraft.Node(data_dir="refused").start()
    with refused("addresses"):
        tauraft.Client(NAMESPACE).start()
    with refused("key_file="):
        tauraft.Client(NAMESPACE, [address]).start()
    with MemoryCluster() as cluster:
        cluster.cron("@daily", name="spawned", process="spawn")(do_nothing)  # only the run is refused
        with patch.object(logging.getLogger("tauraft.cron"), "disabled", True):  # a traceback would fail the tour
            cluster.schedules.trigger("spawned")
            cluster.advance(1)
        [run] = cluster.schedules.history("spawned")
        assert "`process` of job 'spawned' is not available on Windows" in str(run.error), run
        with refused("tauraft up --http"):
            tauraft.http.serve(cluster, "127.0.0.1:0")


def command(line: str, *codes: int) -> str:
    """Run a command of tauraft, and return its output, which goes to a pipe with Windows' usual encoding."""
    stream = io.TextIOWrapper(written := io.BytesIO(), encoding="cp1252", write_through=True)
    try:
        with redirect_stdout(stream), redirect_stderr(stream):
            main(["-n", NAMESPACE, "--timeout", "60", *line.split()])
    except SystemExit as ended:
        code = ended.code
    assert code in (codes or (0,)), (line, code, written.getvalue())
    return written.getvalue().decode()


def use_the_command_line(address: str) -> None:
    remote = f"--address {address} --key-file key"
    for name in COMMANDS:
        assert "Usage" in command(f"{name} --help")
    command(f"{remote} kv put ключ value")
    assert "ключ" in command(f"{remote} kv keys к")
    for line in ("status", "--json members", "metrics", "quota", "session list", "cron list", "debug debug.tgz"):
        assert command(f"{remote} {line}")
    assert "voter" in command(f"{remote} doctor", 0, 1)
    for _ in range(2):  # the second backup replaces the first
        command(f"{remote} backup backup.tar")
    with tarfile.open("backup.tar") as backup:
        assert backup.getnames()
    command("key new new.key")
    assert b"\r" not in Path("new.key").read_bytes()
    command("new-plugin acme-counter")

    Path("crontab").write_text("@daily true\n", encoding="utf-8")
    for line in (
        "up", "demo", "status", "--data-dir refused status", "kv get key", "restore backup.tar", "recover", "migrate",
        "set-aside", "adopt", "claim-backups", "reset-plugin acme.counter", "key rotate new.key", "cron check crontab",
        *(f"{remote} {words}" for words in ("cron run crontab", "heal --import-missing-keys")),
    ):  # fmt: skip
        assert "not available on Windows" in (output := command(line, 2)), (line, output)
    for words in ("lock run", "election run", "group join"):  # these must refuse before they acquire anything
        assert f"`tauraft {words}` is not available" in command(f"{remote} {words} name -- true", 2)

    Path("tauraft.toml").write_text(f'addresses = ["{address}"]\nkey_file = "key"\n', encoding="utf-8")
    assert NAMESPACE in command("status")


if __name__ == "__main__":
    os.environ["TAURAFT_STATE_DIR"] = "refused"
    logging.basicConfig()
    import_everything()
    use_clusters_in_memory()
    use_clients(sys.argv[1])
    check_refusals(sys.argv[1])
    use_the_command_line(sys.argv[1])
    assert not os.path.exists("refused")
