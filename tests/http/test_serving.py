"""Queries `tauraft up --http` and ``tauraft.http.serve`` as a supervisor and Prometheus would."""

from __future__ import annotations

import json
import logging
import signal
import socket
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import anyio
import pytest

import tauraft
import tauraft.http
from tauraft.http.connections import MOST_CONNECTIONS
from tauraft.testing import MemoryCluster
from tests.http.nodes import NAMESPACE, PATIENCE_S, Nodes, get
from tests.polling import wait_until
from tools.quick_python import run


def value_of(text: str, name: str) -> float:
    (line,) = (line for line in text.splitlines() if line.startswith(f"{name}{{"))
    return float(line.rpartition(" ")[2])


class WithoutLeader(MemoryCluster):
    """A cluster whose queries block until ``found`` is set, as if it had no leader."""

    found = threading.Event()

    def query(self, query: Any, **options: Any) -> Any:
        self.found.wait()
        return super().query(query, **options)


@pytest.mark.slow
class TestServe:
    """Tests ``tauraft.http.serve`` inside an application's process."""

    def test_serving_leaves_the_applications_uvicorn_logs_unchanged(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.INFO, "uvicorn")
        with MemoryCluster() as cluster, tauraft.http.serve(cluster, "127.0.0.1:0") as server:
            assert get(server.address, "/livez")[0] == 200
            logging.getLogger("uvicorn.access").info("a request")
            logging.getLogger("uvicorn.error").info("a start")
        assert [one.message for one in caplog.records if one.name.startswith("uvicorn")] == ["a request", "a start"]

    def test_the_oldest_idle_connections_are_closed_at_the_connection_limit(self) -> None:
        with MemoryCluster() as cluster, tauraft.http.serve(cluster, "127.0.0.1:0") as server, ExitStack() as stack:
            host, _, port = server.address.partition(":")
            opened = [
                stack.enter_context(socket.create_connection((host, int(port)))) for _ in range(MOST_CONNECTIONS + 20)
            ]
            assert get(server.address, "/livez") == (200, "alive\n")
            for one in opened[:20]:
                one.settimeout(PATIENCE_S)
                with suppress(ConnectionResetError):
                    assert one.recv(1) == b"", "the oldest are closed"
            opened[-1].sendall(b"GET /livez HTTP/1.1\r\nHost: node\r\n\r\n")
            assert b"200 OK" in opened[-1].recv(100)

    def test_health_checks_are_answered_while_many_requests_wait_for_a_leader(self) -> None:
        with WithoutLeader() as cluster, tauraft.http.serve(cluster, "127.0.0.1:0") as server, ExitStack() as stack:
            host, _, port = server.address.partition(":")
            stack.callback(cluster.found.set)
            for _ in range(60):
                one = stack.enter_context(socket.create_connection((host, int(port))))
                one.sendall(b"POST /console/enter HTTP/1.1\r\nHost: node\r\nContent-Length: 12\r\n\r\ncode=guessed")
            assert [get(server.address, path)[0] for path in ("/livez", "/readyz", "/console/locks")] == [200, 200, 401]

    def test_livez_readyz_and_metrics_follow_the_clusters_lifecycle(self) -> None:
        cluster = MemoryCluster()
        with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
            status, why = get(server.address, "/livez")
            assert (status, "not started" in why) == (503, True)
            with cluster:
                assert get(server.address, "/livez") == (200, "alive\n")
                assert get(server.address, "/readyz") == (200, "ready\n")
                cluster.queue("mail").put(b"hello")
                status, text = get(server.address, "/metrics")
                assert (status, value_of(text, "tauraft_is_leader")) == (200, 1)
                assert 'tauraft_queue_items{namespace="/raft/test",queue="mail",state="ready"} 1\n' in text
            assert get(server.address, "/readyz")[0] == 503
        with pytest.raises(ConnectionRefusedError):
            get(server.address, "/livez")

    @pytest.mark.parametrize("is_async", [False, True])
    def test_an_application_is_alive_but_not_ready_while_its_start_waits_for_a_quorum(
        self, tmp_path: Path, is_async: bool
    ) -> None:
        kind = tauraft.AsyncCluster if is_async else tauraft.Cluster
        cluster = kind(NAMESPACE, data_dir=tmp_path, discovery=[], expect=3)

        async def story() -> None:
            async with anyio.create_task_group() as tasks:
                if is_async:
                    tasks.start_soon(cluster.start)
                else:
                    tasks.start_soon(anyio.to_thread.run_sync, start_until_closed)
                await anyio.to_thread.run_sync(
                    lambda: wait_until(lambda: answers(server.address, "/livez") == 200, "/livez answers", timeout_s=60)
                )
                assert await anyio.to_thread.run_sync(answers, server.address, "/readyz") == 503
                if not is_async:
                    cluster.close()
                tasks.cancel_scope.cancel()

        def start_until_closed() -> None:
            with suppress(tauraft.Shutdown):
                cluster.start(PATIENCE_S)

        with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
            anyio.run(story)

    def test_check_thread_raises_while_the_engine_thread_is_blocked(self) -> None:
        goes_on = threading.Event()
        with tauraft.Cluster(NAMESPACE, storage="memory") as cluster:
            cluster.check_thread()
            cluster._caller.engine.post(lambda _: goes_on.wait(PATIENCE_S), None)
            try:
                with pytest.raises(tauraft.Unavailable, match=r"did not respond within 0\.2 s"):
                    cluster.check_thread(timeout=0.2)
            finally:
                goes_on.set()
            cluster.check_thread(timeout=PATIENCE_S)

    def test_a_post_to_metrics_is_405_and_an_unknown_path_is_404(self) -> None:
        with MemoryCluster() as cluster, tauraft.http.serve(cluster, "127.0.0.1:0") as server:
            assert get(server.address, "/metrics", "POST")[0] == 405
            assert get(server.address, "/kv")[0] == 404

    def test_an_async_cluster_is_served_too(self) -> None:
        async def story() -> None:
            async with tauraft.AsyncCluster(NAMESPACE, storage="memory") as cluster:
                with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
                    found = await anyio.to_thread.run_sync(get, server.address, "/readyz")
                    assert found == (200, "ready\n")

        anyio.run(story)

    @pytest.mark.parametrize("address", ["8080", "127.0.0.1", "127.0.0.1:http", "203.0.113.1:80", "nowhere.invalid:80"])
    def test_an_address_that_cannot_be_used_is_refused(self, address: str) -> None:
        with pytest.raises(tauraft.InvalidOption, match="cannot be used"):
            tauraft.http.serve(MemoryCluster(), address)

    def test_serve_without_the_http_extra_says_what_to_install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.delitem(sys.modules, "tauraft.http.server", raising=False)
        monkeypatch.setitem(sys.modules, "uvicorn", None)
        with pytest.raises(ModuleNotFoundError, match=r'"\.\[http\]"` in .* source tree, or .*\[http\] @ git\+URL'):
            tauraft.http.serve(MemoryCluster())


