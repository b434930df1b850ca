"""The hosts of a run with an operator, and the faults that strike them while the operator works.

Unlike the faults of ``faults.Nemesis``, these overlap, last long, and are recorded for ``checkers.quorum``. Both a fault
and an operator can keep a host's process down, and it runs only while neither does.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from random import Random
from typing import Final

import trio

from tauraft.core import EntryKind, Member, Membership, ProposalDropped
from tauraft.errors import TauraftError
from tauraft.facade.doctor.quorum import GONE_AFTER_S
from tauraft.server.replica.health.disk_speed import RECENT_WRITES
from tauraft.simulator.world import SimulatedNode, World
from tauraft.transport.transport import SILENCE_S
from tests.simulator.chaos.checkers.quorum import Action, Arrangement, Effect, Fault, QuorumChecker
from tests.simulator.chaos.faults import draw_sync_times

OBSERVE_S: Final = 0.1
PROBE_S: Final = 1.0
MOST_HOSTS: Final = 12  # a host that is cut off is also cut off from those that join later
# Formation repeats its request to join at about this interval. The simulated nodes have no formation of their own.
JOIN_AGAIN_S: Final = 0.5


class Site:
    """The hosts, and the ground truth about them. Run ``observe`` as a task."""

    def __init__(self, world: World) -> None:
        self.world, self.checker = world, QuorumChecker()
        self.counts: Counter[str] = Counter()  # what the operators did, and which faults struck
        self.log: list[str] = []
        # For each operator that has stopped a host or is about to: the host, and the number of its process.
        self._stopped: dict[str, tuple[SimulatedNode, int]] = {}
        self.retired: set[str] = set()  # removed, and switched off for good
        self.requested: list[Action] = []  # changes of the membership that may yet take effect
        self.membership = Membership(frozenset(Member(node.peer_id, node.incarnation) for node in world.nodes))
        self.crashes: dict[str, trio.CancelScope] = {}  # cancelling one ends that host's crash early
        self._applied_index = 0
        self._down_s: dict[str, float] = {}  # when each host's process was last found not to run
        self._held_down: defaultdict[str, set[str]] = defaultdict(set)  # for each host, who keeps its process down
        self._switching: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._becoming_evident: list[tuple[Fault, Callable[[], bool]]] = []

    def note(self, event: str, host: str = "") -> None:
        self.counts[event] += 1
        self.log.append(f"{trio.current_time():.2f} {event} {host}".rstrip())

    def node(self, peer_id: str) -> SimulatedNode:
        return next(node for node in self.world.nodes if node.peer_id == peer_id)

    @property
    def hosts(self) -> list[SimulatedNode]:
        return [node for node in self.world.nodes if node.peer_id not in self.retired]

    @property
    def arrangement(self) -> Arrangement:
        stopped = {node.peer_id for node, life in self._stopped.values() if node.lives == life}
        return Arrangement(self.membership, frozenset(self.retired | stopped))

    # Processes.

    async def hold_down(self, node: SimulatedNode, by: str) -> None:
        async with self._switching[node.peer_id]:
            self._held_down[node.peer_id].add(by)
            if node.is_running:
                await node.kill()

    async def release(self, node: SimulatedNode, by: str) -> None:
        async with self._switching[node.peer_id]:
            self._held_down[node.peer_id].discard(by)
            if not self._held_down[node.peer_id] and not node.is_running:
                node.start()

    def add_host(self, *, is_far: bool) -> SimulatedNode:
        """Start a node with an empty disk, which asks to join as a learner."""
        node = SimulatedNode(self.world, len(self.world.nodes))
        node.is_far = is_far
        self.world.nodes.append(node)
        self.world.calm_links()
        node.start()
        self.world.nursery.start_soon(self._join, node)
        return node

    async def _join(self, node: SimulatedNode) -> None:
        member = Member(node.peer_id, node.incarnation)
        while node.peer_id not in self.retired and member not in self.membership.all_members():
            await trio.sleep(JOIN_AGAIN_S)
            leader = self.world.leader
            if leader is not None and node.is_up and node.peer_id not in self.retired:
                with suppress(TauraftError), trio.move_on_after(5):
                    await leader.administration.add(member, is_voter=False, timeout_s=5.0)

    def has_fault(self, host: str, name: str) -> bool:
        return any(one.name == name and host in one.hosts and one.ended_s == math.inf for one in self.checker.faults)

    # The operators' steps.

    def stops(self, action: Action, operator: str) -> None:
        """Record that ``operator`` has decided to stop a host's present process, which counts as down from now on."""
        self.look()
        before, node = self.arrangement, self.node(action.host)
        self._stopped[operator] = node, node.lives
        self._took_effect(action, before)

    async def starts(self, node: SimulatedNode, operator: str) -> None:
        del self._stopped[operator]
        self.log.append(f"{trio.current_time():.2f} start {node.peer_id}")
        await self.release(node, operator)

    def try_to_start(self, host: str) -> None:
        """Start a process that has crashed. This has no effect on other faults."""
        if host in self.crashes:
            self.note("start after a crash", host)
            self.crashes.pop(host).cancel()

    async def retire(self, node: SimulatedNode) -> None:
        """Switch off for good a host whose removal has been reported as done."""
        self.look()
        if any(voter.peer_id == node.peer_id for voter in self.membership.voters | self.membership.outgoing):
            raise AssertionError(f"the removal of {node.peer_id} was reported as done, but it is still a voter")
        self.retired.add(node.peer_id)
        await self.hold_down(node, "retirement")

    def withdraw(self, action: Action) -> None:
        """Forget a requested change of the membership that has succeeded or was not carried out."""
        self.look()
        if action in self.requested:
            self.requested.remove(action)

    def _took_effect(self, action: Action, before: Arrangement) -> None:
        now_s, after = trio.current_time(), self.arrangement
        is_voter = any(voter.peer_id == action.host for voter in before.membership.voters | after.membership.voters)
        is_degraded = before.stopped > self.retired or self.checker.evident_faults(action.asked_s, now_s)
        kind = "a learner" if not is_voter else "a voter of a degraded cluster" if is_degraded else "a voter"
        self.note(f"{action.name} of {kind}", action.host)
        self.checker.took_effect(action, before, after, now_s)

    # The ground truth.

    def last_down_s(self, host: str) -> float:
        """Return the last time at which ``host`` was not running, or was cut off from another host or unable to store."""
        hard = [one for one in self.checker.faults if host in one.hosts and one.effect in (Effect.DOWN, Effect.CUT)]
        return max([self._down_s.get(host, -math.inf), *(min(one.ended_s, trio.current_time()) for one in hard)])

    @contextmanager
    def fault(
        self, name: str, effect: Effect, *nodes: SimulatedNode, is_evident: Callable[[], bool] | None = None
    ) -> Iterator[None]:
        """Record a fault that lasts as long as the block. Without ``is_evident``, it is evident at once."""
        now_s, hosts = trio.current_time(), tuple(node.peer_id for node in nodes)
        fault = Fault(name, effect, hosts, now_s, math.inf if is_evident else now_s)
        self.checker.faults.append(fault)
        self.note(f"fault: {name}", " ".join(hosts))
        if is_evident is not None:
            self._becoming_evident.append((fault, is_evident))
        try:
            yield
        finally:
            fault.ended_s = trio.current_time()
            self.log.append(f"{fault.ended_s:.2f} end of {fault}")

    async def observe(self) -> None:
        probed_s = -math.inf
        while True:
            await trio.sleep(OBSERVE_S)
            self.look()
            if self.checker.is_watching and trio.current_time() >= probed_s + PROBE_S:
                probed_s = trio.current_time()
                self._probe()

    def look(self) -> None:
        """Report the present state to the checkers."""
        now_s = trio.current_time()
        for fault, is_evident in self._becoming_evident:
            if fault.evident_s == fault.ended_s == math.inf and is_evident():
                fault.evident_s = now_s
        self._down_s |= {node.peer_id: now_s for node in self.world.nodes if not node.is_up}
        replicas = [node.replica for node in self.world.nodes if node.replica is not None]
        self.checker.observe(max((replica.raft.commit for replica in replicas), default=0), now_s)
        newest = max(replicas, key=lambda replica: replica.machine.applied_index, default=None)
        if newest is not None and newest.machine.applied_index > self._applied_index:
            self._applied_index = newest.machine.applied_index
            if newest.machine.membership != self.membership:
                self._adopt(newest.machine.membership)

    def _adopt(self, membership: Membership) -> None:
        before, self.membership = self.arrangement, membership
        changed = {voter.peer_id for voter in before.membership.voters ^ membership.voters}
        self.log.append(f"{trio.current_time():.2f} voters {sorted(voter.peer_id for voter in membership.voters)}")
        if membership.is_joint or len(changed) != 1:
            return  # the leader has promoted or replaced members by itself
        name = "removal" if membership.voters < before.membership.voters else "promotion"
        causes = [action for action in self.requested if action.name == name and action.host in changed]
        if causes:
            # If several requests are open, only the faults that the earliest could have known of count.
            self.requested = [action for action in self.requested if action not in causes]
            self._took_effect(causes[0], before)

    def _probe(self) -> None:
        """Give the cluster something to commit, whatever the clients are doing."""
        for node in self.world.nodes:
            if node.replica is not None and node.replica.roster.is_leader and not node.is_paused:
                with suppress(ProposalDropped):
                    node.replica.raft.propose(b"", EntryKind.NOOP)
                    node.replica.intake.wake()


