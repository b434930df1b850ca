"""Plays one chaos run: starts a cluster and its clients, injects faults, heals them, and runs every checker.

``plans.py`` draws the options of a run from its seed. ``python -m tests.simulator.chaos SEED [--count N]`` plays runs
from the command line.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

import pytest
import trio

from tauraft.limits import MIB
from tauraft.records import dataclass
from tauraft.server.state_machine import MemoryRow
from tauraft.simulator.world import SeedFailed, World, run_world
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Info
from tests.released.old_members import imitate_old_members
from tests.simulator.chaos.automatic_backups import AutomaticBackups
from tests.simulator.chaos.checkers.cluster_time import checking_cluster_time
from tests.simulator.chaos.checkers.cron_log import CronLog
from tests.simulator.chaos.checkers.effects import checking_effects
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas
from tests.simulator.chaos.checkers.linearizability import check_linearizable
from tests.simulator.chaos.checkers.receipts import checking_receipts
from tests.simulator.chaos.cron_jobs import CronPrograms, check_callbacks
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.forced import members
from tests.simulator.chaos.forced.catalog import FORCED_PLANS
from tests.simulator.chaos.forced.script import ForcedPlan, Stage
from tests.simulator.chaos.frozen_nodes import can_spare_a_node, freeze_beside_a_holder
from tests.simulator.chaos.hazards import Hazards
from tests.simulator.chaos.hoarders import Hoarder
from tests.simulator.chaos.holders import DetachedCaller, hold_the_lock, leave_a_holder_behind
from tests.simulator.chaos.lock_delays import end_a_delay
from tests.simulator.chaos.mechanisms import MECHANISMS
from tests.simulator.chaos.migrations.callers import LedgerCallers
from tests.simulator.chaos.migrations.rollouts import FIRST_PACKAGE, Rollouts
from tests.simulator.chaos.name_shares import GreedyCaller
from tests.simulator.chaos.orchestrator import DRILLS_AND_MOVES, STEPS, Orchestrator
from tests.simulator.chaos.plans import AWKWARD, Plan, draw_plan
from tests.simulator.chaos.pods import assembling_pods
from tests.simulator.chaos.programs import containing_background_work
from tests.simulator.chaos.queue_workers import work_on_items
from tests.simulator.chaos.reach import counting
from tests.simulator.chaos.recoveries import LostMajority
from tests.simulator.chaos.replay.awkward_client import awkward_job
from tests.simulator.chaos.replay.awkward_plugin import Awkward
from tests.simulator.chaos.replay.logs import recording
from tests.simulator.chaos.replay.shadow import check_shadows
from tests.simulator.chaos.restores import Backup
from tests.simulator.chaos.revocations import end_a_session
from tests.simulator.chaos.revoked_tokens import revoke_a_token
from tests.simulator.chaos.scale import mix_loading, scaled_down
from tests.simulator.chaos.stopwatch import Stopwatch, TimeReaders
from tests.simulator.chaos.tally import RELEASES
from tests.simulator.chaos.unruly import FICKLE, Fickle, Unruly
from tests.simulator.chaos.workload import Work, Workload

PEACE_S = 60.0  # how soon after the last fault everything must work again
NEAR_ENTRIES = 30  # under load, a member counts as caught up if it is at most this many entries behind
ROUNDS: Final = 2


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run. ``trace`` is a digest of the history and the final state, and is the same for each
    replay.
    """

    acknowledged: int
    counted: int
    holds: int
    faults: tuple[str, ...]
    trace: str
    reached: Mapping[str, int]  # see ``reach.py``


