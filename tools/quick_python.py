"""Starts Python processes for tests quickly, by forking a process that has already imported tauraft.

Each start saves 0.5 to 1 second of processor time. For commands that begin with ``sys.executable``, ``QuickPython``
replaces ``subprocess.Popen``, and ``run`` replaces ``subprocess.run``. The new process is a real child of the test
process, so it can be waited for, stopped and killed as usual. If ``PYTHONPATH`` names another source tree of tauraft,
the child uses that tree.

Where forking is not possible, an ordinary process is started. Examples are systems other than Linux, and commands with
interpreter options.

The fork server forks twice, and the intermediate process exits. The kernel then reparents the
orphan to the nearest ancestor that is a subreaper (``PR_SET_CHILD_SUBREAPER``). The test process makes itself a
subreaper for just that moment.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
PR_SET_CHILD_SUBREAPER = 36
PRELOADED = (
    "tauraft.cli.main", "tauraft.cli.commands.up", "tauraft.cli.commands.cluster",
    "tauraft_plugins.kv.cli", "tauraft_plugins.locks.cli", "tauraft_plugins.queues.cli",
    "tauraft.facade._blocking.cluster", "tauraft.facade.cluster", "tauraft.node.host", "tauraft.node.namespace",
    "tauraft.transport.libp2p.transport", "tauraft.server.sql.recorder", "tauraft.node.participant",
    "tauraft.cli.up", "tauraft.cli.cluster", "tauraft.sql.recorder",  # their paths in releases up to 0.9.0
    *sorted(f"tauraft_plugins.{file.parent.name}" for file in ROOT.glob("plugins/tauraft_plugins/*/__init__.py")),
    "tauraft_integrations.windows", "tauraft_integrations.znodes",
)  # fmt: skip


class _ForkServer:
    """A process that has imported the modules ``preloaded``, and forks a child for each job."""

    def __init__(self, other_trees: str, preloaded: Sequence[str]) -> None:
        self.lock = threading.Lock()
        self.owner = os.getpid()
        self._here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        paths = [str(ROOT / folder) for folder in ("", "plugins", "primitives", "integrations")]
        paths = [other_trees] if other_trees else [*paths, os.environ.get("PYTHONPATH", "")]
        with there:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tools.quick_python", str(there.fileno()), *preloaded],
                pass_fds=[there.fileno()],
                cwd=ROOT,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))},
            )
        assert self._here.recv(16) == b"ready"
        atexit.register(self.end)

    def end(self) -> None:
        if self.owner == os.getpid():
            self._here.shutdown(socket.SHUT_RDWR)  # close() is not enough if a forked child shares the socket
            self._here.close()
            self._process.wait()

    def start_child(self, job: dict[str, Any], streams: Sequence[int]) -> int:
        """Start a child that runs ``job`` with ``streams`` as its standard streams, and return its pid."""
        prctl = ctypes.CDLL(None, use_errno=True).prctl
        with self.lock:
            prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._here, [json.dumps(job).encode()], streams)
                pid = int(self._here.recv(32))
                assert self._here.recv(16) == b"orphaned"
                return pid
            finally:
                prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


# Keyed by the PYTHONPATH of another source tree, or by "" for this tree, and by the preloaded modules.
_fork_servers: dict[tuple[str, tuple[str, ...]], _ForkServer] = {}
_fork_servers_lock = threading.Lock()


def _fork_server_for(other_trees: str, preloaded: tuple[str, ...]) -> _ForkServer:
    with _fork_servers_lock:
        server = _fork_servers.get((other_trees, preloaded))
        if server is None or server.owner != os.getpid():
            server = _fork_servers[other_trees, preloaded] = _ForkServer(other_trees, preloaded)
        return server


class QuickPython(subprocess.Popen[Any]):
    """A ``Popen`` that gets its Python process from the fork server when possible.

    ``place`` is a module name followed by arguments. The new process calls that module's ``enter`` function with those
    arguments before it runs the command. ``preloaded`` names the modules that the fork server has already imported.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        place: Sequence[str] = (),
        preloaded: tuple[str, ...] = PRELOADED,
        **options: Any,
    ) -> None:
        self._place = place
        self._preloaded = preloaded
        super().__init__(arguments, **options)

    def _execute_child(
        self, args: Any, executable: Any, preexec_fn: Any, close_fds: Any, pass_fds: Any, cwd: Any, env: Any,
        startupinfo: Any, creationflags: Any, shell: Any, p2cread: int, p2cwrite: int, c2pread: int, c2pwrite: int,
        errread: int, errwrite: int, *rest: Any,
    ) -> None:  # fmt: skip
        arguments = [str(one) for one in args] if not isinstance(args, str | bytes) else []
        environment = dict(os.environ if env is None else env)
        can_fork = (
            sys.platform == "linux"
            and arguments[:1] == [sys.executable]
            and (arguments[1:2] == ["-m"] or not arguments[1].startswith("-"))
            and not {"PYTHONHASHSEED", "PYTHONDEVMODE", "PYTHONWARNINGS"} & set(environment)
            and not (pass_fds or preexec_fn or shell)
        )
        job = {
            "arguments": arguments[1:], "environment": environment, "directory": os.fspath(cwd or os.getcwd()),
            "is_leader": bool(rest[5]), "place": self._place,
        }  # fmt: skip
        if not can_fork:
            if self._place:
                args = [arguments[0], "-m", "tools.quick_python", json.dumps(job | {"is_leader": False})]
            super()._execute_child(  # type: ignore[misc]
                args, executable, preexec_fn, close_fds, pass_fds, cwd, env, startupinfo, creationflags, shell, p2cread, p2cwrite,
                c2pread, c2pwrite, errread, errwrite, *rest,
            )  # fmt: skip
            return
        given = (p2cread, c2pwrite, errwrite)
        streams = [place if fd == -1 else fd for place, fd in enumerate(given)]
        path = environment.get("PYTHONPATH", "")
        self.pid = _fork_server_for(path if _has_another_tree(path) else "", self._preloaded).start_child(job, streams)
        self._child_created = True
        self._close_pipe_fds(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite)  # type: ignore[attr-defined]


