"""Attaches the checkers of each step to every simulated replica that this process opens.

``durability`` checks the writes, messages and commits. ``hold_tables`` and ``snapshots`` check the state after each
entry. ``reads`` checks a leader's pending reads, and ``stopped`` the role of a replica that applies nothing.
``low_levels`` checks what a leader proposes before it has raised the level. They draw no
random number and take no simulated time, so a seed has the same course with and without them.

A replica is simulated if it has a ``SimulatedClock``. That covers ``run_world``, ``SimulatedCluster``, the orchestrator's
pods and the hosts of ``two_clusters``. ``tests/conftest.py`` calls ``check_simulated_replicas`` for all tests.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import trio

from tauraft.core.roles.leader import Leader
from tauraft.server.replica import Replica
from tauraft.simulator.clock import SimulatedClock, WorldTime
from tauraft.storage.memory_file_system import MemoryFileSystem
from tests.simulator.chaos.checkers.durability import Durability, Replication, note_damage
from tests.simulator.chaos.checkers.hold_tables import HoldTables
from tests.simulator.chaos.checkers.low_levels import check_appended
from tests.simulator.chaos.checkers.reads import check_pending_reads
from tests.simulator.chaos.checkers.snapshots import Results, SnapshotReader
from tests.simulator.chaos.checkers.stopped import check_stopped


@cache
def check_simulated_replicas() -> None:
    """Check the simulated replicas that are opened from now on. Further calls do nothing."""
    _after(Replica, "__init__", lambda _, replica, *parts, **options: attach_checkers(replica))
    _after(Leader, "_advance_commit", _check_commit)
    _after(MemoryFileSystem, "flip", lambda _, files, path, *place, **options: note_damage(files, path))


class _Cluster:
    """What the checkers know about one cluster. ``newest`` is the term and index of the last entry that was applied."""

    def __init__(self) -> None:
        self.replication, self.holds, self.results = Replication(), HoldTables(), Results()
        self.newest = 0, 0


_CLUSTERS: Final = trio.lowlevel.RunVar[defaultdict[tuple[str, bytes], _Cluster]]("clusters")


def attach_checkers(replica: Any) -> None:
    if not isinstance(replica.clock, SimulatedClock):
        return
    _CLUSTERS.set(_CLUSTERS.get(defaultdict(_Cluster)))
    cluster, machine = _CLUSTERS.get()[replica.roster.namespace, replica.roster.cluster_id], replica.machine
    durability, reader = Durability(replica, cluster.replication), SnapshotReader(machine, replica.maintenance.trials)

    def applied(result: Any, *arguments: object) -> None:
        reader.go_on()
        if machine.receipts.difference is not None:
            return  # the replica knows that its state is wrong, and does not serve it
        cluster.results.compare(machine, result[0])
        # The other replicas reach the same state, so only the first one pays for these checks.
        if (machine.applied_term, machine.applied_index) > cluster.newest:
            cluster.newest = machine.applied_term, machine.applied_index
            cluster.holds.after_entry(machine)
            reader.begin_if_due()

    replica.raft.durability_checker = durability
    _after(replica.log.store, "append", lambda _, *written: durability.appended(*written))
    _after(replica.log.store, "reset_at", lambda _, *written: durability.reset(*written))
    _after(replica.log.store, "compact_prefix", lambda *_: durability.rehearse_power_cut())
    _after(replica.output._outbox, "send", lambda _, messages: durability.sent(messages))
    _after(replica.proposer, "_append", lambda _, batch: check_appended(replica, batch))
    _after(machine, "apply", applied)
    _after(replica.roster, "note_leader", lambda *_: check_stopped(replica))  # after each change of role
    _after(replica.applying, "stop", lambda *_: check_stopped(replica))
    for event in ("apply_membership", "tick"):
        _after(replica.raft, event, lambda *_: check_pending_reads(replica.raft))


def _check_commit(has_advanced: bool, leader: Leader) -> None:
    if has_advanced and (durability := getattr(leader._raft, "durability_checker", None)):
        durability.committed()


def _after(owner: Any, name: str, check: Callable[..., None]) -> None:
    """Pass the result and the arguments of each call of a method to ``check``. ``owner`` is a class or one object."""

    def call_on_object(*arguments: Any, **options: Any) -> Any:
        return getattr(type(owner), name)(owner, *arguments, **options)  # a test may patch the class later

    method = getattr(owner, name) if isinstance(owner, type) else call_on_object

    def checked(*arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        try:
            check(result, *arguments, **options)
        except Exception as error:
            fail_the_story(error)
            raise
        return result

    setattr(owner, name, checked)


def fail_the_story(error: Exception) -> None:
    """Raise ``error`` in the outermost nursery too, because a story may take a node's stop for the result of a fault."""

    async def fail() -> None:
        raise error

    if isinstance(trio.lowlevel.current_clock(), WorldTime):
        main = task = trio.lowlevel.current_task()
        while task.parent_nursery is not None:
            main, task = task, task.parent_nursery.parent_task
        main.child_nurseries[0].start_soon(fail)
    else:  # a ``SimulatedCluster`` stops, but its waiting caller may only see a timeout
        logging.getLogger(__name__).error("an invariant is broken: %r", error)