def play(
    seed: int,
    *,
    rounds: int = ROUNDS,
    only: Sequence[str] = (),
    hazards: Sequence[str] | None = None,
    plan_name: str | None = None,
) -> Outcome:
    """Play one seed, and return its outcome.

    ``only`` restricts the nemesis to the named faults. ``hazards`` names the hazards to include. If it is None, the
    seed chooses them. ``plan_name`` selects a forced plan, which takes the place of the other options.

    A failure raises ``SeedFailed``, whose message includes the command that replays the run.
    """
    forced = None if plan_name is None else FORCED_PLANS[plan_name]
    plan = forced.plan if forced else draw_plan(seed, is_narrow=bool(only), hazards=hazards)
    if only and set(only) <= {*STEPS, *DRILLS_AND_MOVES}:
        plan = replace(plan, is_orchestrated=True, other_namespaces=0, think_s=3.0, heartbeat_s=0.2)
    draw = None if forced else Random(f"thresholds of {seed}")
    found: list[Outcome] = []
    workloads: list[Workload] = []
    cron_logs: list[CronLog] = []

    async def story(world: World) -> None:
        found.append(await _story(world, plan, rounds, only, workloads, forced, reached))

    check_simulated_replicas()
    lowered = scaled_down(
        draw,
        has_far_member="far_member" in plan.hazards,
        has_few_request_ids=plan.fills_a_share,
        has_small_pieces=plan.has_small_pieces,
        portion=plan.portion,
    )
    effects = checking_effects(stride=plan.effects_stride, diverging=[FICKLE])
    try:
        with lowered, containing_background_work(), checking_receipts(), effects, pytest.MonkeyPatch.context() as patch:
            if plan.is_at_level_7:
                imitate_old_members(patch)
            with checking_cluster_time(), recording() as logs, counting(MECHANISMS) as reached, assembling_pods():
                run_world(seed, story, replicas=plan.replicas)
            reached += check_shadows(logs, seed, cron_logs)
            check_callbacks(cron_logs, workloads)
    except SeedFailed as failed:
        options = [f" --rounds {rounds}" if rounds != ROUNDS else "", *(f" --only {name}" for name in only)]
        if hazards is not None:
            options += [f" --hazard {name}" for name in hazards or ("none",)]
        if forced:
            options = [f" --plan {forced.name}"]
        raise SeedFailed(
            f"{failed}\nthe same run: python -m tests.simulator.chaos {seed}{''.join(options)}"
        ) from failed.__cause__
    return replace(found[0], reached=reached)


async def _story(
    world: World,
    plan: Plan,
    rounds: int,
    only: Sequence[str],
    workloads: list[Workload],
    forced: ForcedPlan | None,
    reached: Counter[str],
) -> Outcome:
    """Play the run, and add its workloads to the empty list ``workloads``."""
    plugins = (Unruly, Fickle, Stopwatch, Awkward, *(forced.plugins if forced else ()))
    releases = [replace(release, plugins=(*release.plugins, *plugins)) for release in RELEASES]
    if plan.is_at_level_7:
        releases[:-2] = [replace(release, newest_level=7) for release in releases[:-2]]
    _configure(world, plan)
    kind = Orchestrator if plan.is_orchestrated else Nemesis
    package = FIRST_PACKAGE if plan.ledger_release else ()
    nemesis = kind(world, _fork(world), only, releases, plan.first_release, plan.favourites, package)
    rollouts = Rollouts(nemesis, _fork(world)) if plan.ledger_release else None
    backup: Backup | AutomaticBackups | LostMajority | None = None
    if plan.backs_up:
        backup = AutomaticBackups(world, _fork(world))
    elif plan.restores:
        backup = Backup(session_age_s=0.5 if plan.portion else 0)  # after a second, the session may be renewed
    elif plan.recovers and plan.replicas > 1:
        backup = LostMajority(world, _fork(world))
    world.start_all()
    stage = Stage(nemesis, rollouts, reached)
    if plan.loses_a_founder:
        await members.form_without_a_founder(stage)

    async def random_faults() -> None:
        if rollouts is not None:
            await rollouts.install(plan.ledger_release)
        before = world.random.randint(0, rounds) if plan.idle_spell else rounds
        await nemesis.torment(before)
        if plan.idle_spell is not None:
            await nemesis.idle(plan.idle_spell)
            await nemesis.torment(rounds - before)
        if rollouts is not None and plan.removes_old_classes:
            await nemesis.peace()
            with nemesis.resting():
                await rollouts.remove_old_classes()
            await nemesis.torment(1)
        if plan.freezes_nodes:
            await nemesis.peace()
            await _all_catch_up(world)
            if can_spare_a_node(world):
                node, is_killed = world.random.choice(world.nodes), world.random.random() < 0.5
                await freeze_beside_a_holder(node, _fork(world), is_killed=is_killed, workloads=workloads)

    workloads += _workloads(world, plan)
    faults = partial(stage.run, forced.steps) if forced else random_faults
    await _work(world, plan, nemesis, workloads, faults, rollouts, backup)
    if backup is not None:
        if rollouts is not None:
            await rollouts.begin_next_migration()
        old = (await world.wait_for_leader()).replica
        assert old is not None
        leave_a_holder_behind(workloads[0], old.machine.state.revision + 1)
        await backup.restore(world)
        await nemesis.admit_all()
        if isinstance(backup, AutomaticBackups | LostMajority):
            await backup.check_restored(world)
        restored = _workloads(world, plan)
        postponed = backup.postponed if isinstance(backup, Backup) else ()  # the others follow the end of the workload
        async with world.client() as client:
            await restored[0].continue_from(workloads[0], client, backup.began_s, backup.ended_s, postponed)
        check_linearizable(workloads[0].history)
        faults = partial(stage.run, forced.after_restore) if forced else partial(_torment_restored, nemesis, rollouts)
        await _work(world, plan, nemesis, restored, faults, rollouts)
        workloads += restored
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    machine, main = leader.replica.machine, workloads[0]
    histories = [workload.history.operations for workload in workloads]
    trace = hashlib.sha256(
        repr((histories, machine.tables.digest(), machine.state.revision, trio.current_time())).encode()
    )
    holds = main.exclusion.holds + main.checks.holds
    return Outcome(main.acknowledged, main.counted, holds, tuple(nemesis.done), trace.hexdigest(), {})


