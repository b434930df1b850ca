"""Plays an orchestrator such as Kubernetes, which replaces and scales disposable replicas while faults occur.

It starts, terminates, kills and restarts ``pods.Pod`` objects, and never repairs the membership. The clients keep one
history through all steps, so a write that is lost in a stop of everything fails the check of linearizability. The
orchestrator itself checks that no pod starts the replica of a cluster that a later one has replaced (SAFETY 84).

A pod that cannot leave within ``LEAVE_TIMEOUT_S`` exits anyway, and its vote is then lost for good. No product can
survive that for a majority, so the orchestrator takes these precautions:

- It terminates an old pod only when the new ones are ready. After a stop of all pods, it starts new ones only when the
  old ones have exited.
- It kills a voter only when all pods agree on the voters, and a majority of the voters would remain.
- ``LONG_FAULTS`` can outlast that timeout. They overlap a departure only if the cluster would survive its failure, or
  if all pods stop. The other faults overlap everything.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count, cycle
from random import Random
from typing import Final

import trio

from tauraft.core import MembershipChange, MembershipChangeRefused, Step, StepKind
from tauraft.limits import MIB, STANDBYS_TIMEOUT_S
from tauraft.node.backups.catalog import complete_backups
from tauraft.node.backups.folder import SILENCE_S
from tauraft.server.administration.administration import Administration
from tauraft.server.state_machine import MemoryRow
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tauraft.simulator.world import World
from tauraft.util.addresses import normal
from tests.simulator.chaos.drills import Drill, claim_backups, copy_of
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.pods import SERVICE, Pod

STEPS: Final = (
    "roll_out_with_surge",
    "scale",
    "kill_voter",
    "switch_to_green",
    "stop_all",
    "restart_in_place",
    "return_after_stop",
    "cut_off_until_forgotten",
    "fix_broken_deployment",
)
# No seed draws these steps, because most of them wait out a silence, which costs much CPU time.
DRILLS_AND_MOVES: Final = (
    "drill_in_a_copy",
    "drill_carelessly",
    "stop_all_beside_a_drill",
    "move",
    "move_to_rehearsed_copy",
    "move_carelessly",
)
MOST_PODS: Final = 10
# How much later a pod's second process closes. The longer delays make it take over the node.
STANDBY_DELAYS_S: Final = (0, 0, 0, 0, 0.2, 1, STANDBYS_TIMEOUT_S + 0.01, STANDBYS_TIMEOUT_S + 2)
WAIT_S: Final = 120.0  # for anything that the product must do by itself
NETWORK_FAULTS: Final = (
    "halves", "isolate_leader", "one_way", "flap", "bad_network", "cut_a_mesh", "slow_follower",
    "bring_old_leader_back", "cut_off_program", "cut_from_leader",
)  # fmt: skip
OTHER_FAULTS: Final = (
    "step_wall", "transfer", "elect_again_and_again", "pause_leader", "slow_disk", "slow_leader", "kill_client",
    "pause_program", "fill_disk", "fail_backup_storage",
)  # fmt: skip
LONG_FAULTS: Final = frozenset(("pause_leader", "slow_disk", "slow_leader", "slow_follower", "cut_from_leader"))


class Orchestrator(Nemesis):
    """A nemesis whose steps take the place of the faults that stop and start machines.

    ``world.nodes`` holds the current pods. Create the orchestrator before the nodes start, because it replaces them.
    """

    def __init__(self, world: World, random: Random, only: Sequence[str], *arguments: object) -> None:
        super().__init__(world, random, only, *arguments)  # type: ignore[arg-type]
        self._script = cycle(only)
        self._rehearsed: list[MemoryBackupStorage] = []  # claimed by a drill, and not used by production yet
        self._storage = world.backup_storage = MemoryBackupStorage()
        self._storage.delay_s = lambda: random.uniform(0.001, 0.05)
        world.backup_interval_s, world.backup_keep = random.choice((5, 60, 60)), random.choice((1, 3))
        world.max_voters = random.choice((3, 5, 5))
        self._release, self._knows_memory = world.nodes[0].release, world.nodes[0].memory is not None
        self._numbers = count()
        self._leaving: list[Pod] = []
        self._long_fault = trio.Lock()  # held by a long fault, or by departures that must not fail
        self._expect = 1
        self._next_steps: Sequence[str] = STEPS
        size, self._pods = len(world.nodes), list[Pod]()
        world.nodes = self._pods  # type: ignore[assignment]
        self._create_cluster(size)

    async def torment(self, rounds: int) -> None:
        """Take ``rounds`` steps, each under faults. They are random, unless ``only`` has listed them."""
        async with self.supervising():
            for number in range(rounds):
                is_done = trio.Event()
                async with trio.open_nursery() as faults:
                    for lane in (NETWORK_FAULTS, OTHER_FAULTS):
                        if self._random.random() < 0.8:
                            faults.start_soon(self._keep_injecting, lane, is_done)
                    step = getattr(self, f"_{self._random.choice(self._next_steps)}")
                    if name := next(self._script, ""):
                        step = getattr(self, f"_{name}")
                    elif number == 0 and self.world.seed % 96 == 10:  # so that both extremes also meet faults
                        step = self._scale_to_both_extremes
                    else:
                        self._next_steps = STEPS
                    await self._inject(step, self._random.uniform(0.1, 2))
                    is_done.set()

    @asynccontextmanager
    async def supervising(self) -> AsyncIterator[None]:
        """Wait until the pods are ready, let the block take steps, and then wait until the cluster has recovered."""
        await self._until_ready()
        async with trio.open_nursery() as background:
            background.start_soon(self._evict_clients)
            background.start_soon(self._check_succession)
            yield
            with self.resting():
                await self._until("the cluster tolerates no failure", self._has_recovered)
            await trio.sleep(1)
            background.cancel_scope.cancel()

    async def roll_out_package(self, package: Sequence[object]) -> None:
        """Give ``package`` to all new pods, and make the next step one that replaces the old pods."""
        self._package = package
        self._next_steps = ("roll_out_with_surge", "switch_to_green")

    # The steps.

    async def _roll_out_with_surge(self) -> None:
        """Replace the pods one or two at a time. New ones start first, and may do so while old ones are leaving."""
        old, surge, overlaps = self._shuffled(), self._random.choice((1, 1, 2)), self._random.random() < 0.5
        surge = max(surge, len(old) // 3)
        self._choose_release()
        async with trio.open_nursery() as departures, AsyncExitStack() as protection:
            if overlaps:
                await protection.enter_async_context(self._long_fault)
            while old:
                batch, old = old[:surge], old[surge:]
                await self._add_pods(len(batch))
                if overlaps:
                    self._leaving += batch
                    departures.start_soon(self._terminate, batch)
                else:
                    await self._remove_pods(batch)
            if overlaps:
                await self._until("a pod has not exited", lambda: not self._leaving)

    async def _scale(self) -> None:
        """Scale to a random size. Half of the time, first scale up, so that many pods then leave at once."""
        if len(self._pods) == 1 or self._random.random() < 0.5:
            await self._scale_up(self._random.choice((2, 3, 4, 5, 5, 6, 7, MOST_PODS)))
        if len(self._pods) > 1 and (len(self._pods) > 5 or self._random.random() < 0.8):
            await self._scale_down(self._random.randint(1, min(4, len(self._pods) - 1)))

    async def _scale_to_both_extremes(self) -> None:
        await self._scale_up(MOST_PODS)
        await self._scale_down(1)

    async def _scale_up(self, size: int) -> None:
        await self._add_pods(min(MOST_PODS - len(self._pods), max(1, size - len(self._pods))))

    async def _scale_down(self, size: int) -> None:
        await self._remove_pods(self._shuffled()[size:])

    async def _kill_voter(self) -> None:
        """Kill one of three or more voters, and start a pod in its place."""
        if len(self._pods) < 3:
            await self._scale_up(3)
        await self._until("the cluster tolerates no failure", self._tolerates_a_failure)
        voters = [pod for pod in self._pods if pod.peer_id in self._voters()]
        victim = self._random.choice([*voters, *(pod for pod in voters if pod is self.world.leader)])
        await victim.kill()
        self._forget(victim)
        await trio.sleep(self._pause())
        await self._add_pods(1)

    async def _switch_to_green(self) -> None:
        """Start as many new pods as there are old ones, and then terminate all old ones at once."""
        blue = self._shuffled()
        self._choose_release()
        await self._add_pods(min(len(blue), MOST_PODS // 2))
        await self._remove_pods(blue)

    async def _stop_all(self) -> None:
        """Terminate all pods while the clients write, and then start new ones, which must restore the final backup."""
        await self._terminate(self._shuffled())
        await self._start_anew()

    async def _start_anew(self) -> None:
        with self.resting():
            await trio.sleep(self._pause())
            self._choose_release()
            stopped = list(self._pods)
            self._create_cluster(self._random.choice((1, 2, 3, 3, 5)))
            for pod in stopped:
                self._forget(pod)
            self.world.start_all()
            await self._until_ready()

    async def _restart_in_place(self) -> None:
        """End a pod's process, as a crash or an init step does, and start it with its disk after a back-off."""
        pod = self._random.choice(self._pods)
        async with self._long_fault:
            await (pod.kill() if self._random.random() < 0.5 else pod.terminate())
        await trio.sleep(self._random.choice((0, 1, 10)))
        pod.start()
        await self._until_ready()

    async def _return_after_stop(self, *, is_late: bool = False) -> None:
        """Stop all pods and start new ones. The old ones return with their disks, during the restore or after it."""
        old, leaves = self._shuffled(), not is_late and self._random.random() < 0.6
        async with self._long_fault, trio.open_nursery() as stops:
            for pod in old:
                stops.start_soon(pod.terminate if leaves else pod.stop_without_leaving)
        with self.resting():
            new = [self._create() for _ in range(self._expect)]
            for pod in new:
                pod.start()
            if is_late or self._random.random() < 0.5:
                await self._until("a new pod is not ready", lambda: all(pod.is_ready for pod in new))
            for pod in old:
                await trio.sleep(self._random.uniform(0, 3))
                pod.start()
            await self._until_ready()
        await self._scale_down(len(old))

    async def _fix_broken_deployment(self) -> None:
        """Replace all pods by ones that never start or soon exit again. Then start good pods beside the broken ones."""

        async def fail_repeatedly(pod: Pod, times: int) -> None:
            for _ in range(times):
                pod.start()
                await trio.sleep(self._random.uniform(0.5, 5))
                await pod.terminate()
                await trio.sleep(self._pause())

        old, times = self._shuffled(), self._random.randrange(3)
        broken = [self._create() for _ in range(self._expect)]
        await self._terminate(old)
        with self.resting():
            async with self._long_fault, trio.open_nursery() as loops:
                for pod in broken:
                    loops.start_soon(fail_repeatedly, pod, times)
            good = [self._create() for _ in range(max(len(old), self._expect))]
            for pod in good:
                pod.start()
            await self._until("a pod of the fix is not ready", lambda: all(pod.is_ready for pod in good))
            for pod in broken:
                self._forget(pod)

    async def _cut_off_until_forgotten(self) -> None:
        """Freeze one of four or more pods, and remove it. It must then join again by itself.

        The cluster would remove it too, but simulating the two minutes of ``forget_after`` costs too much.
        """
        if len(self._pods) < 4:
            await self._scale_up(4)
        await self._until("the cluster tolerates no failure", self._tolerates_a_failure)
        away, *others = self._shuffled()
        assert away.replica is not None
        member = away.replica.roster.me

        async def remove(administration: Administration) -> None:
            if member in administration._replica.raft.membership.all_members():
                with suppress(MembershipChangeRefused):
                    administration._replica.intake.propose_change(MembershipChange((Step(StepKind.REMOVE, member),)))

        def is_listed() -> bool:
            return any(pod.replica and member in pod.replica.machine.membership.all_members() for pod in others)

        with self.resting():
            async with self._long_fault:
                away.pause()
                with trio.fail_after(WAIT_S):
                    while is_listed():
                        await trio.sleep(2)
                        if self.world.leader is not away:
                            await self._try_at_leader(self.world.namespace, remove)
                away.resume()
            await self._until("a forgotten pod has not joined again", is_listed)
            await self._until_ready()

    async def _check_succession(self) -> None:
        """Fail if a pod starts a replica of a cluster, or leads it, after a later cluster has run."""
        order: list[bytes] = []
        running: list[object] = []
        while True:
            replicas = [pod.replica for pod in self._pods if pod.replica is not None]
            for replica in replicas:
                if replica.roster.cluster_id not in order:
                    order.append(replica.roster.cluster_id)
                if replica.roster.cluster_id != order[-1] and (replica.roster.is_leader or replica not in running):
                    raise AssertionError(
                        f"{replica.roster.peer_id} runs a cluster that has a successor, after {self.done}"
                    )
            running = list(replicas)
            await trio.sleep(0.05)

    # Drills and moves.

    async def _drill_in_a_copy(self) -> None:
        drill, copy = await self._restore_a_copy()
        await trio.sleep(self._pause())
        await (drill.kill() if self._random.random() < 0.5 else drill.terminate())
        self._rehearsed.append(copy)

    async def _drill_carelessly(self) -> Drill:
        """Start a manual restore with production's folder."""
        drill, _ = await self._restore_a_copy()
        await drill.kill()
        drill.mark_as_restored_from(self._cluster_id())
        drill.storage = self._storage
        await self._try_to_serve(drill)
        return drill

    async def _stop_all_beside_a_drill(self) -> None:
        """Start a careless drill again when production has stopped."""
        drill = await self._drill_carelessly()
        await self._terminate(self._shuffled())
        await self._try_to_serve(drill)
        await self._start_anew()

    async def _move(self) -> None:
        await self._move_to(self._copy_folder())

    async def _move_to_rehearsed_copy(self, *, is_careless: bool = False) -> None:
        if not self._rehearsed:
            await self._drill_in_a_copy()
        await self._move_to(self._rehearsed.pop(), is_careless=is_careless)

    async def _move_carelessly(self) -> None:
        await self._move_to_rehearsed_copy(is_careless=True)

    async def _move_to(self, new: MemoryBackupStorage, *, is_careless: bool = False) -> None:
        """Follow the runbook. A careless operator first starts enough pods with the new folder to restore from it."""
        old, cluster_id, size = self._storage, self._cluster_id(), len(self._pods)
        self._storage = self.world.backup_storage = new
        if is_careless:
            for _ in range(self._expect):
                self._create().start()
            with self.resting():
                await trio.sleep(SILENCE_S + 10)
        new.files |= old.files
        with trio.fail_after(WAIT_S):
            await claim_backups(new, cluster_id, self._random)
        await self._until_ready()
        await self._scale_down(size)
        await self._roll_out_with_surge()

    async def _restore_a_copy(self) -> tuple[Drill, MemoryBackupStorage]:
        await self._until("there is no backup", lambda: bool(complete_backups(self._storage.sizes)))
        drill = Drill(self.world, next(self._numbers), expect=1)
        drill.storage = copy = self._copy_folder()
        self._install(drill, self._release)
        drill.start()
        with self.resting():
            await self._until("a drill has not restored its copy", lambda: drill.is_ready)
        return drill, copy

    async def _try_to_serve(self, drill: Drill) -> None:
        """Run ``drill`` until it is refused. If it serves instead, the clients' checks report the damage."""
        drill.start()
        await self._until("a drill neither serves nor exits", lambda: drill.is_ready or not drill.is_running)
        if drill.is_running:
            await drill.terminate()

    def _copy_folder(self) -> MemoryBackupStorage:
        return copy_of(self._storage, f"memory://copy-{next(self._numbers)}")

    def _cluster_id(self) -> str:
        return next(pod.replica.roster.cluster_id.hex() for pod in self._pods if pod.replica is not None)

    # Pods.

    def _choose_release(self) -> None:
        if self._random.random() < 0.5:
            self._release = min(self._release + 1, len(self._releases) - 1)

    def _create_cluster(self, size: int) -> None:
        """Create pods that expect a majority of themselves. With fewer, a partition could lead to two clusters."""
        self._expect = size // 2 + 1
        for _ in range(size):
            self._create()

    def _create(self) -> Pod:
        pod = Pod(self.world, next(self._numbers), self._expect)
        pod.storage = self._storage
        self._install(pod, self._release)
        if self._knows_memory:
            pod.memory = MemoryRow(self._random.choice((2_048, 4_096)) * MIB, 1)
        self._pods.append(pod)
        self._publish()
        return pod

    def _forget(self, pod: Pod) -> None:
        if len(self._pods) > 1:  # clients need a node to try, even if it has stopped
            self._pods.remove(pod)
        self._publish()

    def _publish(self) -> None:
        self.world.network.names[normal(SERVICE)] = tuple(f"/memory/{pod.peer_id}" for pod in self._pods)

    def _shuffled(self) -> list[Pod]:
        return self._random.sample(self._pods, len(self._pods))

    async def _add_pods(self, number: int) -> None:
        for _ in range(number):
            self._create().start()
        await self._until_ready()

    async def _remove_pods(self, pods: Sequence[Pod]) -> None:
        async with AsyncExitStack() as protection:
            if len(pods) > 1 or not self._tolerates_a_failure():
                await protection.enter_async_context(self._long_fault)
            await self._terminate(pods)

    async def _terminate(self, pods: Sequence[Pod]) -> None:
        """Send SIGTERM to ``pods`` at about the same time, and wait until they have exited."""
        spread_s = self._random.choice((0, 0.01, 0.3))

        async def terminate(pod: Pod) -> None:
            await trio.sleep(self._random.uniform(0, spread_s))
            standby_s = Random(f"{self.world.seed} {pod.peer_id}").choice(STANDBY_DELAYS_S)
            if problem := await pod.terminate(standby_s):
                self.done.append(f"{trio.current_time():.2f} {pod.peer_id} stays a member ({problem})")
            self._forget(pod)
            self._leaving = [one for one in self._leaving if one is not pod]

        async with trio.open_nursery() as tasks:
            for pod in pods:
                tasks.start_soon(terminate, pod)

    async def _evict_clients(self) -> None:
        """Kill the clients that can only reach the socket of a pod that is gone."""
        while True:
            await trio.sleep(0.5)
            for workload in self.workloads:
                routes = [(one, one) for one in workload.clients] + [(one, one._route) for one in workload.programs]
                for process, route in routes:
                    if route._host is not None and route._host not in self._pods:
                        process.kill()

    # Waiting.

    async def _until(self, problem: str, condition: Callable[[], bool]) -> None:
        with trio.move_on_after(WAIT_S):
            while not condition():
                await trio.sleep(0.1)
            return
        reasons = {pod.peer_id: pod.namespace and pod.namespace.unavailable_reason for pod in self._pods}
        raise AssertionError(
            f"{problem} after {WAIT_S:g} s: voters {self._voters()}, pods {reasons}, after {self.done}"
        )

    async def _until_ready(self) -> None:
        await self._until("a pod is not ready", lambda: all(pod.is_ready or pod in self._leaving for pod in self._pods))

    def _voters(self) -> list[str]:
        """Return the voters, or an empty list while they are changing or the pods disagree about them."""
        replicas = [pod.replica for pod in self._pods if pod.replica is not None]
        views = [view for one in replicas for view in (one.raft.membership, one.machine.membership)]
        if not views or any(view.is_joint or view.voters != views[0].voters for view in views):
            return []
        return sorted(voter.peer_id for voter in views[0].voters)

    def _tolerates_a_failure(self) -> bool:
        voters = self._voters()
        return sum(pod.peer_id in voters for pod in self._pods) - 1 > len(voters) // 2

    def _has_recovered(self) -> bool:
        """Return whether the cluster grants holds, and tolerates a failure if it has enough pods for that."""
        is_held_off = any(pod.replica and pod.replica.machine.hold_off.ends_ns for pod in self._pods)
        return not is_held_off and (len(self._pods) < 3 or self._tolerates_a_failure())

    # Faults.

    async def _keep_injecting(self, lane: Sequence[str], is_done: trio.Event) -> None:
        """Inject a few faults one after another, until the step is done."""
        for _ in range(3):
            await trio.sleep(self._random.uniform(0.1, 2))
            if is_done.is_set():
                return
            name = self._random.choice(lane)
            if lane is NETWORK_FAULTS and len(self._pods) < 2:
                continue
            if name not in LONG_FAULTS:
                await self._inject_now(name)
            elif not self._long_fault.locked():
                self._long_fault.acquire_nowait()
                await self._inject_now(name)
                self._long_fault.release()

    async def _inject_now(self, name: str) -> None:
        """Inject a fault without a checkpoint before it, at which the pods might change."""
        self.done.append(f"{trio.current_time():.2f} {name}")
        await getattr(self, f"_{name}")()

    async def _fill_disk(self) -> None:
        """Fill the disk of a pod that has started. One that cannot write its first files exits with an error."""
        if pods := [pod for pod in self._pods if pod.is_ready]:
            disk = self._random.choice(pods).disk
            disk.set_capacity(disk.used_bytes + self._random.randrange(2_000))
            await trio.sleep(self._pause())
            disk.set_capacity(1 << 40)

    async def _fail_backup_storage(self) -> None:
        storage = self._storage  # a move may replace it meanwhile
        storage.is_down = True
        await trio.sleep(self._pause())
        storage.is_down = False
