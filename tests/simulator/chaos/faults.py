"""Provides the nemesis, which injects random faults chosen by the seed and heals each one afterwards.

It has four groups of faults:

- Machines: it kills a process, once or in a crash loop, which keeps even unsynced writes. It pauses and resumes a
  process. It cuts the power, which loses or tears unsynced writes. Kills and power cuts can strike in the middle of a
  write, or on all machines at once. It also fails one sync or all syncs, fills, slows down or wipes a disk, and steps
  a wall clock.
- The network: it creates partitions, isolates the leader, cuts one link in one or both directions, makes a link flap,
  and slows down one follower. It also drops, duplicates and delays messages.
- The cluster: it transfers leadership once or repeatedly, removes a member and adds it again, lets members leave
  while another may be dead, removes a paused member, keeps a minority away until it loses its votes, and upgrades or
  downgrades members.
- Clients: it kills one client, which may hold a lock, or all clients that run in the members' own processes. It pauses a
  program, or cuts it off from all members.

Faults overlap. Each round draws up to one fault from each of three *lanes*, and runs them at the same time. Only the
first lane stops and starts nodes, so that no more disks are lost at once than the cluster can survive.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from random import Random
from typing import TypeAlias
from unittest.mock import patch

import trio

from tauraft.client.departure import depart
from tauraft.core import EntryKind, Member, MembershipChange, MembershipChangeRefused, ProposalDropped, Step, StepKind
from tauraft.errors import MemberExists, PluginMissing, TauraftError
from tauraft.node import failures
from tauraft.protocol import Hello
from tauraft.server.administration.administration import Administration
from tauraft.server.replica.maintenance import replacement
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft.storage.file_system import SECTOR_BYTES
from tauraft_primitives.groups.messages import Join
from tests.simulator.chaos.plans import IdleSpell
from tests.simulator.chaos.programs import Program
from tests.simulator.chaos.tally import Release
from tests.simulator.chaos.workload import Workload

Fault: TypeAlias = Callable[[], Awaitable[None]]
Act: TypeAlias = Callable[[Administration], Awaitable[object]]

OF_ONE = frozenset((
    "kill_one", "power_off_leader", "kill_while_writing", "cut_power_while_writing", "fail_sync", "fail_all_syncs", "fill_disk",
    "step_wall", "kill_client", "cut_power_of_all_while_writing", "pause_leader", "restart_again_and_again", "roll_out",
    "kill_all_workers", "slow_disk", "squeeze_quota", "pause_program", "cut_off_program",
))  # fmt: skip
JOIN_S = 60.0  # the time limit for rejoining, for example after a member was removed or lost its disk


def draw_sync_times(random: Random) -> Callable[[], float]:
    """Choose how a disk is slow: always or now and then, and by less or more than an election timeout."""
    typical_s, share = random.choice((0.03, 0.2, 0.6, 1.0, 2.5)), random.choice((0.3, 1.0, 1.0))
    return lambda: typical_s * random.uniform(0.7, 1.3) if random.random() < share else 0.0


def _calling(method: str, **arguments: object) -> Act:
    return lambda administration: administration.call(method, arguments)


def _changing(kind: StepKind, node: SimulatedNode) -> Act:
    """Propose a change of ``node``'s membership without any check, unless that node is the leader."""

    async def propose(administration: Administration) -> None:
        replica, step = administration._replica, Step(kind, Member(node.peer_id, node.incarnation))
        if step.member != replica.roster.me and step.member in replica.raft.membership.voters:
            with suppress(MembershipChangeRefused):
                replica.intake.propose_change(MembershipChange((step,)))

    return propose