async def _torment_restored(nemesis: Nemesis, rollouts: Rollouts | None) -> None:
    """Inject faults into a restored cluster, and wait until it grants holds. Only the lock's users work meanwhile."""
    await nemesis.torment(1)
    await nemesis.peace()
    await nemesis.world.wait_for_leader()
    with nemesis.resting():
        if rollouts is not None:
            await rollouts.migrate_as_hold_off_ends()
        while any(node.replica and node.replica.machine.hold_off.ends_ns for node in nemesis.world.nodes):
            await trio.sleep(0.5)


def _fork(world: World) -> Random:
    return Random(world.random.getrandbits(64))


def _configure(world: World, plan: Plan) -> None:
    world.other_namespaces, world.fickle = plan.other_namespaces, frozenset((FICKLE,))
    world.snapshot_commands, world.segment_bytes = plan.snapshot_commands, plan.segment_bytes
    world.timing, world.max_voters = replace(world.timing, heartbeat_s=plan.heartbeat_s), plan.max_voters
    world.has_detours = plan.freezes_nodes
    world.nodes[0].is_far = "far_member" in plan.hazards and len(world.nodes) > 1
    for node in world.nodes if plan.knows_memory else ():
        node.memory = MemoryRow(world.random.choice((2_048, 4_096)) * MIB, len(world.namespaces))
    mix_loading(world)
    world.calm_links()


def _workloads(world: World, plan: Plan) -> list[Workload]:
    """Return a workload for each namespace. The other namespaces are often idle for long enough to share heartbeats."""
    return [Workload(world, name, plan.think_s if name == world.namespace else 10.0) for name in world.namespaces]


def _start_clients(nursery: trio.Nursery, plan: Plan, workloads: Sequence[Workload]) -> None:
    workload, *others = workloads
    world, registers, counts = workload.world, workload.use_registers, workload.count_under_lock
    jobs: list[Work] = [registers, registers, registers, counts, counts, workload.grow]
    if plan.ledger_release:
        del jobs[1:4]  # the ledger's callers take their place, so that the run costs about as much
    jobs += [TimeReaders(workload).read_the_time] * 2
    jobs += [getattr(Hazards(workload), name) for name in plan.hazards if name not in ("far_member", AWKWARD)]
    jobs += [awkward_job(workload), Hazards(workload).settle_queue_items] if AWKWARD in plan.hazards else []
    for job in jobs:
        nursery.start_soon(workload.employ, job, _fork(world))
    for _ in range(2):
        nursery.start_soon(workload.employ_program, partial(hold_the_lock, workload), _fork(world))
    cron = CronPrograms(workload)
    for _ in range(2 if plan.runs_cron else 0):
        nursery.start_soon(cron.employ, _fork(world))
    if plan.delegates and not plan.ledger_release:  # the ledger has a detached caller of its own
        nursery.start_soon(workload.repeat, DetachedCaller(workload, _fork(world)).use_one_session)
    if plan.ends_sessions:
        nursery.start_soon(workload.repeat, partial(end_a_session, workload, _fork(world)))
    if plan.revokes_tokens:
        nursery.start_soon(workload.repeat, partial(revoke_a_token, workload, _fork(world)))
    stream = f"{world.seed} at {trio.current_time()}"  # a restored cluster must not get the same names and ids again
    if plan.portion:
        nursery.start_soon(workload.repeat, Hoarder(world, Random(f"hoarder of {stream}")).use_one_session)
    if plan.ends_delays:
        nursery.start_soon(workload.repeat, partial(end_a_delay, workload, Random(f"delays of {stream}")))
    if plan.fills_a_share:
        nursery.start_soon(workload.repeat, GreedyCaller(workload, Random(f"shares of {stream}")).use_one_session)
    for number in range(2 if plan.acks_in_background else 0):
        random = Random(f"worker {number} of {stream}")
        nursery.start_soon(workload.employ_program, partial(work_on_items, workload), random)
    for other in others:
        nursery.start_soon(other.employ, other.use_registers, _fork(world))


