"""Tests what docs/integrations/where-it-runs.md says about Django's runserver.

The parent process of runserver does not serve requests. It only restarts a child process after each code change.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

PATIENCE_S = 90.0
SETTINGS = "SECRET_KEY='x'; DEBUG=True; INSTALLED_APPS=['shop.Shop']; ROOT_URLCONF='conf'; urlpatterns=[]"
APPLICATION = """
import tauraft
from django.apps import AppConfig

cluster = tauraft.Cluster("/raft/x", preset="local")


@cluster.cron("@every 1s", name="report")
def report(tick):
    with open("ran", "a") as ran:
        print("VERSION", file=ran)


class Shop(AppConfig):
    name = "shop"

    def ready(self):
        cluster.start()
"""


@pytest.mark.slow
def test_cron_functions_run_only_in_the_serving_process_after_a_reload(tmp_path: Path) -> None:
    ran, log = tmp_path / "ran", tmp_path / "log"

    def save(version: str) -> None:
        (tmp_path / "shop.py").write_text(APPLICATION.replace("VERSION", version))

    def wait_for(version: str, count: int = 1) -> None:
        give_up = time.monotonic() + PATIENCE_S
        while not ran.exists() or ran.read_text().split().count(version) < count:
            assert time.monotonic() < give_up, log.read_text()
            time.sleep(0.1)

    (tmp_path / "conf.py").write_text(SETTINGS)
    save("old")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    with log.open("w") as said:
        server = subprocess.Popen(
            [sys.executable, "-m", "django", "runserver", f"127.0.0.1:{port}", "--settings=conf", "--pythonpath=."],
            cwd=tmp_path,
            env={**os.environ, "TAURAFT_STATE_DIR": str(tmp_path / "state")},
            stdout=said,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        wait_for("old")
        time.sleep(1.1)  # two changes within one second may get the same modification time
        save("new")
        wait_for("new", 4)
        after = ran.read_text().partition("new")[2].split()
        assert after and set(after) == {"new"}
    finally:
        os.killpg(server.pid, signal.SIGTERM)
        server.wait(PATIENCE_S)
