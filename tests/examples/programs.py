"""Runs real programs in their own directory, without the environment variables that the test suite sets."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def environment(directory: Path, **variables: str) -> dict[str, str]:
    ours = {name: value for name, value in os.environ.items() if not name.startswith(("TAURAFT_", "PYTEST_"))}
    paths = os.pathsep.join([str(directory), *filter(None, sys.path)])
    return ours | {
        "TAURAFT_STATE_DIR": str(directory / "state"), "TAURAFT_PRESET": "local", "HOME": str(directory), "PYTHONPATH": paths, **variables
    }  # fmt: skip


@contextmanager
def running(directory: Path, *command: object, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a program, and kill its process group when the block exits.

    If the block fails, print the program's output.
    """
    log = directory / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            [str(word) for word in command],
            cwd=directory,
            env=environment(directory, **variables),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield process
    except BaseException:
        print(log.read_text(errors="replace"))
        raise
    finally:
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        process.wait()