async def _work(
    world: World,
    plan: Plan,
    nemesis: Nemesis,
    workloads: Sequence[Workload],
    faults: Callable[[], Awaitable[None]],
    rollouts: Rollouts | None,
    backup: Backup | AutomaticBackups | LostMajority | None = None,
) -> None:
    """Run the clients during ``faults``, heal the cluster, and judge the result."""
    nemesis.workloads = workloads
    await world.wait_for_leader()
    ledger = None if rollouts is None else LedgerCallers(workloads[0])
    async with trio.open_nursery() as observers:
        observers.start_soon(_observe, world, workloads[0], [one.observe for one in (ledger, rollouts) if one])
        async with trio.open_nursery() as workers:
            _start_clients(workers, plan, workloads)
            if ledger is not None:
                ledger.start(workers, partial(_fork, world))
                await ledger.open_accounts()
            if backup is not None:
                workers.start_soon(backup.take, workloads[0], _fork(world))
            await faults()
            await nemesis.peace()
            await trio.sleep(2)
            await _all_catch_up(world)
            for workload in workloads:
                workload.is_over = True
            workers.cancel_scope.deadline = trio.current_time() + PEACE_S
        if workers.cancel_scope.cancelled_caught:
            raise AssertionError(f"{PEACE_S:g} s after the last fault a client still waits")
        if ledger is not None:
            await ledger.judge()
        for workload in workloads:
            check_linearizable(workload.history)
        await _judge(world, workloads[0])
        observers.cancel_scope.cancel()


async def _all_catch_up(world: World) -> None:
    """Wait until all members have caught up, while the clients keep writing.

    This fails if a member receives one snapshot after another because each is already too old when it arrives.
    """

    def behind() -> dict[str, int]:
        applied = {node.peer_id: node.replica.machine.applied_index if node.replica else 0 for node in world.nodes}
        return {peer_id: max(applied.values()) - index for peer_id, index in applied.items()}

    try:
        await world.wait_until(lambda: max(behind().values()) <= NEAR_ENTRIES, PEACE_S)
    except trio.TooSlowError:
        raise AssertionError(
            f"{PEACE_S:g} s after the last fault members are still so many entries behind: {behind()}"
        ) from None


async def _observe(world: World, workload: Workload, checks: Sequence[Callable[[], None]]) -> None:
    """Feed the checkers. Comparing the replicas takes time, so it is skipped while none of them has moved on."""
    seen: object = None
    while True:
        replicas = [one.replica for node in world.nodes for one in node.assemblies.values()]
        positions = [
            (replica.machine.applied_index, replica.raft.term, replica.roster.is_leader) for replica in replicas
        ]
        if positions != seen:
            world.observe()
            for check in checks:
                check()
        seen = positions
        workload.checks.observe()
        await trio.sleep(1 if workload.is_idle else 0.1)


async def _judge(world: World, workload: Workload) -> None:
    with trio.fail_after(PEACE_S):
        async with world.client() as client:
            await client.opened()
            await client.submit(Put("last", b"word"))
            entry = await client.query(Get("count"))
            count = 0 if entry is None else int(entry.value)
            if not workload.counted <= count <= workload.counted + workload.maybe_counted:
                raise AssertionError(
                    f"the count is {count}, with {workload.counted} increments acknowledged and "
                    f"{workload.maybe_counted} of unknown outcome"
                )
            # If a holder left without releasing the lock, the lock becomes free when the holder's session expires.
            while True:
                info = await client.query(Info("lock"))
                if info.holder is None and not info.waiters:
                    break
                await trio.sleep(0.5)
        await world.wait_until(lambda: _agree(world), PEACE_S)
    world.observe()


def _agree(world: World) -> bool:
    return all(node.is_up for node in world.nodes) and all(
        len({node.assemblies[namespace].replica.machine.applied_index for node in world.nodes}) == 1
        for namespace in world.namespaces
    )
