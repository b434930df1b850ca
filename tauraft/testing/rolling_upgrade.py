"""The steps of ``SimulatedCluster.upgrade``: restart a member with new plugins, and wait for their activation.

These functions run in the engine's thread, on simulated time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import trio

from tauraft.server.administration import report
from tauraft.server.replica import Replica
from tauraft.server.state_machine import TrialState, judge
from tauraft.simulator.world import SimulatedNode, World

TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.1
# When a member restarts, it asks the cluster to repeat a failed trial of an upgrade. The failure counts as final if no
# member has asked for this long.
RETRY_S: Final = 5.0


class UpgradeFailed(AssertionError):
    """A rolling upgrade of a ``SimulatedCluster`` did not complete. The cluster keeps running, so a test can go on.

    Attributes:
        reason: Why it failed, in the words that an operator would see.
        replica: The replica that could not rejoin, or None if the new version could not be activated.
    """

    def __init__(self, reason: str, replica: int | None = None) -> None:
        super().__init__(reason if replica is None else f"replica {replica} did not rejoin: {reason}")
        self.reason, self.replica = reason, replica


async def restart_with(node: SimulatedNode, plugins: Sequence[object]) -> None:
    """Restart ``node`` with ``plugins`` and wait until it has caught up. Raises ``UpgradeFailed``."""
    node.world.registry(plugins)  # if the plugins cannot be loaded, raise before the member is stopped
    await node.kill()
    node.plugins, node.stopped_by = plugins, None
    node.start()
    node.is_doomed = True  # if the node refuses to start, fail only the upgrade, not the whole simulation
    with trio.move_on_after(TIMEOUT_S):
        while node.is_running and not (
            node.replica and (node.replica.availability.missing_plugin or _has_rejoined(node.replica))
        ):
            await trio.sleep(POLL_S)
    node.is_doomed = False
    error = node.stopped_by if node.replica is None else node.replica.availability.missing_plugin
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if error is not None:
        raise UpgradeFailed(str(error), node.number) from error
    if node.replica is None or not _has_rejoined(node.replica):
        reason = f"it did not catch up within {TIMEOUT_S:g} s; check that it can reach a majority of the replicas"
        raise UpgradeFailed(reason, node.number)


def _has_rejoined(replica: Replica) -> bool:
    """Check that the replica is up to date, and that the cluster knows which plugins it has now."""
    row = replica.machine.system.replicas.get(replica.roster.me.peer_id)
    return (
        replica.maintenance.upgrades.caught_up_at >= 0
        and row is not None
        and row.supported == replica.maintenance.upkeep.announcement().supported
    )


async def wait_for_activation(world: World) -> None:
    """Wait until each plugin runs the newest version that every member has installed. Raises ``UpgradeFailed``."""
    installed = [
        {(name, version) for name, version, _ in world.registry(node.plugins).supported()} for node in world.nodes
    ]
    for name, version in dict(sorted(set.intersection(*installed))).items():
        await _wait_for_version(world, name, version)


async def _wait_for_version(world: World, name: str, version: int) -> None:
    failed_since: dict[int, float] = {}  # by the number of the trial
    progress = None
    with trio.move_on_after(TIMEOUT_S) as timeout:
        while not all(_runs(node.replica, name, version) for node in world.nodes if node.replica):
            leader = _leader_of(world)
            if leader and progress != (progress := _progress_of(leader, name)):
                timeout.deadline = trio.current_time() + TIMEOUT_S
            trial = None if leader is None else leader.machine.system.trials.get(name)
            if leader and trial and judge(trial, leader.raft.membership.voters) is TrialState.FAILED:
                since = failed_since.setdefault(trial.number, trio.current_time())
                if trio.current_time() - since > RETRY_S:
                    break
            await trio.sleep(POLL_S)
        else:
            return
    leader = _leader_of(world)
    warnings = ["the cluster has no leader"] if leader is None else report.warnings(leader)
    reasons = [warning for warning in warnings if name in warning]
    raise UpgradeFailed("; ".join(reasons or [f"{name} version {version} was not activated", *warnings]))


def _runs(replica: Replica, name: str, version: int) -> bool:
    return (active_version(replica, name) or 0) >= version and replica.machine.state.paused != name


def _progress_of(replica: Replica, name: str) -> object:
    """Return a value that changes as an upgrade advances. It covers all migrations, because they run one at a time."""
    return active_version(replica, name), list(replica.machine.system.migrations.values())


def _leader_of(world: World) -> Replica | None:
    return None if world.leader is None else world.leader.replica


def active_version(replica: Replica, name: str) -> int | None:
    row = replica.machine.system.manifest.get(name)
    return None if row is None else row.version