def _has_another_tree(search_path: str) -> bool:
    return any(Path(path, "tauraft").is_dir() for path in search_path.split(os.pathsep) if path not in ("", str(ROOT)))


def run(arguments: Sequence[str], *, timeout: float, **options: Any) -> subprocess.CompletedProcess[Any]:
    """Run a command like ``subprocess.run``, and capture its output."""
    with QuickPython(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as process:
        try:
            out, errors = process.communicate(timeout=timeout)
        except BaseException:
            process.kill()
            raise
        return subprocess.CompletedProcess(arguments, process.returncode, out, errors)


def _wait_for_jobs(connection: socket.socket) -> dict[str, Any] | None:
    """Fork a child for each job received. Return the job in the child, and None in the server at the end."""
    while True:
        data, streams, _, _ = socket.recv_fds(connection, 1 << 20, 3)
        if not data:
            return None
        between = os.fork()
        if not between:
            pid = os.fork()
            if pid:
                connection.send(str(pid).encode())
                os._exit(0)
            connection.close()
            for place, fd in enumerate(streams):
                os.dup2(fd, place)
            for fd in set(streams) - {0, 1, 2}:
                os.close(fd)
            job: dict[str, Any] = json.loads(data)
            return job
        os.waitpid(between, 0)
        connection.send(b"orphaned")
        for fd in streams:
            os.close(fd)


def _do(job: dict[str, Any]) -> None:
    """Set up the job's environment, and run its module or script as a new interpreter would."""
    if job["is_leader"]:
        os.setsid()
    os.environ.clear()
    os.environ.update(job["environment"])
    time.tzset()
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    os.chdir(job["directory"])
    sys.path[:0] = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path not in sys.path]
    for module in ("tools", "tests"):
        sys.modules.pop(module, None)
    if job["place"]:
        module, *arguments = job["place"]
        importlib.import_module(module).enter(*arguments)
    first, *others = job["arguments"]
    if first == "-m":
        sys.argv = others
        sys.path.insert(0, os.getcwd())
        runpy.run_module(others[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = job["arguments"]
        sys.path.insert(0, os.path.dirname(os.path.abspath(first)))
        runpy.run_path(first, run_name="__main__")


def main() -> None:
    if sys.argv[1].startswith("{"):
        _do(json.loads(sys.argv[1]))
        return
    connection = socket.socket(fileno=int(sys.argv[1]))
    sys.path.remove(os.getcwd())
    for module in sys.argv[2:]:
        with suppress(ModuleNotFoundError):  # another source tree may not have this module
            __import__(module)
    if "tauraft" in sys.modules:
        with suppress(ModuleNotFoundError):  # plugins import their state machines lazily, so load them now
            has_moved = hasattr(import_module("tauraft.hookspecs"), "__path__")  # older releases run this too
            import_module("tauraft.hookspecs.plugin_finder" if has_moved else "tauraft.plugin_finder").find_plugins()
    gc.collect()
    gc.freeze()
    connection.send(b"ready")
    job = _wait_for_jobs(connection)
    if job is not None:
        _do(job)


if __name__ == "__main__":
    main()
