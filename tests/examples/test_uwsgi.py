"""Tests what docs/integrations/where-it-runs.md says about uWSGI, which forks its workers from C code. The real uWSGI is used."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import sysconfig
import time
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from tests.examples.uwsgi_support import why_not

pytestmark = pytest.mark.uwsgi

PATIENCE_S = 90.0
# If a thread of the master holds the GIL when uWSGI forks, the worker waits for the GIL forever, in uWSGI's own code.
# The tests therefore give the engine time to become idle, and restart a server that does not answer.
HANGS_S = 20.0
APPLICATION = """
import time
import tauraft

cluster = tauraft.Cluster("/raft/x", preset="local").start(60)
time.sleep(1)


def application(environ, start_response):
    start_response("200 OK", [])
    try:
        cluster.kv.put("k", b"v", timeout=10)
    except tauraft.ForkedProcess:
        return [b"forked"]
    return [b"done"]
"""


def free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port: int = free.getsockname()[1]
        return port


def start(directory: Path, port: int, *options: str, stderr: Any = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
    places = [*filter(None, sys.path), sysconfig.get_path("purelib")]
    ours = [place for place in places if "site-packages" in place or not place.startswith(sys.base_prefix)]
    command = [
        "uwsgi",
        "--plugin",
        "python3",
        "--http-socket",
        f"127.0.0.1:{port}",
        "--master",
        "--processes",
        "2",
        "--enable-threads",
    ]
    return subprocess.Popen(
        [*command, "--die-on-term", "--wsgi-file", "app.py", *options],
        cwd=directory,
        env={**os.environ, "TAURAFT_STATE_DIR": str(directory / "state"), "PYTHONPATH": os.pathsep.join(ours)},
        stderr=stderr,
        start_new_session=True,
    )


@pytest.mark.slow
@pytest.mark.skipif(bool(why_not()), reason=why_not())
@pytest.mark.parametrize(("options", "answer"), [((), b"forked"), (("--lazy-apps",), b"done")])
def test_a_preforked_worker_gets_a_fork_error_and_a_lazy_apps_worker_works(
    tmp_path: Path, options: tuple[str, ...], answer: bytes
) -> None:
    (tmp_path / "app.py").write_text(APPLICATION)
    answers = (first_answer(tmp_path, *options) for _ in range(4))
    assert next(filter(None, answers), None) == answer


def first_answer(directory: Path, *options: str) -> bytes | None:
    """Start uWSGI and return the body of its first response, or None if the request times out."""
    port = free_port()
    server = start(directory, port, *options)
    try:
        give_up = time.monotonic() + PATIENCE_S
        while True:
            connection = HTTPConnection("127.0.0.1", port, timeout=HANGS_S)
            try:
                connection.request("GET", "/")
                return connection.getresponse().read()
            except TimeoutError:
                return None
            except ConnectionError:  # the server is not listening yet
                assert time.monotonic() < give_up
                time.sleep(0.1)
            finally:
                connection.close()
    finally:
        os.killpg(server.pid, signal.SIGKILL)  # this also kills the workers
        server.wait()


WORKING = """
import hmac, time
import tauraft

cluster = tauraft.Cluster("/raft/x", preset="local")


def note(word):
    with open("done", "a") as done:
        print(word, file=done)


@cluster.cron("@every 1s", name="report", run_on="any")
def report(tick):
    note("begun")
    time.sleep(0.5)
    hmac.digest(b"key", b"text", "sha256")
    note("ended")


cluster.start()


def application(environ, start_response):
    start_response("200 OK", [])
    return [b"done"]
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(bool(why_not()), reason=why_not())
def test_a_terminated_worker_finishes_its_work_before_openssl_is_unloaded(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(WORKING)
    done, log = tmp_path / "done", tmp_path / "log"
    with log.open("wb") as output:
        server = start(tmp_path, free_port(), "--lazy-apps", stderr=output)
    try:
        give_up = time.monotonic() + 3 * PATIENCE_S
        # A worker that is told to exit while it loads the application keeps running for a minute.
        while (
            log.read_text().count(" ready in ") < 2 or not done.exists() or done.read_text().split()[-1:] != ["begun"]
        ):
            assert time.monotonic() < give_up, log.read_text()
            time.sleep(0.01)
        server.terminate()
        server.wait(PATIENCE_S)
        words = done.read_text().split()
        assert words == ["begun", "ended"] * (len(words) // 2) and "Segmentation" not in log.read_text(), (
            log.read_text()
        )
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
