"""Moves cron jobs from gunicorn's master to its workers.

The master must not run jobs. It reaps every child process, so a job's failed subprocess would report success, and each
new worker would share the connections that a job has opened. A worker therefore starts each cluster object with jobs
that was open in the master. The application may start it too, before or afterwards.
"""

from __future__ import annotations

import inspect
import logging
import os
import signal
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import Any, Final
from weakref import WeakKeyDictionary

from tauraft import errors
from tauraft.handle import AsyncBackgroundWork, BackgroundWork, Tasks

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread
# A start waits for a quorum. The site may not need one, so a new worker begins to serve after this time.
START_WAIT_S: Final = 5.0

_ARBITER: Final = "gunicorn.arbiter"
# The work that workers must start, with the id of the process that has last started it.
_started_in: Final[WeakKeyDictionary[AsyncBackgroundWork | BackgroundWork, int]] = WeakKeyDictionary()


def is_called_by_master() -> bool:
    """Return whether gunicorn's master is calling this code, to load the application, the configuration or a hook."""
    methods = [frame.f_code.co_name for frame in _frames_of(_ARBITER, "gunicorn.app.base")]
    # The master's children never return from a ``spawn_*`` method.
    return bool(methods) and not any(method.startswith("spawn_") for method in methods)


def has_become_master() -> bool:
    """Return whether this process is a running master, as a launcher is after it has started the cluster and gunicorn."""
    handler = signal.getsignal(signal.SIGTERM)
    if getattr(handler, "__module__", None) != _ARBITER:
        return False
    # A new worker still has the master's handler while its ``post_fork`` hook runs.
    return getattr(getattr(handler, "__self__", None), "pid", None) == os.getpid()


def start_in_workers(work: AsyncBackgroundWork | BackgroundWork) -> None:
    """Have each gunicorn worker that this process forks start the cluster object of ``work``, if it is still open."""
    _started_in[work] = os.getpid()


def _frames_of(*modules: str) -> Iterator[FrameType]:
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return (frame for frame in frames if frame.f_globals.get("__name__") in modules)


def _after_fork() -> None:
    """Extend the hook ``post_worker_init`` if this is a new worker.

    A start at the fork would be too early: the worker has yet to drop its privileges and to run ``post_fork``.
    """
    for frame in _frames_of(_ARBITER) if _started_in else ():
        # A worker's own child has this frame too, but another parent.
        if frame.f_code.co_name == "spawn_worker" and frame.f_locals["self"].pid == os.getppid():
            settings = frame.f_locals["self"].cfg
            settings.set("post_worker_init", _followed_by_start(settings.post_worker_init))
            for cluster in _left_open():
                cluster._share_start(partial(_is_serving, frame.f_locals["worker"]))


def _is_serving(worker: Any) -> bool:
    """Return whether ``worker`` still listens. An ASGI server closes its sockets before it ends the lifespan."""
    return any((sock := listener.sock) is not None and sock.fileno() >= 0 for listener in worker.sockets)


def _close_and_terminate(clusters: list[Any], number: int, frame: FrameType | None) -> None:
    """Wait for the running jobs, and then let the signal end the process.

    An ordinary exit would also wait for the application's threads, and run the exit handlers of the master.
    """
    signal.signal(number, lambda number, frame: None)  # the master repeats the signal during a reload
    try:
        for cluster in clusters:
            cluster.close()
    finally:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _left_open() -> list[Any]:
    """Return the cluster objects with jobs that were open in the master, and whose jobs this worker has not started."""
    inherited = [work for work, process in list(_started_in.items()) if process != os.getpid()]
    return [work.holder for work in inherited if not work.tasks.is_closed]


def _followed_by_start(hook: Callable[[Any], object]) -> Callable[[Any], None]:
    def post_worker_init(worker: Any) -> None:
        inherited = [cluster for cluster in _left_open() if not inspect.iscoroutinefunction(cluster.close)]
        hook(worker)
        # Once uvicorn has stopped, it passes the signal on to the earlier handler. The default one would kill the jobs.
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            signal.signal(signal.SIGTERM, partial(_close_and_terminate, inherited))
        for cluster in _left_open():
            _start(cluster)

    return post_worker_init


def _start(cluster: Any) -> None:
    if inspect.iscoroutinefunction(cluster.start):
        raise errors.ForkedProcess(
            f"gunicorn's master has started {cluster!r} and left it open, but a master cannot run cron jobs, and this "
            "worker has no event loop for them yet; start the object only in the application's lifespan"
        )
    failures: list[Exception] = []

    def start() -> None:
        try:
            cluster.start()
        except errors.AlreadyClosed:
            pass  # the worker is exiting
        except Exception as error:
            logger.error("this worker runs no cron jobs, because it could not start %r: %s", cluster, error)
            error.add_note(
                "Each gunicorn worker starts this object, because the master has started it and cannot run its cron "
                "jobs. If the workers run as another user, start it only in the hook post_worker_init."
            )
            failures.append(error)

    tasks = Tasks()
    tasks.start(start)
    tasks.wait(START_WAIT_S)
    if failures:
        raise failures[0]
    if tasks.count:
        logger.warning("this worker begins to serve requests, although %r is still starting", cluster)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
