"""Tests ``lock_all``, semaphores, read-write locks and fenced writes through the sync and async facades."""

from __future__ import annotations

import asyncio
import logging
import pickle
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest
import trio

from tauraft import errors, holds
from tauraft.client.session import Session
from tauraft.client.waiters import Submission
from tauraft.facade._blocking.primitives import Primitives
from tauraft.fsm.codecs.codec import names_of
from tauraft.holds.blocking import acquire_hold, next_attempt
from tauraft.protocol.system import Close
from tauraft.server.state_machine.sessions import session_commands
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.locks.messages import Acquire, Break, GiveBack, QueuePosition
from tauraft_primitives.partitions.messages import AwaitCall
from tests.facade.concurrency import InThread
from tests.facade.facades import awaited, blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([KeyValue, *HOLDERS, Fencing])


@pytest.fixture
def cluster(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


@pytest.fixture
def other(host: MachineHost, cluster: Primitives) -> Iterator[Primitives]:
    with blocking(host) as other:
        yield other


# ---- several locks at once ----


def test_lock_all_returns_a_hold_per_name_and_releases_the_rest_on_exit(cluster: Primitives, other: Primitives) -> None:
    with cluster.lock_all(["b", "a"]) as held:
        assert list(held) == ["b", "a"]
        assert len({hold.token for hold in held.values()}) == 2
        for hold in held.values():
            hold.check()
            hold.verify()
        assert other.lock("a").try_acquire() is None
        held["a"].release()
        assert not other.lock("a").locked()
    wait_until(lambda: not other.lock("b").locked(), "b is free too", timeout_s=5)


def test_lock_all_waits_for_all_locks_and_holds_none_after_a_timeout(cluster: Primitives, other: Primitives) -> None:
    with other.lock("b"):
        with pytest.raises(errors.WaitTimeout):
            cluster.lock_all(["a", "b"]).acquire(timeout=0.05)
        with pytest.raises(errors.WaitTimeout):
            cluster.lock_all(["a", "b"]).acquire(timeout=0)
        assert not cluster.lock("a").locked()
        waits = InThread(lambda: cluster.lock_all(["a", "b"]).acquire(timeout=10))
        wait_until(lambda: bool(other.lock("b").info().waiters), "it waits", timeout_s=5)
    assert set(waits.value()) == {"a", "b"}


def test_the_holder_of_a_broken_lock_is_notified_before_the_next_waiter_gets_it(
    cluster: Primitives, other: Primitives
) -> None:
    hold, untouched = cluster.lock("x").acquire(), cluster.lock("y").acquire()
    waits = InThread(lambda: (other.lock("x").acquire(), hold.lost.is_set()))
    wait_until(lambda: bool(other.lock("x").info().waiters), "it waits", timeout_s=5)
    assert other.lock("x").break_("it hangs")
    assert hold.lost.is_set()
    with pytest.raises(errors.LockLost):
        hold.check()
    following, was_told = waits.value()
    assert was_told
    assert following.token > hold.token
    untouched.verify()
    assert other.lock("y").break_("that too")
    assert untouched.lost.is_set()
    again = cluster.lock("y").acquire()
    again.verify()


@pytest.mark.parametrize("bound", ["of the session's own", "of what the cluster keeps for it"])
@pytest.mark.parametrize("kind", ["a lock", "an item"])
def test_a_release_or_ack_refused_as_overloaded_is_retried_in_the_background(
    cluster: Primitives, other: Primitives, monkeypatch: pytest.MonkeyPatch, kind: str, bound: str
) -> None:
    """Without a retry, the lock would stay held until the process exits, and the item would be processed twice."""
    if kind == "a lock":
        give_back = cluster.lock("x").acquire().release
    else:
        cluster.queue("q").put(b"once")
        give_back = cluster.queue("q").claim().ack
    with monkeypatch.context() as crowded:
        if bound == "of the session's own":
            crowded.setattr(cluster._caller.session, "_max_unanswered", 0)
        else:
            crowded.setattr(session_commands, "MAX_SESSION_BYTES", 0)
        with pytest.raises(errors.Overloaded):
            give_back()
    wait_until(lambda: not (other.lock("x").locked() or other.queue("q").len()), "it is given back", timeout_s=5)


def test_a_partition_retries_its_handover_wait_after_overloaded(
    cluster: Primitives, other: Primitives, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit, refused = Session.submit, set()

    def refuse_first(self: Session, payload: bytes, **options: Any) -> Submission:
        if names_of(payload)[1] == AwaitCall.tag and payload not in refused:
            refused.add(payload)
            raise errors.Overloaded("no room")
        return submit(self, payload, **options)

    monkeypatch.setattr(Session, "submit", refuse_first)
    with cluster.partitioner("p", 2) as mine:
        held = [mine.next(5), mine.next(5)]
        wait_until(lambda: len(refused) == 2, "both have asked", timeout_s=5)
        assert not any(partition.lost.is_set() for partition in held)
        with other.partitioner("p", 2):
            wait_until(lambda: any(partition.lost.is_set() for partition in held), "one is called for", timeout_s=5)


def test_a_lock_broken_before_acquire_returns_is_acquired_again_at_once(
    cluster: Primitives, other: Primitives, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the caller did not release the broken lock first, it would wait for its own hold until the ttl expires."""
    confirm, broken = Primitives.transaction, []

    def break_first(self: Primitives, *commands: Any, **options: Any) -> Any:
        if not broken:
            broken.append(other.submit(Break("x", "maintenance")))
        return confirm(self, *commands, **options)

    first = other.lock("x").acquire()
    waiting = InThread(cluster.lock("x", ttl=600, timeout=5).acquire)
    wait_until(lambda: bool(other.lock("x").info().waiters), "it waits", timeout_s=5)
    monkeypatch.setattr(Primitives, "transaction", break_first)
    first.release()
    assert waiting.value().token > broken[0]


def test_lock_all_raises_lock_lost_for_a_broken_lock_and_releases_the_others(
    cluster: Primitives, other: Primitives
) -> None:
    with pytest.raises(errors.LockLost), cluster.lock_all(["a", "b"]) as held:
        assert other.lock("a").break_("test")
        with pytest.raises(errors.LockLost):
            held["a"].verify()
        held["b"].verify()
    wait_until(lambda: not other.lock("b").locked(), "b is free", timeout_s=5)


def test_lock_all_with_a_ttl_is_renewed(cluster: Primitives, other: Primitives) -> None:
    with other.lock("b"):
        waits = InThread(lambda: cluster.lock_all(["a", "b"], ttl=0.6).acquire())
        wait_until(lambda: bool(other.lock("b").info().waiters), "it waits", timeout_s=5)
    held = waits.value()
    first = {name: hold.deadline for name, hold in held.items()}
    wait_until(lambda: all(hold.deadline > first[name] for name, hold in held.items()), "both are renewed", timeout_s=5)
    for hold in held.values():
        hold.release()


@pytest.mark.parametrize(
    ("use", "error"),
    [
        (lambda c: c.lock_all("ab"), TypeError),
        (lambda c: c.lock_all([]), errors.InvalidArgument),
        (lambda c: c.lock_all(["a", "a"]), errors.InvalidArgument),
        (lambda c: c.lock_all(["a", 5]), TypeError),
        (lambda c: c.lock_all(["a"], ttl=0), errors.InvalidArgument),
        (lambda c: c.lock("a", ttl=0.1), errors.InvalidArgument),
        (lambda c: c.lock("a", ttl="5"), TypeError),
        (lambda c: c.lock("a", renew=1), TypeError),
        (lambda c: c.lock("a", lock_delay=-1), errors.InvalidArgument),
        (lambda c: c.lock("a", priority=1 << 40), errors.InvalidArgument),
        (lambda c: c.lock("a", priority=1.5), TypeError),
        (lambda c: c.lock("a", reason="x" * 5000), errors.TooLarge),
        (lambda c: c.lock("a", on_loss="ignore"), errors.InvalidArgument),
        (lambda c: c.lock("a").break_(""), errors.InvalidArgument),
        (lambda c: c.semaphore("a", 0), errors.InvalidArgument),
        (lambda c: c.semaphore("a", 1.0), TypeError),
        (lambda c: c.semaphore("", 1), errors.InvalidArgument),
        (lambda c: c.semaphore("a", 2).acquire(count=3), errors.InvalidArgument),
        (lambda c: c.semaphore("a", 2).resize(0), errors.InvalidArgument),
        (lambda c: c.rwlock(""), errors.InvalidArgument),
        (lambda c: c.rwlock("a").read.acquire(timeout=-1), errors.InvalidTimeout),
        (lambda c: c.fenced("7"), TypeError),
        (lambda c: c.fenced(0), errors.InvalidArgument),
    ],
)
def test_wrong_use_is_refused_before_anything_is_sent(
    cluster: Primitives, host: MachineHost, use: Callable[[Primitives], Any], error: type[Exception]
) -> None:
    assert host.replica is not None
    applied = host.replica.applied_index
    with pytest.raises(error):
        use(cluster)
    assert host.replica.applied_index == applied


# ---- waiting ----


def test_repr_identifies_a_hold_and_a_cluster(cluster: Primitives) -> None:
    hold = cluster.lock("x").acquire()
    assert repr(hold) == f"<Hold of lock 'x', token {hold.token}>"
    assert repr(cluster) == f"<Primitives {cluster.namespace}>"


def test_pickling_a_handle_raises_and_says_what_to_send_instead(cluster: Primitives) -> None:
    """This happens when a handle is passed as an argument to a task queue or a process pool."""
    lock = cluster.lock("x")
    hold = lock.acquire()
    for thing in (cluster, cluster.kv, cluster.session, lock, hold, hold.lost, cluster.counter("c")):
        with pytest.raises(TypeError, match="send names and values instead, and create a cluster object in the other"):
            pickle.dumps(thing)


def test_wait_timeout_names_the_lock_or_semaphore(cluster: Primitives, other: Primitives) -> None:
    other.lock("report").acquire()
    other.semaphore("pool", 1).acquire()
    for patience in (0, 0.01):
        with pytest.raises(errors.WaitTimeout, match=r"lock 'report': .*nothing is held"):
            cluster.lock("report").acquire(timeout=patience)
        with pytest.raises(errors.WaitTimeout, match=r"a permit of 'pool': .*nothing is held"):
            cluster.semaphore("pool", 1).acquire(timeout=patience)


async def awaited_work(*arguments: object) -> bytes:
    return b""


def generator(*arguments: object) -> Iterator[bytes]:
    yield b""


async def async_generator(*arguments: object) -> AsyncIterator[bytes]:
    yield b""


USES: dict[str, Callable[[Any, Any], Any]] = {
    "lock": lambda c, function: c.lock("x")(function),
    "once": lambda c, function: c.once("x").run(function),
    "election": lambda c, function: c.election("x").run(function),
    "raft_leadership": lambda c, function: c.raft_leadership().run(function),
    "on_elected": lambda c, function: c.election("x", on_elected=function),
    "on_lost": lambda c, function: c.election("x", on_lost=function),
    "action": lambda c, function: c.cyclic_barrier("x", 1, function),
    "callback": lambda c, function: c.session.lost.add_callback(function),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "function", [awaited_work, generator, async_generator, 5], ids=["async", "generator", "async generator", "5"]
)
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_coroutine_functions_generators_and_non_callables_are_refused(
    cluster: Primitives, use: Callable[[Any, Any], Any], function: object
) -> None:
    """Otherwise, the call would only create a coroutine or generator, whose body would run without the lock."""
    with pytest.raises(TypeError, match=r"coroutine function|generator function|not awaited|got int"):
        use(cluster, function)


@pytest.mark.parametrize("use", [use for name, use in USES.items() if name != "lock"])
def test_a_function_with_a_wrong_signature_is_refused_before_its_first_call(
    cluster: Primitives, use: Callable[[Any, Any], Any]
) -> None:
    """Otherwise, a wrong signature would fail only at the first call, which may be at night or during a failover."""
    with pytest.raises(TypeError, match=r"must take \((turn|term|)\), but its signature is \(one, two\)"):
        use(cluster, lambda one, two: None)


@pytest.mark.parametrize("function", [generator, async_generator])
def test_an_async_lock_decorates_no_generators(host: MachineHost, function: Callable[..., object]) -> None:
    with pytest.raises(TypeError, match="generator function"):
        awaited(host).lock("x")(function)


def test_a_deadlock_between_two_threads_raises_in_exactly_one(cluster: Primitives, other: Primitives) -> None:
    both_hold = threading.Barrier(2)

    def nested(mine: Primitives, first: str, second: str) -> str:
        with mine.lock(first):
            both_hold.wait(5)
            with mine.lock(second):
                return "got both"

    one, two = (InThread(lambda a=a: nested(*a)) for a in ((cluster, "a", "b"), (other, "b", "a")))  # type: ignore[misc]
    outcomes = []
    for thread in (one, two):
        thread.join(10)
        outcomes.append(thread.error or thread.result)
    (deadlock,) = [outcome for outcome in outcomes if isinstance(outcome, errors.Deadlock)]
    assert "got both" in outcomes
    assert set(deadlock.cycle) == {"a", "b"}


def test_reacquiring_an_own_lock_raises_deadlock_or_with_a_timeout_wait_timeout(cluster: Primitives) -> None:
    with cluster.lock("a"):
        with pytest.raises(errors.Deadlock):
            cluster.lock("a").acquire()
        with pytest.raises(errors.WaitTimeout):
            cluster.lock("a").acquire(timeout=0.05)
        assert cluster.lock("a").try_acquire() is None


@pytest.mark.slow
def test_a_long_wait_logs_the_holder_and_the_queue_position(
    cluster: Primitives, other: Primitives, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holds, "REMIND_AFTER_S", 0.05)
    monkeypatch.setattr("tauraft.holds.blocking.REMIND_AFTER_S", 0.05)
    with caplog.at_level(logging.WARNING, "tauraft.locks"), other.lock("x", reason="backfill"):
        first = InThread(lambda: other.lock("x").acquire(timeout=10).release())
        wait_until(lambda: len(other.lock("x").info().waiters) == 1, "the first waits", timeout_s=5)
        second = InThread(lambda: cluster.lock("x").acquire(timeout=10).release())
        wait_until(lambda: len(caplog.records) == 2, "both have said so", timeout_s=5)
    first.value()
    second.value()
    said = sorted(record.getMessage() for record in caplog.records)
    assert all("still waiting for lock 'x': held by test@" in line for line in said)
    assert {line.rpartition(" d ")[2].removesuffix("; 1 more caller of this process waits") for line in said} == {
        "('backfill'); 0 ahead of you",
        "('backfill'); 1 ahead of you",
    }
    assert len(said) == 2, "each client says it once"


def test_a_short_wait_logs_nothing(cluster: Primitives, other: Primitives, caplog: pytest.LogCaptureFixture) -> None:
    with other.lock("x"), pytest.raises(errors.WaitTimeout):
        cluster.lock("x").acquire(timeout=0.05)
    assert not caplog.records


def test_the_queue_position_of_a_lock_without_a_holder_says_held_by_nobody() -> None:
    assert holds.position_in_words(QueuePosition(None, None, None, 3)) == "held by nobody now; 3 ahead of you"


# ---- losing a hold ----


def test_the_lost_signal_is_set_and_calls_back(cluster: Primitives) -> None:
    told = threading.Event()
    hold = cluster.lock("x", ttl=0.5, renew=False).acquire()
    hold.lost.add_callback(told.set)
    assert hold.lost.wait(5) and told.wait(5)
    with pytest.raises(errors.LockLost) as error:
        hold.check()
    assert error.value.token == hold.token
    with pytest.raises(errors.NotHolder):
        hold.release()


def end_session(cluster: Any, host: MachineHost) -> None:
    """Make the cluster end the session, as it does when the session's ttl expires."""
    assert host.replica is not None
    replica, session = host.replica, cluster.session.id
    cluster._caller.engine.post(lambda _: replica.propose([replica._system(Close(session))]), None)


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
@pytest.mark.parametrize("kind", ["lock", "lock_all", "semaphore", "rwlock"])
def test_every_kind_of_async_block_is_cancelled_when_its_hold_is_lost(host: MachineHost, loop: str, kind: str) -> None:
    async def story(sleep: Callable[[float], Awaitable[object]]) -> None:
        async with awaited(host) as cluster:
            blocks: dict[str, Any] = {
                "lock": cluster.lock("x"),
                "lock_all": cluster.lock_all(["a", "b"]),
                "semaphore": cluster.semaphore("s", 1),
                "rwlock": cluster.rwlock("r").write,
            }
            with pytest.raises(errors.LockLost):
                async with blocks[kind]:
                    end_session(cluster, host)
                    await sleep(60)

    if loop == "asyncio":
        asyncio.run(story(asyncio.sleep))
    else:
        trio.run(story, trio.sleep)


@pytest.mark.parametrize("kind", ["lock", "lock_all", "semaphore", "rwlock"])
def test_every_kind_of_sync_block_raises_lock_lost_on_exit_after_a_loss(host: MachineHost, kind: str) -> None:
    with blocking(host) as cluster:
        blocks: dict[str, Any] = {
            "lock": cluster.lock("x"),
            "lock_all": cluster.lock_all(["a", "b"]),
            "semaphore": cluster.semaphore("s", 1),
            "rwlock": cluster.rwlock("r").write,
        }
        with pytest.raises(errors.LockLost), blocks[kind] as held:
            hold = held["a"] if kind == "lock_all" else held
            end_session(cluster, host)
            assert hold.lost.wait(5)
            with pytest.raises(errors.LockLost):
                hold.check()


# ---- permits ----


def test_permits_are_counted_over_all_sessions(cluster: Primitives, other: Primitives) -> None:
    semaphore = cluster.semaphore("s", 2)
    assert semaphore.info().available == 2
    with semaphore as first, other.semaphore("s", 2) as second:
        assert first.token != second.token
        assert cluster.semaphore("s", 2).try_acquire() is None
        with pytest.raises(errors.WaitTimeout):
            cluster.semaphore("s", 2).acquire(timeout=0.05)
        info = other.semaphore("s", 2).info()
        assert (info.permits, info.available, len(info.holders), info.waiters) == (2, 0, 2, ())
        first.verify()
        waits = InThread(lambda: cluster.semaphore("s", 2).acquire(timeout=10))
        wait_until(lambda: bool(semaphore.info().waiters), "it waits", timeout_s=5)
    waits.value().release()
    assert semaphore.info().available == 2
    with semaphore.acquire(count=2):
        assert semaphore.info().available == 0


def test_a_semaphore_keeps_its_holders_size_until_it_is_resized(cluster: Primitives, other: Primitives) -> None:
    first = cluster.semaphore("s", 1)
    with first, pytest.raises(errors.WaitTimeout):
        other.semaphore("s", 2).acquire(timeout=0)
    with first:
        waits = InThread(lambda: other.semaphore("s", 1).acquire(timeout=10))
        wait_until(lambda: bool(first.info().waiters), "it waits", timeout_s=5)
        first.resize(2)
        waits.value().release()
    with other.semaphore("s", 2).acquire(count=2), pytest.raises(errors.WaitTimeout):
        first.acquire(timeout=0.05)


def test_close_releases_semaphore_permits_and_write_locks(cluster: Primitives, host: MachineHost) -> None:
    leaving = blocking(host).start()
    leaving.semaphore("s", 1).acquire()
    leaving.rwlock("r").write.acquire()
    leaving.close()
    assert cluster.semaphore("s", 1).try_acquire() is not None
    assert cluster.rwlock("r").read.try_acquire() is not None


# ---- readers and writers ----


def test_readers_share_and_a_writer_waits_its_turn(cluster: Primitives, other: Primitives) -> None:
    rwlock = cluster.rwlock("r")

    def is_kept_out() -> bool:
        hold = rwlock.read.try_acquire()
        if hold is not None:  # the writer is not waiting yet
            hold.release()
        return hold is None

    with rwlock.read as first, other.rwlock("r").read as second:
        assert first.token != second.token
        again = rwlock.read.acquire()
        writes = InThread(lambda: other.rwlock("r").write.acquire(timeout=10))
        wait_until(lambda: InThread(is_kept_out).value(), "readers are kept out", timeout_s=5)
        one_more = rwlock.read.acquire(timeout=0)  # a current reader may acquire again, although a writer waits
        again.release()
    assert writes.is_alive()
    with pytest.raises(errors.WaitTimeout):
        InThread(lambda: cluster.rwlock("r").write.acquire(timeout=0.05)).value()
    one_more.release()
    writes.value().release()


def test_upgrading_is_refused_and_downgrading_is_not(cluster: Primitives, other: Primitives) -> None:
    rwlock = cluster.rwlock("r")
    with rwlock.read, pytest.raises(errors.UpgradeRefused):
        rwlock.write.acquire(timeout=5)
    with rwlock.write as hold:
        assert other.rwlock("r").read.try_acquire() is None
        hold.downgrade()
        hold.verify()
        with other.rwlock("r").read:
            hold.check()
    with pytest.raises(errors.NotHolder):
        hold.downgrade()
    with other.rwlock("r").write.acquire(timeout=5):
        pass


# ---- fenced writes ----


def test_a_fenced_write_is_refused_once_the_hold_is_gone(cluster: Primitives, other: Primitives) -> None:
    with cluster.lock("x") as hold:
        fenced = other.fenced(hold.token)
        revision = fenced.put("k", b"1")
        assert fenced.cas("k", b"1", b"2") is not None
        assert fenced.get("k").value == b"2"  # type: ignore[union-attr]
        with pytest.raises(errors.CompareFailed):
            fenced.put("k", b"3", if_revision=revision)
        with fenced.batch() as batch:
            batch.put("a", b"1")
            batch.put("b", b"1")
    for write in (
        lambda: fenced.put("k", b"stale"),
        lambda: fenced.delete("k"),
        lambda: fenced.cas("k", b"2", b"stale"),
    ):
        with pytest.raises(errors.NotHolder):
            write()
    assert other.kv.get("k").value == b"2"  # type: ignore[union-attr]
    with cluster.semaphore("s", 1) as permit, cluster.rwlock("r").read as reader:
        other.fenced(permit.token).put("k", b"4")
        other.fenced(reader.token).put("k", b"5")


# ---- acquire_hold, as the handle of a plugin calls it ----


def acquire_plainly(cluster: Primitives, **options: Any) -> int:
    """Acquire the lock "x" with none of the optional arguments, and return the token."""
    attempt = next_attempt()
    command, give_back = Acquire("x", attempt=attempt), GiveBack(("x",), attempt)
    return acquire_hold(
        cluster, command, give_back, lambda grant, _: grant.token, wait_timeout=None, what="x", **options
    )


def test_a_deadlock_reaches_a_handle_that_has_no_query_for_its_place_in_the_queue(cluster: Primitives) -> None:
    token = acquire_plainly(cluster)
    with pytest.raises(errors.Deadlock):
        acquire_plainly(cluster)
    assert cluster.lock("x").info().token == token


def test_a_ttl_without_renewals_is_refused_before_anything_is_sent(cluster: Primitives) -> None:
    with pytest.raises(TypeError, match="needs renewals="):
        acquire_plainly(cluster, ttl=5)
    assert not cluster.lock("x").locked()
