"""Short uses of each bundled primitive and of the machine's own commands, whose every step is measured.

A step may read or answer everything that it concerns, such as all waiters of a gate that it opens. A story therefore
uses ``CROWDED`` only for the steps that concern none of the crowd. Listings ask for a page of one or two rows.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any, Final

from tauraft.fsm import Command
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol import system
from tauraft.protocol.delegation import CloseFor, KeepAliveFor, OpenFor, RunFor
from tauraft.protocol.operators import ListSessions, RevokeSession
from tauraft.server.state_machine.eviction import largest_first
from tauraft_primitives.barriers import messages as barriers
from tauraft_primitives.console import messages as console
from tauraft_primitives.counters import messages as counters
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.elections import messages as elections
from tauraft_primitives.fencing.messages import CheckHold, HeldNames
from tauraft_primitives.groups import messages as groups
from tauraft_primitives.kv import messages as kv
from tauraft_primitives.locks import messages as locks
from tauraft_primitives.once import messages as once
from tauraft_primitives.partitions import messages as partitions
from tauraft_primitives.queues import messages as queues
from tauraft_primitives.rates import messages as rates
from tauraft_primitives.rwlocks import messages as rwlocks
from tauraft_primitives.semaphores import messages as semaphores
from tests.primitives.harness import SECOND_NS
from tests.primitives.mailer import Mailer
from tests.server.state_machine.costs.bystanders import CROWDED, IDLE, World

JULY: Final = read_spec("0 0 1 7 *")  # no bystander's job is due at the same time


def keys(world: World) -> None:
    me = world.busy
    revision = world.run(me, kv.Put("key", b"1", ttl=1))
    world.run(me, kv.PutIf("key/attached", b"", if_absent=True, attach=0))
    assert world.run(me, kv.CompareAndSet("key/new", None, b""))
    world.run(me, kv.WriteBatch((kv.Write("key/a", b""), kv.Write("key/new", None))))
    world.run(me, kv.Transact((kv.Compare("key", "exists", "==", True),), (encode_message(kv.Put("key/b", b"")),), ()))
    assert world.ask(kv.Get("key")) and world.ask(kv.Get("key", revision))
    world.ask(kv.Items("key", 2, world.ask(kv.Keys("key", 1)).cursor))
    world.ask(kv.Sizes("key", 2, world.ask(kv.Sizes("key", 1)).cursor))
    world.ask(kv.Count(""))
    assert world.run(me, kv.Increment("key", 0)) == 1
    assert world.ask(kv.GetMany(("key", "key/new"))) == (b"1", None)
    assert world.run(me, kv.Delete("key/a"))
    assert world.run(me, kv.DeleteRange("key/", "key0")) == 2
    world.pass_time(2)


def leases(world: World) -> None:
    me, other = world.busy, world.open()
    world.withdraw(me, world.send(me, kv.GrantLease(5)))
    lease = world.run(me, kv.GrantLease(5))
    world.run(me, kv.PutIf("leased", b"", attach=lease.id))
    world.run(me, kv.RenewLease(lease.id, lease.token))
    world.run(me, kv.TransferLease(lease.id, lease.token, other.id))
    world.run(other, kv.RevokeLease(lease.id, world.run(other, kv.AdoptLease(lease.id, 5)).token))
    assert world.ask(kv.DescribeLease(world.run(me, kv.GrantLease(2)).id))
    world.pass_time(3)
    world.run(other, kv.PutIf("leased", b"", attach=world.run(other, kv.GrantLease(5)).id))
    world.end(other)


def numbers(world: World) -> None:
    me = world.busy
    for command in (counters.Add("counter"), counters.Reset("counter"), counters.Reserve("ids", 10)):
        world.run(me, command)
    world.ask(counters.Count("counter"))
    world.run(me, rates.TakeTokens("rate", 1, 1))
    assert not world.run(me, rates.TryTokens("rate", 1, 1))
    world.withdraw(me, world.wait(me, rates.TakeTokens("rate", 1, 1)))
    world.wait(me, rates.TakeTokens("rate", 1, 1))
    world.run(me, rates.Retune("rate", 2, 1, 1, 1))
    assert world.ask(rates.AskRate("rate"))
    world.pass_time(1)


def locking(world: World) -> None:
    me, other = world.busy, world.open()
    token = world.run(other, locks.Acquire("lock", ttl=1, lock_delay=1)).token
    world.run(other, locks.Renew("lock", token))
    world.run(other, locks.Acquire("unrenewed", ttl=1))
    world.run(other, locks.RenewAll(("lock",), (token,)))
    world.run(other, CheckHold(token))
    world.withdraw(me, world.wait(me, locks.AwaitEnd("lock", token)))
    waiting = world.wait(me, locks.Acquire("lock", party=1 << 40, attempt=1))
    for query in (
        locks.AskStanding("lock", me.id, 1),
        locks.Info("lock"),
        locks.ExplainLock("lock"),
        locks.ListLocks("l", 1),
        locks.Holds("lock", token),
        HeldNames((token,)),
    ):
        assert world.ask(query)
    world.pass_time(1.5)
    world.pass_time(1.5)
    world.run(me, locks.Release("lock", waiting.value.token))
    world.withdraw(me, world.send(me, locks.AcquireAll(("lock", "other"))))
    world.run(me, locks.AcquireAll(("lock", "other"), attempt=2))
    world.run(me, locks.GiveBack(("lock", "other"), 2))
    crowded = world.wait(other, locks.Acquire(CROWDED, attempt=3))
    assert world.ask(locks.AskStanding(CROWDED, other.id, 3))
    world.withdraw(other, crowded)
    # The answer to ``AwaitRecall`` lists the holder's broken locks, and the busy session has many of those.
    world.run(other, locks.Acquire("lock"))
    world.withdraw(other, world.wait(other, locks.AwaitRecall(())))
    world.wait(other, locks.AwaitRecall(()))
    world.run(me, locks.Break("lock", "stuck"))
    world.end(other)


def permits(world: World) -> None:
    me, other = world.busy, world.open()
    token = world.run(other, semaphores.AcquirePermits("pool", 1)).token
    waiting = world.wait(me, semaphores.AcquirePermits("pool", 1, attempt=1))
    assert world.ask(semaphores.PermitsStanding("pool", me.id, 1))
    assert world.ask(semaphores.PermitsInfo("pool")) and world.ask(semaphores.HoldsPermits("pool", token))
    world.run(me, semaphores.Resize("pool", 2))
    world.withdraw(me, waiting)
    world.run(me, semaphores.ReleasePermits(CROWDED, world.run(me, semaphores.AcquirePermits(CROWDED, 1_000)).token))
    world.run(other, semaphores.AcquirePermits(CROWDED, 1_000, attempt=2))
    world.run(other, semaphores.GiveBackPermits(CROWDED, 2))
    world.end(other)


def reading_and_writing(world: World) -> None:
    me, other = world.busy, world.open()
    token = world.run(other, rwlocks.AcquireRw("rw", "write")).token
    waiting = world.wait(me, rwlocks.AcquireRw("rw", "read", attempt=1))
    assert world.ask(rwlocks.RwStanding("rw", me.id, 1))
    assert world.ask(rwlocks.RwInfo("rw")) and world.ask(rwlocks.HoldsRw("rw", token))
    world.run(other, rwlocks.Downgrade("rw", token))
    world.withdraw(me, waiting)
    world.run(me, rwlocks.ReleaseRw(CROWDED, world.run(me, rwlocks.AcquireRw(CROWDED, "read")).token))
    world.run(other, rwlocks.AcquireRw(CROWDED, "read", attempt=2))
    world.run(other, rwlocks.GiveBackRw(CROWDED, 2))
    world.end(other)


def electing(world: World) -> None:
    me, other = world.busy, world.open()
    token = world.run(me, elections.Campaign("leader")).token
    waiting = world.wait(other, elections.Campaign("leader", min_tenure=1))
    world.run(me, elections.Proclaim("leader", token, b"new"))
    for query in (
        elections.GetLeader("leader"),
        elections.AskElection("leader"),
        elections.ListElections("l", 1),
        elections.Leads("leader", token),
    ):
        assert world.ask(query)
    world.run(me, elections.Transfer("leader", token, other.id))
    world.wait(me, elections.Campaign("leader", min_tenure=9, attempt=1))
    world.run(other, elections.Resign("leader", waiting.value.token))
    world.pass_time(2)
    world.run(me, elections.GiveBackTerm("leader", 1))
    assert world.run(me, elections.EndDelay("leader"))
    crowded = world.wait(other, elections.Campaign(CROWDED, attempt=2))
    assert world.ask(elections.CampaignStanding(CROWDED, other.id, 2))
    world.withdraw(other, crowded)
    world.run(other, elections.Campaign("leader"))
    world.end(other)


def running_once(world: World) -> None:
    me, other = world.busy, world.open()
    world.withdraw(me, world.send(me, once.Begin("work")))
    world.run(me, once.GiveUpTurn("work", world.run(me, once.Begin("work")).token))
    world.run(me, once.Begin("work", attempt=1))
    world.wait(other, once.Begin("work"))
    world.run(me, once.GiveBackTurn("work", 1))
    waiting = world.wait(me, once.Begin("work"))
    world.end(other)
    assert world.ask(once.HasTurn("work", waiting.value.token)) and world.ask(once.AskOnce("work"))
    world.run(me, once.Finish("work", waiting.value.token, ttl=5))
    assert world.run(me, once.ForgetOnce("work"))


def grouping(world: World) -> None:
    me, other = world.busy, world.open()
    member = world.run(me, groups.Join(CROWDED))
    world.run(me, groups.UpdateMember(CROWDED, member.id, member.token, b"new"))
    assert world.ask(groups.IsMember(CROWDED, member.id, member.token)) and world.ask(
        groups.ListMembers(CROWDED, "", 1)
    )
    world.run(me, groups.LeaveGroup(CROWDED, member.id, member.token))
    world.run(me, groups.Join(CROWDED, attempt=1))
    world.run(me, groups.GiveBackMember(CROWDED, 1))
    world.run(other, groups.Join(CROWDED))
    world.end(other)


def partitioning(world: World) -> None:
    me, other = world.busy, world.open()
    worker = world.run(me, partitions.JoinWorkers("shards", 2))
    world.withdraw(me, world.send(me, partitions.TakePartition("shards", worker)))
    world.run(me, partitions.TakePartition("shards", worker, attempt=1))
    world.run(me, partitions.GiveBackPartition("shards", 1))
    taken = world.run(me, partitions.TakePartition("shards", worker))
    world.withdraw(me, world.wait(me, partitions.AwaitCall("shards", taken.partition, taken.token)))
    world.run(other, partitions.TakePartition("shards", world.run(other, partitions.JoinWorkers("shards", 2))))
    assert world.ask(partitions.HoldsPartition("shards", taken.partition, taken.token))
    assert world.ask(partitions.AskPartitions("shards"))
    world.run(me, partitions.ReleasePartition("shards", taken.partition, taken.token))
    world.end(other)
    world.run(me, partitions.JoinWorkers("shards", 2, attempt=2))
    world.run(me, partitions.GiveBackWorker("shards", 2))
    world.run(me, partitions.LeaveWorkers("shards", worker))


def gates_and_latches(world: World) -> None:
    me = world.busy
    for waiting, query, opening, closing in (
        (barriers.PassGate("gate"), barriers.AskGate, barriers.OpenGate("gate"), barriers.CloseGate),
        (barriers.AwaitLatch("gate", 1), barriers.AskLatch, barriers.CountDown("gate", 1), barriers.ResetLatch),
    ):
        world.withdraw(me, world.wait(me, waiting))
        world.wait(me, waiting)
        assert world.ask(query("gate"))
        world.run(me, opening)
        world.run(me, closing("gate"))


def cyclic_barriers(world: World) -> None:
    me, other = world.busy, world.open()
    world.wait(other, barriers.Arrive("round", 2))
    world.run(me, barriers.Acted("round", world.run(me, barriers.Arrive("round", 2, has_action=True)).act))
    assert world.ask(barriers.AskCyclic("round"))
    world.end(other)
    world.run(me, barriers.Reset("round"))
    world.withdraw(me, world.wait(me, barriers.Arrive("round", 2)))
    world.run(me, barriers.Reset("round"))
    world.wait(me, barriers.Arrive("round", 2, attempt=1))
    world.run(me, barriers.GiveUp("round", 1))
    world.run(me, barriers.Abort("round", 2))


def double_barriers(world: World) -> None:
    me, other = world.busy, world.open()
    world.withdraw(me, world.send(me, barriers.Enter("room", 1)))
    world.run(me, barriers.Depart("room", world.run(me, barriers.Enter("room", 1)).place))
    world.run(me, barriers.Enter("room", 1, attempt=1))
    world.run(me, barriers.GiveBackPlace("room", 1))
    world.wait(other, barriers.Enter("room", 2))
    place = world.run(me, barriers.Enter("room", 2)).place
    assert world.ask(barriers.AskDouble("room"))
    world.withdraw(me, world.wait(me, barriers.Leave("room", place)))
    world.end(other)


def queueing(world: World) -> None:
    me, other = world.busy, world.open()

    def claim(**options: Any) -> int:
        return world.run(me, queues.TakeItems(CROWDED, **options))[0].token

    world.run(me, queues.Declare(CROWDED, 100))
    world.run(me, queues.Enqueue(CROWDED, b"", "id", group="mine", dedupe_for=1))
    world.withdraw(me, world.send(me, queues.TakeItems(CROWDED)))
    world.run(me, queues.Nack(claim(groups=("mine",)), delay=1))
    world.run(me, queues.Enqueue(CROWDED, b"", ttl=1))
    world.pass_time(2)
    world.run(me, queues.GiveBack(claim()))
    world.run(me, queues.Bury(claim(), "bad"))
    assert world.ask(queues.Dead(CROWDED, 1)).items
    assert world.run(me, queues.Redrive(CROWDED, 1)).count
    token = claim()
    assert world.run(me, queues.Extend((token,), 9))
    assert world.ask(queues.ClaimedFrom((token,))) and world.ask(queues.TimeLeft(CROWDED, (token,)))
    world.run(me, queues.Ack(token))
    for query in (
        queues.AckedBy(CROWDED, "id"),
        queues.Peek(CROWDED),
        queues.Peek(CROWDED, "id"),
        queues.Length(CROWDED),
        queues.ReadStats(CROWDED),
        queues.ListQueues(limit=1),
    ):
        assert world.ask(query)
    world.pass_time(2)
    world.run(me, queues.Enqueue(CROWDED, b"", more=(b"", b"")))
    assert not world.run(me, queues.AckMany(CROWDED, (claim(),)))
    assert world.run(me, queues.Pop(CROWDED))
    world.run(other, queues.TakeItems(CROWDED))
    world.end(other)
    world.run(me, queues.Stats(CROWDED))
    world.run(me, queues.Pause(IDLE, True))
    world.run(me, queues.Enqueue(IDLE, b""))
    world.run(me, queues.Pause(IDLE, False))
    world.run(me, queues.Enqueue(IDLE, b""))
    world.withdraw(me, world.wait(me, queues.TakeItems(IDLE, wait=True)))
    for purge in (queues.Purge("queue"), queues.Purge("queue", id="id"), queues.Purge("queue", everything=True)):
        world.run(me, queues.Enqueue("queue", b"", "id"))
        assert world.run(me, purge).count
    world.run(me, queues.Enqueue("swept", b"", more=(b"",) * 100))
    world.run(me, queues.Declare("swept", 1))
    world.pass_time(1)


def dead_letters(world: World) -> None:
    me = world.open()
    world.run(me, Mailer.send("mail", group="mail", queue=CROWDED))
    world.run(me, queues.Bury(world.run(me, queues.TakeItems(CROWDED, groups=("mail",)))[0].token, "bad"))
    world.pass_time(0.001)
    assert world.run(me, queues.CancelItem(CROWDED, "mail"))


def lost_claims(world: World) -> None:
    lost, heir = world.open(), world.open()
    world.run(lost, queues.Enqueue("lost", b""))
    world.run(lost, queues.TakeItems("lost"))
    reply = world.wait(heir, queues.TakeItems("lost", wait=True))
    world.end(lost)
    world.own(system.KeepAlive(((heir.id, 1),)))
    world.run(heir, queues.Ack(reply.value[0].token))


def cron_runs(world: World) -> None:
    me = world.open()
    world.run(me, cron.Declare("job", read_spec("@every 1h"), cron.Policy("any", retries=1, timeout=1, grace=9)))
    world.run(me, cron.Register(("job",)))
    world.run(me, cron.Register(("function",), adds=True))
    world.withdraw(me, world.wait(me, cron.Serve()))
    world.run(me, cron.Trigger("job"))
    world.run(me, cron.GiveBack(world.run(me, cron.Serve()).token))
    token = world.run(me, cron.Serve()).token
    world.run(me, cron.Start(token))
    world.withdraw(me, world.wait(me, cron.AwaitStop(token)))
    served = world.wait(me, cron.Serve())
    world.pass_time(1.5)  # the run times out
    world.run(me, cron.Finish(token))  # its function ends
    world.pass_time(1.5)  # and it is retried
    world.run(me, cron.Finish(served.value.token))
    world.run(me, cron.Put("stored", JULY, plan=cron.Plan("function"), run_now=True))
    token = world.run(me, cron.Serve()).token
    assert world.run(me, cron.Begin(token))
    world.withdraw(me, world.wait(me, cron.AwaitCancel()))
    assert world.run(me, cron.Cancel("stored"))
    world.run(me, cron.Stopped(token))
    world.run(me, cron.Finish(token))
    assert world.run(me, cron.Update("stored", ("retries",), policy=cron.Policy(retries=1))).is_done
    world.run(me, cron.Trigger("stored"))
    world.run(me, cron.Supervise(world.run(me, cron.Serve()).token, 9))
    for query in (
        cron.GetJob("job"),
        cron.ListJobs("j", 1),
        cron.FindJobs("job"),
        cron.FindTrouble(1, 1),
        cron.NextTicks("job"),
        cron.History("job"),
    ):
        assert world.ask(query)
    world.end(me)
    for job in ("job", "stored"):
        assert world.run(world.busy, cron.Delete(job, with_history=True))


def time_zones(world: World) -> None:
    zoned = read_spec("0 0 1 7 *", "Europe/Berlin")
    world.run(world.busy, cron.Put("zoned", zoned))
    world.run(world.busy, cron.UpdateZones((cron.ZoneRules(zoned.timezone, zoned.zone, "9999a"),)))
    assert world.ask(cron.ListZones(limit=1)).versions
    world.run(world.busy, cron.Delete("zoned"))


def late_cron_results(world: World) -> None:
    first, second = world.open(), world.open()
    for session in (first, second):
        world.run(session, cron.Register(("limited",), limits=(cron.Limits("limited", 1, 9),)))
    world.run(first, cron.Put("late", read_spec("@every 1h"), plan=cron.Plan("limited"), run_now=True))
    world.withdraw(first, world.send(first, cron.Take(2)))
    run = world.run(first, cron.Take(2))[0].assigned
    world.end(first)
    assert world.run(second, cron.Defer(world.run(second, cron.Serve()).token, is_running=True))
    assert not world.run(second, cron.Report((cron.Result(run.job, run.scheduled_at, run.token, function="limited"),)))
    world.run(second, cron.Delete("late", with_history=True))
    world.end(second)


def cron_failures(world: World) -> None:
    me = world.busy
    world.run(me, cron.Subscribe(("missed",)))
    world.withdraw(me, world.wait(me, cron.AwaitFailure()))
    world.run(me, cron.Declare("missed", read_spec("@every 8s"), cron.Policy(grace=7)))
    world.pass_time(8 - world.wall_ns / SECOND_NS % 8 + 0.1)
    world.pass_time(6.1)
    world.run(me, cron.Reported(world.run(me, cron.AwaitFailure()).id))
    heard = world.wait(me, cron.AwaitFailure())
    world.pass_time(1)
    world.ask(cron.GetFailureArgs(heard.value.id, "missed"))
    world.run(me, cron.Reported(heard.value.id))
    world.run(me, cron.Pause("missed", True))


def cron_runs_in_every_process(world: World) -> None:
    first, second = world.open(), world.open()
    for session in (first, second):
        world.run(session, cron.Register(("everywhere",)))
    world.run(first, cron.Put("everywhere", JULY, cron.Policy("all", overlap="replace"), run_now=True))
    world.run(first, cron.Trigger("everywhere"))
    world.run(first, cron.Start(world.run(first, cron.Serve()).token))
    assert world.run(first, cron.Cancel("everywhere"))
    world.end(first)
    world.run(second, cron.Trigger("everywhere"))
    world.run(second, cron.Pause("everywhere", True))
    world.end(second)


def signing_in(world: World) -> None:
    me, hash_of = world.open(), console.hash_of
    world.run(me, console.Serve("host", "address"))
    world.run(me, console.Admit(hash_of("unused")))
    world.run(me, console.AdmitOperator(hash_of("code")))
    assert world.ask(console.IsAdmitted(hash_of("code")))
    assert world.run(me, console.Enter("code", hash_of("visit")))
    assert world.ask(console.WhoVisits(hash_of("visit"))) and world.ask(console.WhereServed())
    world.run(me, console.Leave("visit"))
    # A code lasts longer than the bystanders' request ids, so its timer is set anew.
    timers, expire = world.machine.state.timers, encode_message(console.Expire(hash_of("unused")))
    world.machine.runner.in_own_scope(lambda: timers.schedule(console.CONSOLE, hash_of("unused"), world.now_ns, expire))
    world.pass_time(1)
    world.end(me)


def sessions(world: World) -> None:
    machine = world.machine
    world.own(system.Open(b"nonce", b"", 2 * SECOND_NS, "peer", "host", 1, None, presence="presence"))
    number = machine.state.revision
    world.own(system.Rest("peer", ((number, 1, machine.state.revision),)))
    world.own(system.EndRest(((number, 1, 0),)))
    world.own(system.KeepAlive(((number, 2),)))
    assert world.ask(ListSessions(0, 2)).sessions
    assert world.measure("presences", lambda: machine.sessions.presences("peer"))
    assert world.run(world.busy, RevokeSession(number))
    world.now_ns += 3 * SECOND_NS
    world.own(system.ExpireSession(number))
    assert machine.sessions.get(number) is None
    other = world.open()
    world.wait(other, barriers.PassGate("closed"), wait_s=1)
    world.pass_time(2)
    world.wait(other, locks.Acquire(CROWDED))
    world.run(other, semaphores.AcquirePermits(CROWDED, 1_000))
    world.own(system.Close(other.id))
    world.run(world.busy, system.Transaction((encode_message(system.Barrier()), encode_message(kv.Put("key", b"")))))
    world.run(world.busy, system.Barrier())


def gateways(world: World) -> None:
    gateway, secret = world.busy, b"s" * 32
    session = world.run(gateway, OpenFor("http", Rank.CLIENT, sha256(secret).digest(), 60 * SECOND_NS, None))

    def request(command: Command[Any], request_id: str, session: int = session) -> RunFor:
        return RunFor("http", Rank.CLIENT, (encode_message(command),), session, secret, request_id, SECOND_NS)

    for _ in ("first", "retry"):
        assert world.send(gateway, request(kv.Put("key", b""), "put", 0)).is_done
        waiting = world.wait(gateway, request(locks.Acquire(CROWDED), "wait"))
    world.withdraw(gateway, waiting)
    world.pass_time(2)
    world.wait(gateway, request(locks.Acquire(CROWDED), "next poll"))
    world.run(gateway, KeepAliveFor("http", Rank.CLIENT, session, secret))
    world.run(gateway, CloseFor("http", Rank.CLIENT, session, secret))


def upkeep(world: World) -> None:
    for command in (
        system.Announce("peer", 1, (), "host", "machine", "disk", ()),
        system.NoteAbsence("peer", 1, False),
        system.CatchUp(1, ""),
        system.ReportMemory("peer", 1 << 30, 1),
        system.ForgetMember("peer"),
        system.UseToken("expired", 0, "peer", 1),
        system.UseToken("revoked", system.KEPT_FOR_GOOD_S),
        system.Keep(1, b"cluster", 0),
        system.Suspend(counters.COUNTERS, 1, "it diverges"),
        system.Resume(counters.COUNTERS),
        system.ProlongHoldOff(2),
        system.ShortenHoldOff(1),
        system.RetryTimers(),
    ):
        world.own(command)


def quota(world: World) -> None:
    machine = world.machine
    for name in (queues.QUEUES, cron.CRON, semaphores.SEMAPHORES):
        evicted = machine.counts.evicted_records
        world.own(system.EvictHistory(name, largest_first(machine.tables, machine.active_fsms())[name] - 1, 0))
        assert machine.counts.evicted_records == evicted + 1
    world.own(system.AdaptQuota(1 << 30))
    world.own(system.SetQuota(1, False))
    world.run(world.busy, locks.Acquire("from the reserve"))
    world.own(system.SetQuota(0, False))


STORIES: Final[tuple[Callable[[World], None], ...]] = (
    keys, leases, numbers, locking, permits, reading_and_writing, electing, running_once, grouping, partitioning,
    gates_and_latches, cyclic_barriers, double_barriers, queueing, dead_letters, lost_claims, cron_runs,
    cron_failures, time_zones, late_cron_results, cron_runs_in_every_process,
    signing_in, sessions, gateways, upkeep, quota,
)  # fmt: skip
