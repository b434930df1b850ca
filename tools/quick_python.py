"""Starts Python processes for tests by forking one that has imported tauraft already: each saves half a second to a second of a processor.

``QuickPython`` is a ``subprocess.Popen``, and ``run`` is ``subprocess.run``, for commands that begin with ``sys.executable``. Such a process is
a true child of the test's: it has a pid of its own, is waited for, stopped and killed as any other. Where that is not possible (not on Linux, or
with options of the interpreter), an ordinary process is started. Where ``PYTHONPATH`` names another tree of tauraft, that one is imported.

How: the *nest*, a process that has imported them, forks twice and ends the process in between. The kernel gives the orphan to the nearest ancestor that
adopts such ones (``PR_SET_CHILD_SUBREAPER``), which the test process does for that moment only.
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
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module, metadata
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
PR_SET_CHILD_SUBREAPER = 36
PRELOADED = (
    "tauraft.cli.main", "tauraft.cli.up", "tauraft.cli.cluster",
    "tauraft_plugins.kv.cli", "tauraft_plugins.locks.cli", "tauraft_plugins.queues.cli",
    "tauraft.facade._blocking.cluster", "tauraft.facade.cluster", "tauraft.node.host", "tauraft.node.namespace",
    "tauraft.transport.libp2p.transport", "tauraft.sql.recorder",
    *(plugin.module for plugin in metadata.entry_points(group="tauraft")),
)  # fmt: skip


class _Nest:
    """The process that is forked."""

    def __init__(self, other_trees: str) -> None:
        self.lock = threading.Lock()
        self.owner = os.getpid()
        self._here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        paths = [str(ROOT / folder) for folder in ("", "plugins", "primitives", "integrations")]
        paths = [other_trees] if other_trees else [*paths, os.environ.get("PYTHONPATH", "")]
        with there:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tools.quick_python", str(there.fileno())],
                pass_fds=[there.fileno()],
                cwd=ROOT,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))},
            )
        assert self._here.recv(16) == b"ready"
        atexit.register(self.end)

    def end(self) -> None:
        if self.owner == os.getpid():
            self._here.shutdown(socket.SHUT_RDWR)  # a forked child may have it open, too
            self._here.close()
            self._process.wait()

    def hatch(self, job: dict[str, Any], streams: Sequence[int]) -> int:
        """Returns the pid of the new child."""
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


_nests: dict[str, _Nest] = {}  # by the search path of another tree; "": of this one
_nest_lock = threading.Lock()


def _nest_with(other_trees: str) -> _Nest:
    with _nest_lock:
        nest = _nests.get(other_trees)
        if nest is None or nest.owner != os.getpid():
            nest = _nests[other_trees] = _Nest(other_trees)
        return nest


class QuickPython(subprocess.Popen[Any]):
    """``place``: a module and arguments, for which its ``enter`` is called in the new process first."""

    def __init__(self, arguments: Sequence[str], *, place: Sequence[str] = (), **options: Any) -> None:
        self._place = place
        super().__init__(arguments, **options)

    def _execute_child(
        self, args: Any, executable: Any, preexec_fn: Any, close_fds: Any, pass_fds: Any, cwd: Any, env: Any,
        startupinfo: Any, creationflags: Any, shell: Any, p2cread: int, p2cwrite: int, c2pread: int, c2pwrite: int,
        errread: int, errwrite: int, *rest: Any,
    ) -> None:  # fmt: skip
        arguments = [str(one) for one in args] if not isinstance(args, str | bytes) else []
        environment = dict(os.environ if env is None else env)
        can_hatch = (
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
        if not can_hatch:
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
        self.pid = _nest_with(path if _has_another_tree(path) else "").hatch(job, streams)
        self._child_created = True
        self._close_pipe_fds(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite)  # type: ignore[attr-defined]


def _has_another_tree(search_path: str) -> bool:
    return any(Path(path, "tauraft").is_dir() for path in search_path.split(os.pathsep) if path not in ("", str(ROOT)))


def run(arguments: Sequence[str], *, timeout: float, **options: Any) -> subprocess.CompletedProcess[Any]:
    """As ``subprocess.run``, for a process whose output is taken."""
    with QuickPython(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as process:
        try:
            out, errors = process.communicate(timeout=timeout)
        except BaseException:
            process.kill()
            raise
        return subprocess.CompletedProcess(arguments, process.returncode, out, errors)


def _wait_for_jobs(way: socket.socket) -> dict[str, Any] | None:
    """Returns a job in the process that is to do it, and None in the nest when nobody needs it any more."""
    while True:
        data, streams, _, _ = socket.recv_fds(way, 1 << 20, 3)
        if not data:
            return None
        between = os.fork()
        if not between:
            pid = os.fork()
            if pid:
                way.send(str(pid).encode())
                os._exit(0)
            way.close()
            for place, fd in enumerate(streams):
                os.dup2(fd, place)
            for fd in set(streams) - {0, 1, 2}:
                os.close(fd)
            job: dict[str, Any] = json.loads(data)
            return job
        os.waitpid(between, 0)
        way.send(b"orphaned")
        for fd in streams:
            os.close(fd)


def _do(job: dict[str, Any]) -> None:
    """As a new interpreter would."""
    if job["is_leader"]:
        os.setsid()
    os.environ.clear()
    os.environ.update(job["environment"])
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
    way = socket.socket(fileno=int(sys.argv[1]))
    sys.path.remove(os.getcwd())
    for module in PRELOADED:
        with suppress(ModuleNotFoundError):  # another tree may lack it
            __import__(module)
    with suppress(ModuleNotFoundError):  # Plugins import their state machines only when they are asked for them.
        import_module("tauraft.plugin_finder").find_plugins()
    gc.collect()
    gc.freeze()
    way.send(b"ready")
    job = _wait_for_jobs(way)
    if job is not None:
        _do(job)


if __name__ == "__main__":
    main()
