"""Simulates cluster formation on the in-memory network. To run many seeds:

    python -m tests.simulator.forming --count 10000 [--seed 0]

Three quarters of the seeds use ``expect``. In those, no crash, partition or lost message may produce a second cluster.
In the other seeds, a cluster forms on each side of a partition. After the partition heals, a cluster without data must
join the other one. The command stops at the first failing seed and prints its number.
"""

from __future__ import annotations

import argparse
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

import trio
import trio.testing

from tauraft.discovery.static import StaticDiscoverer
from tauraft.formation import messages
from tauraft.formation.decide import Options
from tauraft.formation.driver import Formation
from tauraft.simulator.world import deterministic_scheduling
from tauraft.transport.memory import MemoryNetwork
from tests.formation.test_driver import Replica, Store
from tests.simulator import two_clusters
from tests.simulator.chaos.checkers.one_cluster import OneCluster

NAMESPACE = "/raft/forming"


class Forming:
    """The nodes of one namespace. Their processes can be killed and restarted, and their disks survive."""

    def __init__(self, seed: int, count: int, nursery: trio.Nursery) -> None:
        self.random = Random(seed)
        self.network = MemoryNetwork(Random(self.random.getrandbits(64)), delay_s=(0.0005, 0.05))
        self.names = [f"n{number:02}" for number in range(count)]
        self.disks = {name: Store() for name in self.names}
        self.one = OneCluster()
        self.members: set[str] = set()
        self.lives: dict[str, trio.CancelScope] = {}
        self._nursery = nursery

    def start(self, name: str, options: Options, after_s: float = 0.0, *, dies_with_genesis: bool = False) -> None:
        scope = self.lives[name] = trio.CancelScope()
        self._nursery.start_soon(partial(self._live, name, options, after_s, scope, dies_with_genesis))

    async def _live(
        self, name: str, options: Options, after_s: float, scope: trio.CancelScope, dies_with_genesis: bool
    ) -> None:
        with scope:
            await trio.sleep(after_s)
            began = trio.current_time()
            async with self.network.transport(name) as transport:
                known = [a for other in self.names if other != name for a in self.network.transport(other).addresses]
                formation = Formation(
                    transport,
                    NAMESPACE,
                    messages.JoinRequest(name, self.names.index(name) + 1, transport.addresses, "machine", 1),
                    self.disks[name],
                    options=options,
                    discoverers=[StaticDiscoverer(known)],
                    random=Random(self.random.getrandbits(64)),
                    age_s=lambda: trio.current_time() - began,
                    waiting=lambda reason: None,
                )
                formed = await formation.form()
                self.one.took_up(name, formed.genesis)
                if dies_with_genesis:
                    return  # the genesis is on this node's disk, but the node dies before it becomes a member
                self.members.add(name)
                formation.became_member(Replica(formed.genesis))
                await trio.sleep_forever()

    def kill(self, name: str) -> None:
        self.members.discard(name)
        self.network.stop(name)
        self.lives[name].cancel()

    async def all_are_members(self, seconds: float = 120) -> None:
        with trio.fail_after(seconds):
            while len(self.members) < len(self.names):
                await trio.sleep(0.05)


def play(seed: int, count: int, story: Callable[[Forming], Awaitable[None]]) -> None:
    async def main() -> None:
        with trio.fail_after(3_600):
            async with trio.open_nursery() as nursery:
                await story(Forming(seed, count, nursery))
                nursery.cancel_scope.cancel()

    with deterministic_scheduling(seed):
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def windows(forming: Forming, expect: int | None = None) -> Options:
    """Return formation options with a random bootstrap timeout, as if each node were configured separately."""
    return Options(bootstrap_timeout_s=forming.random.choice((1.0, 2.0, 10.0)), expect=expect)


async def expected(forming: Forming) -> None:
    """Form a cluster with ``expect`` set on every node, while nodes crash, links are cut and messages are lost."""
    random, count = forming.random, len(forming.names)
    for number, name in enumerate(forming.names):
        for other in forming.names[number + 1 :]:
            forming.network.set_faults(name, other, loss=random.choice((0.0, 0.0, 0.05, 0.3)))
        forming.start(name, windows(forming, count), random.uniform(0, 2))
    for _ in range(8):
        await trio.sleep(random.choice((0.05, 0.3, 2.0)))
        if random.random() < 0.5:
            victim = random.choice(forming.names)
            forming.kill(victim)
            await trio.sleep(random.uniform(0, 0.5))
            forming.start(victim, windows(forming, count), random.uniform(0, 1))
        elif random.random() < 0.5:
            cut = random.randrange(1, count)
            names = random.sample(forming.names, count)
            forming.network.partition(names[:cut], names[cut:])
        else:
            for _ in range(random.randint(1, count)):
                forming.network.cut(*random.sample(forming.names, 2), both_ways=random.random() < 0.5)
        await trio.sleep(random.choice((0.0, 0.1, 5.0)))
        if random.random() < 0.7:
            forming.network.heal()
    forming.network.heal()
    for number, name in enumerate(forming.names):
        for other in forming.names[number + 1 :]:
            forming.network.set_faults(name, other, loss=0.0)
    await forming.all_are_members()


def play_seed(seed: int) -> None:
    count = 2 + seed // 4 % 6
    if seed % 4:
        play(seed, count, expected)
    else:
        two_clusters.play(seed, min(count, 5), two_clusters.met)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)  # otherwise each simulated power cut logs a traceback
    began_s = time.monotonic()
    for seed in range(options.seed, options.seed + options.count):
        try:
            play_seed(seed)
        except BaseException:
            print(f"seed {seed} failed: python -m tests.simulator.forming --count 1 --seed {seed}", flush=True)
            raise
        if seed % 100 == 99:
            print(f"up to seed {seed}: none failed, {time.monotonic() - began_s:.0f} s", flush=True)


if __name__ == "__main__":
    main()
