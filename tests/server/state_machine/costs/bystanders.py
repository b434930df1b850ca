"""Fills a replica with rows, waiters, timers, sessions and jobs that the measured commands do not concern.

A *bystander* is a pair of sessions: one holds something of every kind under names of its own, and the other waits for
each of those things. The names sort before and after those of the measured commands.

Each bystander also adds to two things that the measured commands do use. The session ``busy`` holds and awaits more and
more, as an application with many tasks does. The primitives named ``CROWDED`` get more holders, waiters and items.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import product
from typing import Final

from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol.delegation import OpenFor, RunFor
from tauraft.protocol.system import Open, Tick, UseToken
from tauraft.server.state_machine.timers import AT_ONCE, END
from tauraft.util.names import SYSTEM
from tauraft_plugins.cron.machine.firing import RETENTION_US
from tauraft_primitives.barriers import messages as barriers
from tauraft_primitives.console import messages as console
from tauraft_primitives.counters import messages as counters
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.elections import messages as elections
from tauraft_primitives.groups import messages as groups
from tauraft_primitives.kv import messages as kv
from tauraft_primitives.locks import messages as locks
from tauraft_primitives.once import messages as once
from tauraft_primitives.partitions import messages as partitions
from tauraft_primitives.queues import messages as queues
from tauraft_primitives.rates import messages as rates
from tauraft_primitives.rwlocks import messages as rwlocks
from tauraft_primitives.semaphores import messages as semaphores
from tests.primitives.harness import SECOND_NS, SessionOf
from tests.primitives.mailer import Mailer
from tests.server.state_machine.costs.meter import Meter

CROWDED: Final = "crowded"
IDLE: Final = "idle"  # an empty queue, for whose items every bystander waits
LONG_S: Final = 3_000.0  # outlasts all stories
YEARLY: Final = read_spec("@yearly")
ZONED: Final = read_spec("@yearly", "Asia/Tokyo")


class World(Meter):
    """A replica with ``count`` bystanders."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self.busy = self.open()
        # Scheduling takes a shortcut while a clock has few timers, so every world has enough to do without it.
        for is_wall, number in product((False, True), range(AT_ONCE)):
            timer = SYSTEM, f"{is_wall}/{number}", END, encode_message(Tick()), "wall" if is_wall else "cluster"
            self.machine.runner.in_own_scope(partial(self.machine.state.timers.schedule, *timer))
        names = [f"{'az'[number % 2]}{number:03}" for number in range(count)]
        self._add_expired(names)
        for name in names:
            holder, waiter = self.open(), self.open()
            for add in (self._add_data, self._add_holds, self._add_meetings, self._add_queues, self._add_jobs):
                add(name, holder, waiter)
            self._add_callers(name, holder)
            self._add_doubted(f"{name}/doubted", holder)
            self._add_overlap(f"{name}/overlapped")
            self._add_left_over(f"{name}/left-over")
        self.busy.learn()
        self.advance(10)  # the short locks are lost, and the jobs without a process are reported

    def _add_data(self, name: str, holder: SessionOf, waiter: SessionOf) -> None:
        self.run(holder, kv.Put(name, b"", LONG_S))
        self.run(holder, kv.PutIf(f"{name}/leased", b"", attach=self.run(self.busy, kv.GrantLease(LONG_S)).id))
        self.run(self.busy, kv.PutIf(f"{name}/attached", b"", attach=0))
        self.run(holder, counters.Add(name))
        self.run(holder, counters.Reserve(name, 1))
        self.run(holder, rates.TakeTokens(name, 1 / LONG_S, 1))
        self.wait(waiter, rates.TakeTokens(name, 1 / LONG_S, 1))
        self.run(holder, console.Admit(console.hash_of(name)))

    def _add_holds(self, name: str, holder: SessionOf, waiter: SessionOf) -> None:
        token = self.run(holder, locks.Acquire(name, ttl=LONG_S)).token
        self.wait(self.busy, locks.Acquire(name, party=holder.id), LONG_S)
        self.wait(waiter, locks.AwaitEnd(name, token))
        self.wait(waiter, locks.AwaitRecall(()))
        self.run(self.busy, locks.Acquire(f"{name}/broken"))
        self.run(holder, locks.Break(f"{name}/broken", "stuck"))
        for command in (
            semaphores.AcquirePermits(name, 1),
            rwlocks.AcquireRw(name, "write"),
            elections.Campaign(name),
            once.Begin(name),
        ):
            self.run(self.busy, command)
            self.wait(waiter, command)
        self.run(
            holder,
            elections.Resign(
                f"{name}/short", self.run(holder, elections.Campaign(f"{name}/short", min_tenure=LONG_S)).token
            ),
        )
        self.run(holder, locks.Acquire(f"{name}/lost", ttl=1, lock_delay=LONG_S))
        self.run(holder, semaphores.Resize(f"{name}/unused", 1))
        for crowding in (
            locks.Acquire(CROWDED),
            semaphores.AcquirePermits(CROWDED, 1_000),
            rwlocks.AcquireRw(CROWDED, "read"),
            elections.Campaign(CROWDED),
        ):
            self.send(holder, crowding)

    def _add_meetings(self, name: str, holder: SessionOf, waiter: SessionOf) -> None:
        self.run(self.busy, groups.Join(name))
        self.run(holder, groups.Join(CROWDED))
        worker = self.run(self.busy, partitions.JoinWorkers(name, 2))
        taken = self.run(self.busy, partitions.TakePartition(name, worker))
        self.wait(self.busy, partitions.AwaitCall(name, taken.partition, taken.token))
        self.run(self.busy, partitions.TakePartition(name, worker))
        self.wait(self.busy, partitions.TakePartition(name, worker))
        self.run(holder, partitions.JoinWorkers(f"{name}/free", 1))
        self.wait(waiter, barriers.PassGate(name))
        self.run(holder, barriers.OpenGate(f"{name}/open"))
        self.wait(waiter, barriers.AwaitLatch(name, 1))
        self.wait(self.busy, barriers.Arrive(name, 2))
        self.run(self.busy, barriers.Arrive(f"{name}/met", 1))
        self.wait(self.busy, barriers.Enter(name, 2))
        self.run(holder, barriers.Enter(f"{name}/inside", 1))

    def _add_queues(self, name: str, holder: SessionOf, waiter: SessionOf) -> None:
        self.run(holder, queues.Enqueue(name, b"", more=(b"", b"")))
        acked, buried, _ = self.run(self.busy, queues.TakeItems(name, LONG_S, 3))
        self.run(self.busy, queues.Ack(acked.token))
        self.run(self.busy, queues.Bury(buried.token, "bad"))
        self.run(holder, queues.Enqueue(CROWDED, b"", priority=-1, group=name))
        self.run(holder, Mailer.send(name, delay=LONG_S, queue=CROWDED))
        self.run(holder, Mailer.failed(name, queues.DeadLetter(name, name, 1, "bad", 1, ())))
        self.wait(waiter, queues.TakeItems(IDLE, wait=True))

    def _add_jobs(self, name: str, holder: SessionOf, waiter: SessionOf) -> None:
        """Add jobs that are due and have no process, a failure that nobody has taken, and an idle and a hung process."""
        self.run(holder, cron.Put(f"{name}/unserved", YEARLY, cron.Policy(grace=LONG_S), run_now=True))
        zoned = replace(ZONED, timezone=name)
        self.run(holder, cron.Put(f"{name}/stored", zoned, plan=cron.Plan(f"{name}/function"), run_now=True))
        self.run(holder, cron.Subscribe((name, f"{name}/unserved")))
        self.run(self.busy, cron.Subscribe((f"own/{name}",)))
        self.run(waiter, cron.Register((f"{name}/idle",)))
        self.run(waiter, cron.Put(f"{name}/idle", YEARLY, run_now=True))
        self.run(waiter, cron.Finish(self.run(waiter, cron.Serve()).token, "failed"))
        self.wait(waiter, cron.Serve())
        silent = self.open()
        self.run(silent, cron.Register((f"{name}/silent",)))
        self.run(silent, cron.Put(f"{name}/silent", YEARLY, run_now=True))
        self.run(silent, cron.Take(1))
        self.end(silent)
        self.run(holder, cron.Register((name,), limits=(cron.Limits(name, 9),)))
        self.run(holder, cron.Put(name, YEARLY, cron.Policy("all", overlap="allow"), run_now=True))
        self.run(holder, cron.Finish(self.run(holder, cron.Serve()).token, "failed", cron.Output(1, "text")))
        self.run(holder, cron.Trigger(name))
        token = self.run(holder, cron.Serve()).token
        self.run(holder, cron.Begin(token))
        self.run(holder, cron.Cancel(name))
        self.run(holder, cron.Delete(name))
        self.run(holder, cron.Put(name, YEARLY, cron.Policy("all", overlap="allow"), run_now=True))
        self.run(holder, cron.Delete(name, when_unused=True))
        self.run(holder, cron.Put(f"{name}/pruned", YEARLY))
        self.run(holder, cron.Pause(f"{name}/pruned", True))
        self.run(holder, cron.Delete(f"{name}/pruned", when_unused=True))
        self.run(waiter, cron.Subscribe((f"{name}/idle",)))
        for command in (cron.AwaitStop(token), cron.AwaitCancel(), cron.AwaitFailure()):
            self.wait(waiter, command)

    def _add_doubted(self, name: str, holder: SessionOf) -> None:
        """Add a session that waits for an item and for an outcome, and has been silent since both were lost."""
        lost, silent = self.open(), self.open()
        self.run(holder, queues.Enqueue(name, b""))
        for session in (lost, silent):
            self.send(session, queues.TakeItems(name, LONG_S, wait=True))
            self.run(session, cron.Subscribe((name,)))
            self.send(session, cron.AwaitFailure())
        self.run(lost, cron.Register((name,)))
        self.run(lost, cron.Put(name, YEARLY, run_now=True))
        self.run(lost, cron.Finish(self.run(lost, cron.Serve()).token, "failed"))
        self.end(lost)

    def _add_expired(self, names: list[str]) -> None:
        """Add one-off schedules that have finished and been deleted, and return the wall clock to where it was."""
        spec = read_spec(cron.moment(0))
        for name in names:
            self.run(self.busy, cron.Put(name, spec, cron.Policy(misfire="skip"), cron.Plan(f"{name}/expired")))
        self.advance(0)
        self.advance(0, wall_seconds=RETENTION_US / 1e6)
        self.set_wall_back(RETENTION_US / 1e6)

    def _add_overlap(self, name: str) -> None:
        """Add a job whose tick will come due while the process of its earlier run is silent."""
        silent, spec = self.open(), read_spec(cron.moment(self.wall_ns // 1_000 + 5_000_000))
        self.run(silent, cron.Register((name,)))
        self.run(silent, cron.Put(name, spec, run_now=True))
        self.run(silent, cron.Take(1))

    def _add_left_over(self, name: str) -> None:
        """Add a job whose cancelled run has ended without its function."""
        hung = self.open()
        self.run(hung, cron.Register((name,)))
        self.run(hung, cron.Put(name, YEARLY, run_now=True))
        token = self.run(hung, cron.Serve()).token
        self.run(hung, cron.Begin(token))
        self.run(hung, cron.Cancel(name))
        self.run(hung, cron.Stopped(token))

    def _add_callers(self, name: str, gateway: SessionOf) -> None:
        secret, ttl_ns = name.encode().ljust(32), int(LONG_S * SECOND_NS)
        session = self.run(gateway, OpenFor("http", Rank.CLIENT, sha256(secret).digest(), ttl_ns, None))
        for request_id, command in (("put", kv.Put(f"{name}/http", b"")), ("wait", barriers.PassGate(name))):
            self.send(
                gateway, RunFor("http", Rank.CLIENT, (encode_message(command),), session, secret, request_id, ttl_ns)
            )
        self.own(Open(secret, b"", ttl_ns, name, name, 1, None, presence=name))
        self.own(UseToken(name, self.wall_ns // SECOND_NS, name, 1))
