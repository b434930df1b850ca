"""Records whether this process was started for one run of a job, and so must not take work of its own (SAFETY 87).

A spawned job also gets *routes*, which name the socket directory of each member that its parent has open. They are in
the environment, so that they reach the processes that the job starts. They contain no secret.
"""

from __future__ import annotations

import inspect
import json
import os
import threading
import traceback
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final, Protocol
from weakref import WeakValueDictionary

from tauraft.engine.running_blocks import blocks_here

VARIABLE: Final = "_TAURAFT_JOB"  # every version of tauraft refuses an unknown variable that begins with TAURAFT_


class Member(Protocol):
    def _routes_for_job(self) -> AbstractContextManager[Mapping[str, str]]: ...


members: Final[WeakValueDictionary[int, Member]] = WeakValueDictionary()  # this process's ``Cluster`` objects, by id
routes: Final[Mapping[str, str] | None] = json.loads(os.environ.get(VARIABLE) or "null")
is_spawned_job: Final = routes is not None
starting: Final = threading.RLock()  # held while a cluster object starts at its first use
worker = 0  # the id of the process that calls the job's function
is_importing = False  # whether a spawned job is still importing its function
has_returned = False  # whether that function has ended
_threads_of_imports: Final[set[threading.Thread]] = set()


def obeys_guard() -> bool:
    """Return whether this process calls a job's function, and so leaves it to its parent to react to SIGTERM."""
    return worker == os.getpid()


def end_imports() -> None:
    """Record that a spawned job has imported its function, and which threads the imports have started."""
    global is_importing
    _threads_of_imports.update(threading.enumerate())
    is_importing = False


def would_abandon_work() -> bool:
    """Return whether the caller is a thread that a spawned job's imports have started, and that does not serve the job."""
    thread = threading.current_thread()
    if thread is threading.main_thread() or not (is_importing or thread in _threads_of_imports):
        return False
    # The function can hand work to such a thread: to an event loop, which gets its context, or to a pool.
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    is_in_pool = not {"concurrent.futures.thread", "multiprocessing.pool"}.isdisjoint(modules)
    return is_importing or not (is_in_pool or any(block.tenure.kind == "job" for block in blocks_here()))


@contextmanager
def environment_for_job() -> Iterator[dict[str, str]]:
    """Provide the environment of a spawned job, whose routes work until the block ends."""
    with ExitStack() as stack:
        found = dict(routes or {})
        for reference in members.valuerefs():
            if (member := reference()) is not None:
                found |= stack.enter_context(member._routes_for_job())
        yield {**os.environ, VARIABLE: json.dumps(found)}
