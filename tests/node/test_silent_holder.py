"""Tests what a new process is told while the process that runs its host's node accepts no connections."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest

import tauraft
from tauraft.client.evidence import Greetings
from tauraft.storage.data_dir import why_holder_is_silent
from tauraft.transport.local_socket import connect_local, short_path
from tauraft.transport.transport import PeerUnreachable
from tests.storage.data_directories import prepare

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows another process's descriptors")

NAMESPACE = "/raft/leak"
LEAK = """
import os, resource, select, sys
{}
resource.setrlimit(resource.RLIMIT_NOFILE, (128, 256))
def leak():
    try:
        while True:
            os.dup(0)
    except OSError:
        pass
leak()
print(flush=True)
while not select.select([0], [], [], 0.01)[0]:
    leak()
"""
LOCK = "import fcntl; f = open('lock', 'w'); fcntl.flock(f, fcntl.LOCK_EX); print(os.getpid(), file=f, flush=True)"


@contextmanager
def leaking(folder, setup):
    command = [sys.executable, "-c", LEAK.format(setup)]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def test_a_holder_without_descriptors_is_named_with_that_cause(tmp_path):
    with leaking(tmp_path, LOCK) as holder:
        reason = why_holder_is_silent(str(tmp_path))
    assert f"process {holder.pid}," in reason and "used up its file descriptors" in reason


async def test_a_silent_holder_is_still_named_when_its_backlog_is_full(tmp_path, nursery):
    directory = prepare(tmp_path)
    with ExitStack() as stack, short_path(directory.socket_path) as path:
        stack.callback(directory.close)
        assert directory.try_lock()
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(path)
        listener.listen(0)
        with suppress(BlockingIOError):
            while True:
                with socket.socket(socket.AF_UNIX) as earlier:
                    earlier.setblocking(False)
                    earlier.connect(path)
        greetings = Greetings(lambda: why_holder_is_silent(directory.path))
        with pytest.raises(PeerUnreachable), greetings.attempt():
            await connect_local(directory.socket_path, NAMESPACE, nursery)
    assert f"process {os.getpid()}," in greetings.reason and "used up" not in greetings.reason


@pytest.mark.soak
def test_a_leaking_client_does_not_block_its_host(tmp_path):
    setup = f"import tauraft; client = tauraft.Client({NAMESPACE!r}, data_dir='.'); client.start()"
    with (
        tauraft.Cluster(NAMESPACE, data_dir=tmp_path, discovery=[], expect=1),
        leaking(tmp_path, setup),
        tauraft.Client(NAMESPACE, data_dir=tmp_path) as client,
        client.lock("report") as hold,
    ):
        hold.verify()