class Nemesis:
    """Injects faults into a simulated world.

    ``only`` restricts the faults to those named, one at a time, and allows all faults if it is empty. The faults of
    clients strike those of ``workloads``, whose first item belongs to the main namespace.
    ``releases`` lists software versions: the members start with ``first_release``, and are upgraded to later ones.
    ``favourites`` names faults to choose much more often than the others.
    ``package`` has further state machines, which every release includes until ``roll_out_package`` replaces them.
    """

    def __init__(
        self,
        world: World,
        random: Random,
        only: Sequence[str] = (),
        releases: Sequence[Release] = (),
        first_release: int = 0,
        favourites: Sequence[str] = (),
        package: Sequence[object] = (),
    ) -> None:
        self.world = world
        self.done: list[str] = []
        self._random = random
        self.workloads: Sequence[Workload] = ()
        self._releases, self._package = releases, package
        self._has_set_quota = False
        if releases:
            for node in world.nodes:
                self._install(node, first_release)
        lanes: list[Sequence[Fault]] = [
            (
                self._kill_one, self._kill_leader, self._kill_follower, self._kill_majority, self._kill_all,
                self._power_off_leader, self._power_off_majority, self._power_off_all, self._kill_while_writing,
                self._cut_power_while_writing, self._cut_power_of_all_while_writing, self._fail_sync,
                self._fail_all_syncs, self._fill_disk, self._lose_disk, self._take_out_and_in,
                self._restart_again_and_again, self._stay_away, self._roll_out, self._kill_all_workers, self._downgrade,
                self._leave, self._lose_minority, self._remove_unnoticed,
            ),
            (
                self._halves, self._isolate_leader, self._one_way, self._flap, self._bad_network, self._cut_a_mesh,
                self._slow_follower, self._bring_old_leader_back, self._cut_off_program, self._cut_from_leader,
            ),
            (
                self._step_wall, self._transfer, self._elect_again_and_again, self._pause_leader, self._slow_disk,
                self._kill_client, self._pause_program, self._squeeze_quota, self._slow_leader,
            ),
        ]  # fmt: skip
        if "depose_between_pieces" in favourites:
            lanes[0] = (*lanes[0], self._depose_between_pieces)
        if world.has_detours:
            lanes[-1] = (*lanes[-1], self._freeze_node)
        lanes = [[*lane, *[one for one in lane if one.__name__.strip("_") in favourites] * len(lane)] for lane in lanes]
        if len(world.nodes) == 1:
            lanes = [[fault for fault in lane if fault.__name__.strip("_") in OF_ONE] for lane in lanes]
        self._lanes = [[getattr(self, f"_{name}") for name in only]] if only else lanes

    async def torment(self, rounds: int) -> None:
        """Inject ``rounds`` rounds of overlapping faults. Each fault heals after a while."""
        for _ in range(rounds):
            if self._releases and self._random.random() < 0.7:
                self._install_somewhere()
            lanes = [lane for lane in self._lanes if self._random.random() < 0.7] or self._lanes[:1]
            async with trio.open_nursery() as nursery:
                for lane in lanes:
                    nursery.start_soon(self._inject, self._random.choice(lane), self._random.uniform(0.1, 1.5))

    async def _inject(self, fault: Fault, delay_s: float = 0.0) -> None:
        await trio.sleep(delay_s)
        self.done.append(f"{trio.current_time():.2f} {fault.__name__.strip('_')}")
        await fault()

    async def idle(self, spell: IdleSpell) -> None:
        """Leave the cluster idle for over a minute. Then restart all members but one, and pass leadership around."""
        with ExitStack() as stack:
            for workload in self.workloads:
                stack.enter_context(workload.idle(spell))
            self.done.append(f"{trio.current_time():.2f} idle with {spell}")
            await trio.sleep(self._random.uniform(60, 70))
            if self._random.random() < 0.5:
                await self.torment(1)
            await self._inject(self._kill_majority)
        await trio.sleep(self._pause())
        for node in self._random.sample(self.world.nodes, len(self.world.nodes)):
            await self._transfer(node.peer_id)
            await trio.sleep(self._random.uniform(0.3, 1))

    def resting(self) -> ExitStack:
        """Let only the users of holds work during the block, which may last for half a minute. This saves CPU time."""
        spells = ExitStack()
        for workload in self.workloads:
            spells.enter_context(workload.idle("held lock"))
        return spells

    async def admit_all(self) -> None:
        """Start all nodes, and add each one to a cluster that was restored or recovered on one of them."""
        self.world.start_all()
        _, (founder,) = self.world.clusters[self.world.namespace]
        for node in self.world.nodes:
            if node.peer_id != founder.peer_id:
                await self._add(node)
        await self.lift_quota()

    async def peace(self) -> None:
        self.world.network.heal()
        self.world.calm_links()
        newest = max(node.release for node in self.world.nodes)
        for node in self.world.nodes:
            if node.running_release < newest or (
                node.replica is not None and node.replica.availability.missing_plugin is not None
            ):
                await node.kill()
                self._install(node, newest)
            if not node.is_running:
                node.start()
        await self.lift_quota()

    def _pause(self) -> float:
        return self._random.uniform(0.2, 3)

    def _names(self) -> list[str]:
        return [node.peer_id for node in self.world.nodes]

    def _leader(self) -> SimulatedNode:
        return self.world.leader or self._random.choice(self.world.nodes)

    # Machines.

    async def _down(self, nodes: Sequence[SimulatedNode], *, power: bool) -> None:
        for node in nodes:
            await (node.cut_power() if power else node.kill())
        await trio.sleep(self._pause())
        for node in nodes:
            node.start()

    async def _kill_one(self) -> None:
        await self._down([self._random.choice(self.world.nodes)], power=False)

    async def _kill_leader(self) -> None:
        await self._down([self._leader()], power=False)

    async def _kill_follower(self) -> None:
        leader = self._leader()
        await self._down([self._random.choice([node for node in self.world.nodes if node is not leader])], power=False)

    async def _kill_majority(self) -> None:
        nodes = self.world.nodes
        await self._down(self._random.sample(nodes, len(nodes) // 2 + 1), power=False)

    async def _kill_all(self) -> None:
        await self._down(self.world.nodes, power=False)

    async def _power_off_leader(self) -> None:
        await self._down([self._leader()], power=True)

    async def _power_off_majority(self) -> None:
        nodes = self.world.nodes
        await self._down(self._random.sample(nodes, len(nodes) // 2 + 1), power=True)

    async def _power_off_all(self) -> None:
        await self._down(self.world.nodes, power=True)

    async def _kill_while_writing(self) -> None:
        """Kill a process between two disk operations. Then cut the power, in half of the cases after a restart."""
        node = self._random.choice([self._leader(), *self.world.nodes])
        await self._die_writing(node)
        await node.kill()
        if self._random.random() < 0.5:
            node.start()
            await trio.sleep(self._random.uniform(0, 0.5))
        await self._down([node], power=True)

    async def _cut_power_while_writing(self) -> None:
        node = self._random.choice([self._leader(), *self.world.nodes])
        await self._die_writing(node)
        await self._down([node], power=True)

    async def _die_writing(self, node: SimulatedNode) -> None:
        node.is_doomed = True
        node.disk.lose_power_after(self._random.randrange(12))
        with trio.move_on_after(3):
            await node.ended()

    async def _cut_power_of_all_while_writing(self) -> None:
        """Cut the power of all nodes while they sync the same entry, as when they share a rack or a machine."""
        for node in self.world.nodes:
            node.is_doomed = True
            node.disk.lose_power_in_sync_of(10 * SECTOR_BYTES)
        self.workloads[0].write_large()
        with trio.move_on_after(2):
            for node in self.world.nodes:
                await node.ended()
        for node in self.world.nodes:
            await node.cut_power_with_gaps()
        await self._down(self.world.nodes, power=True)

    async def _depose_between_pieces(self) -> None:
        """Let the leader die when its followers have only the first pieces of some effects.

        It sends small pieces in one message, so no fault of the network could separate them.
        """
        leader, is_cut = self._leader(), trio.Event()
        if leader.replica is None:
            return
        propose = leader.replica.raft.propose

        def propose_some(data: bytes | Sequence[bytes], kind: EntryKind = EntryKind.BATCH) -> tuple[int, int]:
            if is_cut.is_set():
                raise ProposalDropped("overloaded")
            if isinstance(data, bytes):
                return propose(data, kind)
            is_cut.set()
            return propose(data[: self._random.randrange(1, len(data))], kind)

        with patch.object(leader.replica.raft, "propose", propose_some):
            with trio.move_on_after(2):
                await is_cut.wait()
            await trio.sleep(self._random.uniform(0.05, 0.3))
            await self._down([leader], power=self._random.random() < 0.5)

    async def _restart_again_and_again(self) -> None:
        """Put a node into a crash loop. Its messages are delayed and duplicated, so they arrive after it restarts."""
        node = self._random.choice(self.world.nodes)
        slow = self._random.uniform(0.1, 1)
        self._all_links(lambda: (0, 0.9, (0.0, slow)))
        for _ in range(self._random.randrange(3, 8)):
            await node.kill()
            node.start()
            await trio.sleep(self._random.uniform(0.1, 1))
        self.world.calm_links()

    async def _pause_leader(self) -> None:
        """Pause the leader, as a debugger or a VM migration would. It resumes unaware of any newer leader."""
        leader = self._leader()
        leader.pause()
        await trio.sleep(self._random.choice((0.3, 1.5, 3, 12)) * self._random.uniform(0.5, 1.1))
        leader.resume()

    async def _freeze_node(self) -> None:
        """Pause a node, preferably one with standbys, for long enough that they move to other members."""
        hosts = [client._host for workload in self.workloads for client in workload.clients if client._host]
        node = self._random.choice(hosts or self.world.nodes)
        node.pause()
        await trio.sleep(self._random.uniform(3, 12))
        node.resume()

    async def _stay_away(self) -> None:
        """Keep a follower down until the entries that it needs are compacted. It must then catch up under load."""
        leader = self._leader()
        others = [node for node in self.world.nodes if node is not leader]
        node = next((node for node in others if node.is_far), self._random.choice(others))
        await node.kill()
        await trio.sleep(self._random.uniform(3, 8))
        node.start()

    async def _fail_sync(self) -> None:
        """Fail one sync, which must stop the node.

        The node then restarts and reads data that may exist only in the page cache. Later it loses power.
        """
        node = self._random.choice([self._leader(), *self.world.nodes])
        node.is_doomed = True
        node.disk.fail_syncs(1)
        with trio.move_on_after(3):
            await node.ended()
        node.disk.fail_syncs(0)
        await node.kill()
        await trio.sleep(self._pause() / 2)
        node.start()
        await trio.sleep(self._pause() / 2)
        await self._down([node], power=True)

    async def _fail_all_syncs(self) -> None:
        """Fail every sync on one disk, so that each restarted process stops again. Then repair the disk."""
        node = self._random.choice([self._leader(), *self.world.nodes])
        node.disk.fail_syncs(None)
        for _ in range(3):
            node.is_doomed = True
            with trio.move_on_after(3):
                await node.ended()
            await node.kill()
            await trio.sleep(self._pause() / 3)
            node.start()
        node.is_doomed = True
        await node.kill()
        node.disk.fail_syncs(0)
        await self._down([node], power=True)

    async def _fill_disk(self) -> None:
        """Fill a disk for a while. The node must keep what it has acknowledged, and recover without a restart."""
        node = self._random.choice([self._leader(), *self.world.nodes])
        node.disk.set_capacity(node.disk.used_bytes + self._random.randrange(2_000))
        await trio.sleep(self._pause())
        node.disk.set_capacity(1 << 40)

    async def _slow_disk(self) -> None:
        """Slow down the disk of one member or of all, in some runs for long enough that the leader hands over."""
        nodes = self.world.nodes
        slow = self._random.choice([[self._leader()], [self._leader()], [self._random.choice(nodes)], nodes])
        for node in slow:
            node.slow_disk(draw_sync_times(self._random))
        await trio.sleep(self._random.choice((1, 6)) * self._pause())
        for node in slow:
            node.slow_disk(None)

    async def _slow_leader(self) -> None:
        """Slow down the leader's disk until the leader hands over, but not so much that the others replace it."""
        leader = self._leader()
        leader.slow_disk(lambda: self._random.uniform(0.12, 0.3))
        with suppress(trio.TooSlowError):
            await self.world.wait_until(lambda: self.world.leader not in (None, leader), 12)
        leader.slow_disk(None)

    async def _lose_disk(self) -> None:
        """Wipe a node's disk. The node returns as a new member, which replaces its old incarnation (SAFETY 14)."""
        node = self._random.choice(self.world.nodes)
        await node.lose_disk()
        await trio.sleep(self._pause())
        node.start()
        await self._add(node)

    async def _step_wall(self) -> None:
        self._random.choice(self.world.nodes).clock.wall_offset_s += self._random.uniform(-7_200, 7_200)

    # Members.

    async def _transfer(self, to: str | None = None) -> None:
        await self._try_at_leader(self.world.namespace, _calling("transfer_leadership", to=to))

    async def _squeeze_quota(self) -> None:
        """Set the quota to about the size of the state. In half of the cases, it stays so during the next faults."""
        replica = self._leader().replica
        if replica is None or replica.roster.is_level_too_low:  # a new cluster begins at level 1
            return
        self._has_set_quota = True
        size_bytes = max(1, replica.machine.tables.size_bytes() + self._random.randrange(-2_000, 4_000))
        await self._try_at_leader(self.world.namespace, _calling("set_quota", size=size_bytes))
        await trio.sleep(self._pause())
        if self._random.random() < 0.5:
            await self._try_at_leader(self.world.namespace, _calling("set_quota", size=None))

    async def lift_quota(self) -> None:
        if self._has_set_quota:
            await self._at_leader(self.world.namespace, _calling("set_quota", size=None))

    async def _elect_again_and_again(self) -> None:
        for _ in range(self._random.randrange(8, 20)):
            await self._transfer()
            await trio.sleep(self._random.uniform(0, 0.3))

    async def _bring_old_leader_back(self) -> None:
        """Cut the leader off until it is replaced, and let it lead again. Its own clock has run on in the meantime."""
        old = self._leader()
        self.world.network.partition([old.peer_id], [name for name in self._names() if name != old.peer_id])
        with suppress(trio.TooSlowError):
            await self.world.wait_until(lambda: self.world.leader not in (None, old), 5)
        await trio.sleep(self._random.uniform(0, 0.3))
        self.world.network.heal()
        with trio.move_on_after(3):
            while self.world.leader is not old:
                await trio.sleep(0.05)
                await self._transfer(old.peer_id)

    # Software versions. A machine's next process runs the installed version, however the previous process ended.

    def _install(self, node: SimulatedNode, release: int) -> None:
        node.release = release
        node.plugins = (*self._releases[release].plugins, *self._package)
        node.newest_level = self._releases[release].newest_level

    async def roll_out_package(self, package: Sequence[object]) -> None:
        """Restart the members one by one with ``package``."""
        self.done.append(f"{trio.current_time():.2f} roll_out_package")
        self._package = package
        for node in self._random.sample(self.world.nodes, len(self.world.nodes)):
            await trio.sleep(self._random.uniform(0.1, 0.6))
            await node.kill()
            self._install(node, node.release)
            node.start()

    def _install_somewhere(self) -> None:
        """Install the next version on a random machine, or roll that machine back to the oldest version in use.

        A rollback is possible only while some member still runs the oldest version.
        """
        nodes = self.world.nodes
        oldest = min(node.release for node in nodes)
        node = self._random.choice(nodes)
        if node.release == oldest < len(self._releases) - 1:
            self._install(node, oldest + 1)
        elif any(other.release == other.running_release == oldest for other in nodes) and self._random.random() < 0.5:
            self._install(node, oldest)

    async def _roll_out(self) -> None:
        """Do a rolling upgrade to the next version."""
        release = min(min(node.release for node in self.world.nodes) + 1, len(self._releases) - 1)
        for node in self._random.sample(self.world.nodes, len(self.world.nodes)):
            await node.kill()
            self._install(node, max(node.release, release))
            node.start()
            await trio.sleep(self._pause())

    async def _downgrade(self) -> None:
        """Run the oldest version on one machine for a while. It may lack the cluster's level or plugin version.

        If the node is the only voter in its snapshot and its log, it then refuses to start.
        """
        node, may_stop = self._random.choice(self.world.nodes), self.world.may_stop
        for release in (0, node.release) if self._releases else ():
            await node.kill()
            self._install(node, release)
            if release == 0:
                self.world.may_stop = lambda one, error: (
                    may_stop(one, error) or (one is node and isinstance(failures.only(error), PluginMissing))
                )
            node.start()
            await trio.sleep(self._pause())
            self.world.may_stop = may_stop

    async def _take_out_and_in(self) -> None:
        node = self._random.choice(self.world.nodes)
        for namespace in self.world.namespaces:
            await self._at_leader(namespace, _calling("remove_server", peer_id=node.peer_id))
        await trio.sleep(self._pause())
        await node.lose_disk()
        node.start()
        await self._add(node)

    async def _leave(self) -> None:
        """Let one or two members leave at once, and stop each when it has its answer. Another member may be dead.

        They return with their disks, because a departure may fail, and a member may be the last to have the data.
        """
        nodes = self._random.sample(self.world.nodes, len(self.world.nodes))
        leaving, dead = nodes[: self._random.choice((1, 1, 2))], nodes[2:][: self._random.choice((0, 1))]
        if self._random.random() < 0.5:
            await self._try_at_leader(self.world.namespace, _changing(StepKind.ADD_LEARNER, nodes[1]))
            await trio.sleep(0.5)  # that learner can then get the vote of a member that leaves
        for node in dead:
            await node.kill()
        async with trio.open_nursery() as nursery:
            for node in leaving:
                nursery.start_soon(self._depart, node, Random(self._random.getrandbits(64)))
        await trio.sleep(self._pause())
        await self._bring_back([*leaving, *dead])

    async def _depart(self, node: SimulatedNode, random: Random) -> None:
        dialer = self.world.client(has_choice=False, host=node).dialer
        async with self.world.network.transport(f"{node.peer_id} leaves") as transport:
            await depart(dialer(transport), node.peer_id, node.clock.boottime_ns, random, Hello(1, "", "", 1))
        await node.kill()

    async def _remove_unnoticed(self) -> None:
        """Remove a member while it is paused, so that it can only learn of that from the others."""
        node = self._random.choice(self.world.nodes)
        node.pause()
        await trio.sleep(self._pause())
        with trio.move_on_after(1):  # the paused member may still count as the leader
            await self._try_at_leader(self.world.namespace, _changing(StepKind.REMOVE, node))
        await trio.sleep(self._pause())
        node.resume()
        await trio.sleep(2 + self._pause())
        await self._bring_back([])

    async def _lose_minority(self) -> None:
        """Keep a minority down for so long that the leader may demote it, if the run has shortened that time."""
        nodes = self._random.sample(self.world.nodes, len(self.world.nodes) // 2)
        for node in nodes:
            await node.kill()
        await trio.sleep(min(replacement.DEAD_AFTER_NS / 1e9, 5) + self._pause())
        await self._bring_back(nodes)

    async def _bring_back(self, nodes: Sequence[SimulatedNode]) -> None:
        """Start ``nodes``, and make all members voters again, so that the next fault may destroy any one disk."""
        for node in nodes:
            node.start()
        for node in self.world.nodes:
            await self._add(node)

    async def _add(self, node: SimulatedNode) -> None:
        """Add a node as formation does: first as a learner, then as a voter, retrying each step at the leader."""
        member = Member(node.peer_id, node.incarnation)
        for namespace in self.world.namespaces:
            await self._at_leader(namespace, lambda there: there.add(member, is_voter=False, timeout_s=5.0))
            await self._at_leader(namespace, lambda there: there.add(member, is_voter=True, timeout_s=5.0))

    async def _at_leader(self, namespace: str, act: Act) -> None:
        failure = "there was no answer"
        with trio.move_on_after(JOIN_S):
            while failure := await self._try_at_leader(namespace, act):
                await trio.sleep(0.2)
            return
        raise AssertionError(f"an administrative call to {namespace} has failed for {JOIN_S:g} s: {failure}")

    async def _try_at_leader(self, namespace: str, act: Act) -> str:
        """Run ``act`` inside the leader's process. Return why it failed, or an empty string."""
        leader = self.world.leader_of(namespace)
        if leader is None:
            return "there is no leader"
        try:
            await leader.engine.perform(partial(act, leader.assemblies[namespace].administration))
        except TauraftError as error:
            return repr(error)
        return ""

    # Clients.

    async def _kill_client(self) -> None:
        workload = self._random.choice(self.workloads)
        victims: list[SimulatedClient | Program] = [*workload.clients, *workload.programs]
        if alive := [one for one in victims if one.is_alive]:
            self._random.choice(alive).kill()
        await trio.sleep(self._pause())

    def _outside_program(self) -> Program | None:
        programs = [one for one in self.workloads[0].programs if one.is_alive and one.home is None]
        return self._random.choice(programs) if programs else None

    async def _pause_program(self) -> None:
        """Pause a program, which may hold a lock, often for longer than its session or its lock lasts."""
        program = self._outside_program()
        if program is not None and program.task is not None:
            self.world.pauses.begin(program.task)
            try:
                await trio.sleep(self._random.choice((1, 4)) * self._pause())
            finally:
                self.world.pauses.end(program.task)

    async def _cut_off_program(self) -> None:
        program = self._outside_program()
        if program is not None:
            self.world.network.partition([program.name], self._names())
            await trio.sleep(self._random.choice((1, 4)) * self._pause())
            self.world.network.heal()

    async def _kill_all_workers(self) -> None:
        """Run a worker in each member's process, and then kill all processes at once.

        Each worker joins a group under its node's name. After the restart, no worker may be refused that name because
        its previous process still has it. A real worker would then exit, and the cluster would lose a voter.
        """
        for _ in range(2):
            with trio.fail_after(JOIN_S):
                async with trio.open_nursery() as workers:
                    for node in self.world.nodes:
                        workers.start_soon(self._join, node)
            for node in self.world.nodes:
                await node.kill()
            for node in self.world.nodes:
                node.start()

    async def _join(self, node: SimulatedNode, own_sessions: tuple[str, ...] = ()) -> None:
        async with self.world.client(home=node) as client:
            await client.opened()
            own_sessions += (f"session {client.connector.session.id}",)
            while True:
                try:
                    await client.submit(Join("workers", node.peer_id))
                    return
                except MemberExists as error:
                    if str(error).endswith(own_sessions):
                        return  # an attempt that timed out has taken effect
                    raise AssertionError(f"{node.peer_id} meets its own last process: {error}") from error
                except TauraftError:
                    if any(client.connector.session.id in workload.revoked for workload in self.workloads[:1]):
                        return  # another fault has ended its session on purpose
                    if client.is_lost:
                        break
                    await trio.sleep(0.1)
        await self._join(node, own_sessions)  # another fault, such as a slow disk, has outlasted the session

    # The network.

    def _all_links(self, draw: Callable[[], tuple[float, float, tuple[float, float]]]) -> None:
        names = self._names()
        for source in names:
            for target in names:
                if source != target:
                    loss, duplication, delay_s = draw()
                    self.world.network.set_faults(source, target, loss=loss, duplication=duplication, delay_s=delay_s)

    async def _split(self, *groups: list[str]) -> None:
        self.world.network.partition(*groups)
        await trio.sleep(self._pause())
        self.world.network.heal()

    async def _halves(self) -> None:
        names = self._names()
        self._random.shuffle(names)
        cut = self._random.randrange(1, len(names))
        await self._split(names[:cut], names[cut:])

    async def _isolate_leader(self) -> None:
        leader = self._leader().peer_id
        await self._split([leader], [name for name in self._names() if name != leader])

    async def _one_way(self) -> None:
        source, target = self._random.sample(self._names(), 2)
        self.world.network.cut(source, target, both_ways=False)
        await trio.sleep(self._pause())
        self.world.network.heal()

    async def _cut_a_mesh(self) -> None:
        """Cut one link in both directions. All other nodes can still reach both of its ends."""
        source, target = self._random.sample(self._names(), 2)
        self.world.network.cut(source, target)
        await trio.sleep(self._pause())
        self.world.network.heal()

    async def _cut_from_leader(self) -> None:
        """Cut a follower's link to the leader for so long that it relays its clients through another member."""
        leader = self._leader()
        follower = self._random.choice([node for node in self.world.nodes if node is not leader])
        self.world.network.cut(leader.peer_id, follower.peer_id)
        await trio.sleep(self._random.uniform(4, 7))
        self.world.network.heal()

    async def _slow_follower(self) -> None:
        """Delay all traffic to and from one follower by about 0.5 s. Messages for it must not pile up without limit."""
        leader = self._leader().peer_id
        slow = self._random.choice([name for name in self._names() if name != leader])
        for other in self._names():
            if other != slow:
                for source, target in ((other, slow), (slow, other)):
                    self.world.network.set_faults(source, target, loss=0, duplication=0, delay_s=(0.3, 0.6))
        await trio.sleep(2 * self._pause())
        self.world.calm_links()

    async def _flap(self) -> None:
        source, target = self._random.sample(self._names(), 2)
        for _ in range(self._random.randrange(2, 8)):
            self.world.network.cut(source, target)
            await trio.sleep(self._random.uniform(0.01, 0.4))
            self.world.network.heal()
            await trio.sleep(self._random.uniform(0.01, 0.4))

    async def _bad_network(self) -> None:
        choose = self._random.choice
        self._all_links(lambda: (choose((0, 0.05, 0.3)), choose((0, 0.2, 0.9)), (0.0, choose((0.002, 0.05, 0.3)))))
        await trio.sleep(self._pause())
        self.world.calm_links()