def answers(address: str, path: str) -> int:
    try:
        return get(address, path)[0]
    except OSError:
        return 0


@pytest.mark.slow
def test_metrics_and_readyz_reflect_a_killed_leader_and_a_lost_quorum(nodes: Nodes) -> None:
    first = nodes.start("1", "--expect", "3")
    wait_until(lambda: answers(first, "/livez") == 200, "it serves before it is ready", timeout_s=60)
    assert "is starting" in get(first, "/readyz")[1]
    others = [nodes.start(name, "--expect", "3") for name in ("2", "3")]
    everyone = [first, *others]
    assert [nodes.said(address)["http"] for address in everyone] == everyone

    def leaders() -> list[str]:
        return [one for one in nodes.running if value_of(get(one, "/metrics")[1], "tauraft_is_leader")]

    wait_until(lambda: all(answers(one, "/readyz") == 200 for one in everyone), "all are ready", timeout_s=60)
    wait_until(
        lambda: all(value_of(get(one, "/metrics")[1], "tauraft_failures_tolerated") == 1 for one in everyone),
        "one may fail",
        timeout_s=60,
    )
    (leader,) = leaders()
    wait_until(
        lambda: "tauraft_peer_round_trip_seconds{" in get(leader, "/metrics")[1],
        "heartbeats were answered",
        timeout_s=60,
    )
    nodes.kill(leader)
    wait_until(
        lambda: len(leaders()) == 1 and all(answers(one, "/readyz") == 200 for one in nodes.running),
        "another one leads",
        timeout_s=60,
    )
    (successor,) = leaders()
    text = get(successor, "/metrics")[1]
    assert value_of(text, "tauraft_leader_changes_total") >= 2
    assert value_of(text, "tauraft_failures_tolerated") == 0
    nodes.kill(successor)
    (last,) = nodes.running
    wait_until(lambda: get(last, "/readyz") == (503, "not ready: no leader is known\n"), "it is alone", timeout_s=60)
    assert answers(last, "/livez") == 200


@pytest.mark.slow
def test_systemd_gets_ready_watchdog_and_stopping_notifications(nodes: Nodes, tmp_path: Path) -> None:
    path = f"{tmp_path}/notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(path)
        systemd.settimeout(PATIENCE_S)
        address = nodes.start("1", NOTIFY_SOCKET=path, WATCHDOG_USEC="300000")
        assert [systemd.recv(100) for _ in range(3)] == [b"READY=1", b"WATCHDOG=1", b"WATCHDOG=1"]
        process = nodes.running[address]
        process.send_signal(signal.SIGTERM)
        while (said := systemd.recv(100)) == b"WATCHDOG=1":
            pass
        assert said == b"STOPPING=1"
        assert process.wait(PATIENCE_S) == 0

        nodes.start("1", NOTIFY_SOCKET=path)  # as after `systemctl restart`
        assert systemd.recv(100) == b"READY=1"


@pytest.mark.slow
def test_an_address_in_use_is_reported_before_the_node_starts(nodes: Nodes) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        done = run(nodes.command("1", "--http", address), text=True, timeout=PATIENCE_S, env=nodes.environment)
    assert done.returncode == 2
    error = json.loads(done.stderr)["error"]
    assert address in error["message"] and "in use" in error["message"]
    assert not (nodes.directory / "1").exists()


@pytest.mark.slow
def test_a_process_that_does_not_run_the_node_answers_readyz_at_once_while_it_starts(nodes: Nodes) -> None:
    """Every process is in this state until it has locked the data directory. A standby stays in it."""
    holder = nodes.start("1", "--expect", "3")
    wait_until(lambda: answers(holder, "/livez") == 200, "it serves", timeout_s=60)
    wait_until(lambda: "tauraft_loop_lag_seconds" in get(holder, "/metrics")[1], "it runs the node", timeout_s=60)
    standby = tauraft.Cluster(NAMESPACE, data_dir=nodes.directory / "1", preset="local", expect=3)

    def start_until_closed() -> None:
        with suppress(tauraft.Shutdown):
            standby.start()

    starter = threading.Thread(target=start_until_closed)
    with tauraft.http.serve(standby, "127.0.0.1:0") as server:
        starter.start()
        try:
            wait_until(lambda: standby.state == "standby", "it has found the directory locked", timeout_s=60)
            status, text = get(server.address, "/readyz")
        finally:
            standby.close()
            starter.join()
    assert (status, text) == (503, "not ready: the node is starting, or is waiting for other nodes to form a cluster\n")
