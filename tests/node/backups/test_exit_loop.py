"""Tests the loop that serves fsspec's async backends while the interpreter exits."""

import subprocess
import sys

import pytest

# tauraft's exit handler is registered first too, so it runs after fsspec's has stopped its thread.
PROGRAM = """
import asyncio, atexit, time

@atexit.register
def back_up():
    from tauraft.node.backups.exit_loop import exit_loop

    time.sleep(0.1)  # lets the system free the id of fsspec's thread
    for _ in range(2):
        print(fsspec.asyn.sync(exit_loop(), asyncio.sleep, 0, "written"))

import fsspec.asyn
fsspec.asyn.get_loop()
"""


@pytest.mark.dependency_internals
def test_fsspec_accepts_the_loop_after_it_has_stopped_its_own_thread() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("written\n" * 2, "")