class Outages:
    """Strikes random hosts with faults that end by themselves, except for the death of a host. A host has one at a time."""

    def __init__(self, site: Site, random: Random) -> None:
        self._site, self._world, self._random = site, site.world, random
        self._struck: set[str] = set()
        self._cuts: Counter[frozenset[str]] = Counter()  # how many faults cut each link
        self._peace = trio.Event()

    async def run(self, is_lasting: bool) -> None:
        """Inject faults until ``make_peace`` is called, and return when all have ended.

        If ``is_lasting`` is true, the first fault is a dead host or a very slow disk, and no other fault starts for a
        minute. ``doctor`` must then distinguish a dead host from a slow one.
        """
        random = self._random
        kinds = [
            self._crash, self._die, self._pause, self._isolate, self._cut_link, self._fill_disk, self._slow_disk,
            self._slow_disk, self._lose_plugin,
        ]  # fmt: skip
        interval_s = random.choice((8, 15, 30))
        async with trio.open_nursery() as tasks:
            if is_lasting:
                node = random.choice(self._site.hosts)
                self._struck.add(node.peer_id)
                tasks.start_soon(self._strike, random.choice((self._die, self._die, self._wear_out_disk)), node)
                await self._last(GONE_AFTER_S)
            while not self._peace.is_set():
                spared = [node for node in self._site.hosts if node.peer_id not in self._struck]
                if spared:
                    node = random.choice(spared)
                    self._struck.add(node.peer_id)
                    tasks.start_soon(self._strike, random.choice(kinds), node)
                await self._last(random.expovariate(1 / interval_s))

    def make_peace(self) -> None:
        self._peace.set()

    async def _strike(self, kind: Callable[[SimulatedNode], Awaitable[None]], node: SimulatedNode) -> None:
        await kind(node)
        self._struck.remove(node.peer_id)

    async def _last(self, duration_s: float | None = None) -> None:
        with trio.move_on_after(self._random.uniform(2, 25) if duration_s is None else duration_s):
            await self._peace.wait()

    async def _crash(self, node: SimulatedNode, name: str = "crash", duration_s: float | None = None) -> None:
        with self._site.fault(name, Effect.DOWN, node, is_evident=lambda: not node.is_running):
            await self._site.hold_down(node, "fault")
            self._site.look()
            with trio.CancelScope() as self._site.crashes[node.peer_id]:
                await self._last(duration_s)
            self._site.crashes.pop(node.peer_id, None)
            await self._site.release(node, "fault")

    async def _die(self, node: SimulatedNode) -> None:
        """Take the host away until the end of the run. It vanishes without closing its connections."""
        with self._site.fault("death", Effect.DOWN, node):
            await self._cut_off(node, math.inf)

    async def _isolate(self, node: SimulatedNode) -> None:
        with self._site.fault("isolation", Effect.DOWN, node):
            await self._cut_off(node, None)

    async def _cut_off(self, node: SimulatedNode, duration_s: float | None) -> None:
        others = [f"node-{number}" for number in range(MOST_HOSTS) if number != node.number]
        await self._cut([(node.peer_id, other) for other in others], duration_s)

    async def _cut_link(self, node: SimulatedNode) -> None:
        other = self._random.choice([host for host in self._world.nodes if host is not node])
        noticed_s = trio.current_time() + SILENCE_S
        with self._site.fault("cut", Effect.CUT, node, other, is_evident=lambda: trio.current_time() >= noticed_s):
            await self._cut([(node.peer_id, other.peer_id)], None)

    async def _cut(self, links: list[tuple[str, str]], duration_s: float | None) -> None:
        for link in links:
            self._cuts[frozenset(link)] += 1
            self._world.network.cut(*link)
        await self._last(duration_s)
        for link in links:
            self._cuts[frozenset(link)] -= 1
            if not self._cuts[frozenset(link)]:
                self._world.network.heal(*link)

    async def _pause(self, node: SimulatedNode) -> None:
        """Stop the process with SIGSTOP. The fault ends early if an operator kills the process."""
        if node.is_up:
            node.pause()
            with self._site.fault("pause", Effect.DOWN, node), trio.move_on_after(self._random.uniform(2, 15)):
                while node.is_paused and not self._peace.is_set():
                    await trio.sleep(OBSERVE_S)
            node.resume()

    async def _fill_disk(self, node: SimulatedNode) -> None:
        """Fill the disk, which is evident once a write has failed. A node that starts meanwhile exits again."""
        with self._site.fault(
            "full disk",
            Effect.DOWN,
            node,
            is_evident=lambda: node.replica is None or bool(node.replica.availability.suspension),
        ):
            node.disk.fill_up_after(0)
            await self._last()
            node.disk.make_room()
            await self._site.release(node, "fault")

    async def _wear_out_disk(self, node: SimulatedNode) -> None:
        typical_s = self._random.choice((1, 3, 6))
        await self._slow_down(node, lambda: typical_s * self._random.uniform(0.7, 1.3), math.inf)

    async def _slow_disk(self, node: SimulatedNode) -> None:
        await self._slow_down(node, draw_sync_times(self._random), self._random.uniform(10, 60))

    async def _slow_down(self, node: SimulatedNode, draw: Callable[[], float], duration_s: float) -> None:
        """Slow the disk down. The fault is evident once the node has made more than ``RECENT_WRITES`` slow syncs."""
        syncs = Counter[int]()

        def sync_s() -> float:
            syncs[node.lives] += 1
            return draw()

        with self._site.fault("slow disk", Effect.SLOW, node, is_evident=lambda: syncs[node.lives] > RECENT_WRITES):
            node.slow_disk(sync_s)
            await self._last(duration_s)
            node.slow_disk(None)

    async def _lose_plugin(self, node: SimulatedNode) -> None:
        """Restart the node without a plugin, and later with it."""
        node.plugins = ()
        await self._crash(node, "restart", 0.2)
        with self._site.fault(
            "missing plugin",
            Effect.CANNOT_LEAD,
            node,
            is_evident=lambda: node.replica is not None and node.replica.availability.missing_plugin is not None,
        ):
            await self._last()
            node.plugins = None
            await self._crash(node, "restart", 0.2)
