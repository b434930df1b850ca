"""Tests real processes that hold the GIL, or rest at a breakpoint of debugpy."""

import json
import socket
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

import tauraft
from tauraft.cli.commands.debug import _collected
from tests.polling import wait_until

pytestmark = pytest.mark.slow

STALLING = """
import ctypes, sys, tauraft
with tauraft.Cluster("/raft/app", data_dir=sys.argv[1], expect=1, discovery=[], session_ttl=3) as cluster:
    with tauraft.Client("/raft/app", data_dir=sys.argv[1], session_ttl=20):
        hold = cluster.lock("x").acquire()
        input("ready\\n")
        ctypes.PyDLL(None).read(0, ctypes.create_string_buffer(1), 1)  # holds the GIL until the test writes
        try:
            hold.check()
        except tauraft.LockLost as error:
            input(f"{error}\\n")
"""

DEBUGGED = """
import sys, time, debugpy, trio, tauraft
from tauraft.engine.worker_threads import run_in_debuggable_thread, run_in_thread

def tick():
    while ticks:
        ticks.append(time.sleep(0.05))

def rest():
    before = len(ticks)
    debugpy.breakpoint()
    return len(ticks) - before

with tauraft.Cluster("/raft/app", data_dir=sys.argv[1], expect=1, discovery=[], session_ttl=3) as cluster:
    debugpy.listen(("127.0.0.1", int(sys.argv[2])), in_process_debug_adapter=True)
    print(flush=True)
    debugpy.wait_for_client()
    hold, engine, ticks = cluster.lock("x").acquire(), cluster._caller.engine, [None]
    engine.post(lambda _: engine.spawn(lambda: run_in_thread(tick), lambda *_: None), None)
    while len(ticks) < 2:
        time.sleep(0.01)
    print(trio.run(run_in_debuggable_thread, rest) > 20, hold.remaining() > 0, flush=True)
"""


@contextmanager
def running(tmp_path, program, *arguments):
    (tmp_path / "program.py").write_text(program)
    command = [sys.executable, tmp_path / "program.py", tmp_path / "node", *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as child:
        try:
            assert child.stdout.readline()
            yield child
        finally:
            child.kill()


@pytest.fixture(autouse=True)
def _own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))


def test_a_stalled_process_is_named_by_itself_by_its_neighbours_and_by_doctor(tmp_path):
    options = {"data_dir": tmp_path / "node", "session_ttl": 3, "label": "neighbour"}
    with running(tmp_path, STALLING) as child, tauraft.Client("/raft/app", **options) as client:
        hold = client.lock("y").acquire()
        child.stdin.write(b"\n")
        assert hold.lost.wait(30)
        silent = f"process {child.pid} on this host does not answer"
        with pytest.raises(tauraft.LockLost, match=silent):
            hold.check()
        with pytest.raises(tauraft.NoLeader, match=f"process {child.pid}, which holds .* does not answer"):
            tauraft.Client("/raft/app", **options).start(timeout=5)  # a stall of 5 s endangers a TTL of 20 s
        child.stdin.write(b"\n")
        assert b"this process was stalled for at least" in child.stdout.readline()
        expected = (silent, "held: this process was stalled", "a stall of about 10 s can cost")
        wait_until(lambda: all(one in str(client.examine().findings) for one in expected), "doctor knows")
        assert "neighbour" not in str(dict(_collected(client)))


def test_a_breakpoint_stops_neither_the_engine_nor_its_worker_threads(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    with running(tmp_path, DEBUGGED, str(address[1])) as child, socket.socket() as link, link.makefile("rb") as replies:
        wait_until(lambda: link.connect_ex(address) == 0, "the debugger listens", timeout_s=30)
        link.settimeout(30)

        def ask(command, until, **arguments):
            body = json.dumps({"seq": 1, "type": "request", "command": command, "arguments": arguments}).encode()
            link.sendall(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
            while True:
                reply = json.loads(replies.read(int(replies.readline().split()[1]) + 2))
                if until in (reply.get("command"), reply.get("event")):
                    return reply

        ask("initialize", "initialize", adapterID="test")
        ask("attach", "attach")
        thread = ask("configurationDone", "stopped")["body"]["threadId"]
        with closing(tauraft.Client("/raft/app", data_dir=tmp_path / "node").start(timeout=30)) as client:
            with pytest.raises(tauraft.WaitTimeout):
                client.lock("x").acquire(timeout=3.5)
            client.snapshot()
        ask("continue", "continue", threadId=thread)
        assert child.stdout.readline() == b"True True\n"
