"""Runs a private PostgreSQL for soak tests. `.ci/run soak` installs it and its drivers, and the tests fail without them."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.polling import wait_until


@contextmanager
def running_postgres() -> Iterator[str]:
    """Start a server that listens only on a Unix socket, and return the socket's directory."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    assert initdb, "this test needs PostgreSQL's initdb on the PATH"
    programs, user = Path(initdb).resolve().parent, "nobody" if os.geteuid() == 0 else None  # it refuses to run as root
    with tempfile.TemporaryDirectory() as home:
        if user is not None:
            shutil.chown(home, user)
        create = [initdb, "-D", "data", "-U", "shop", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"]
        subprocess.run(create, cwd=home, user=user, check=True)
        serve = [programs / "postgres", "-D", "data", "-F", "-h", "", "-k", home, "-p", "5432"]
        with subprocess.Popen(serve, cwd=home, user=user) as server:
            try:
                ask = [programs / "pg_isready", "-h", home, "-p", "5432", "-U", "shop", "-d", "postgres"]
                wait_until(lambda: subprocess.run(ask).returncode == 0, "PostgreSQL is ready", timeout_s=60)
                yield home
            finally:
                server.send_signal(signal.SIGINT)
