"""Finds the public methods of the handles, and lists those that the steps of a dense run need not call.

The sync handles are generated from the async ones, so only the async ones count.
"""

from __future__ import annotations

import ast
import pkgutil
from collections.abc import Iterable
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import tauraft_primitives
from tauraft.handle import AsyncWatch
from tauraft_primitives.cron.handle import AsyncTick
from tests.simulator.chaos.reach import Mechanism

# Each key is the reason why no dense run has to call these methods.
NOT_CALLED: Final[dict[str, tuple[str, ...]]] = {
    "The method is abstract.": ("AsyncAcquirable.acquire",),
    "The programs of the ordinary runs call the method (cron_jobs.py).": (
        "AsyncSchedules.put", "AsyncSchedules.update", "AsyncSchedules.pause", "AsyncSchedules.resume",
        "AsyncSchedules.trigger", "AsyncSchedules.cancel", "AsyncSchedules.delete",
    ),
    "The method only reports state, through the same kind of request as methods that are called.": (
        "AsyncSchedules.get", "AsyncSchedules.list", "AsyncQueue.get", "AsyncQueue.peek",
        "AsyncCyclicBarrier.info", "AsyncDoubleBarrier.info",
    ),
    "The subject calls the method in its final check, after the calls have been counted.": (
        "AsyncQueue.pop", "AsyncQueue.len", "AsyncQueue.dead", "AsyncKV.keys", "AsyncKV.count", "AsyncSchedules.next",
        "AsyncRateLimit.info",
    ),
    "The method is a thin wrapper around one that is called.": (
        "AsyncQueue.push", "AsyncFenced.query", "AsyncFenced.transaction", "AsyncFenced.watch",
    ),
    "The method discards or changes state on purpose, so the run could not tell its effect from a bug.": (
        "AsyncQueue.purge", "AsyncQueue.delete", "AsyncQueue.pause", "AsyncQueue.resume", "AsyncSchedules.prune",
        "AsyncIds.forget", "AsyncRateLimit.retune", "AsyncGate.close", "AsyncLatch.reset", "AsyncCyclicBarrier.reset",
        "AsyncCyclicBarrier.abort", "AsyncOnce.forget", "AsyncCounter.reset",
    ),
    "The method ends a watch during a fault, whereas the run checks that watches outlast faults.": (
        "AsyncWatch.require_leader",
    ),
    "The handle needs a cluster object with a node of its own, and the simulated programs are clients.": (
        "AsyncRaftLeadership.run", "AsyncRaftLeadership.leader", "AsyncRaftLeadership.info",
        "AsyncRaftLeadership.observe",
    ),
}  # fmt: skip
# The runs reach these methods through other methods, so their source does not name them.
CALLED_INDIRECTLY: Final = frozenset({"AsyncWatch.map", "AsyncHold.reenter", "AsyncIds.reserve", "AsyncLease.grant"})


def all_handles() -> list[type]:
    """Return the public classes of each primitive's ``handle`` module, and the shared classes that they hand out."""
    modules = pkgutil.iter_modules(tauraft_primitives.__path__)
    names = [f"tauraft_primitives.{one.name}.handle" for one in modules if one.ispkg]
    found: list[type] = [AsyncWatch, AsyncTick]
    for module in filter(find_spec, ("tauraft.holds", *names)):
        public = [one for name, one in vars(import_module(module)).items() if not name.startswith("_")]
        found += [one for one in public if isinstance(one, type) and one.__module__ == module]
    return found


def public_methods(handles: Iterable[type]) -> list[Mechanism]:
    """Return the public methods that ``handles`` define, in the form in which ``reach.counting`` counts their calls."""
    return [
        Mechanism(f"{handle.__name__}.{name}", handle, name)
        for handle in handles
        for name in vars(handle)
        if not name.startswith("_") and callable(getattr(handle, name))
    ]


def required_methods(handles: Iterable[type]) -> list[Mechanism]:
    return [one for one in public_methods(handles) if not any(one.name in names for names in NOT_CALLED.values())]


def never_named(handles: Iterable[type]) -> list[str]:
    """Return the required methods whose names occur in no run's source, which shows a missing call without playing.

    Only playing finds a missing call of a method that shares its name with another.
    """
    trees = [ast.parse(path.read_text(encoding="utf-8")) for path in Path(__file__).parent.glob("*.py")]
    named = {node.attr for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    return [one.name for one in required_methods(handles) if one.function not in named]
