"""Records whether this process was started for one run of a job, and so must not take work of its own (SAFETY 87).

A spawned job also gets *routes*, which name the socket directory of each member that its parent has open. They are in
the environment, so that they reach the processes that the job starts. They contain no secret.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final, Protocol
from weakref import WeakValueDictionary

VARIABLE: Final = "_TAURAFT_JOB"  # every version of tauraft refuses an unknown variable that begins with TAURAFT_


class Member(Protocol):
    def _routes_for_job(self) -> AbstractContextManager[Mapping[str, str]]: ...


members: Final[WeakValueDictionary[int, Member]] = WeakValueDictionary()  # this process's ``Cluster`` objects, by id
routes: Final[Mapping[str, str] | None] = json.loads(os.environ.get(VARIABLE) or "null")
is_spawned_job: Final = routes is not None
starting: Final = threading.RLock()  # held while a cluster object starts at its first use
is_forked_job = False
is_importing = False  # whether a spawned job is still importing its function


def is_job() -> bool:
    """Return whether this process belongs to a run, and so ends with that run."""
    return is_forked_job or is_spawned_job


@contextmanager
def environment_for_job() -> Iterator[dict[str, str]]:
    """Provide the environment of a spawned job, whose routes work until the block ends."""
    with ExitStack() as stack:
        found = dict(routes or {})
        for reference in members.valuerefs():
            if (member := reference()) is not None:
                found |= stack.enter_context(member._routes_for_job())
        yield {**os.environ, VARIABLE: json.dumps(found)}
