"""``MemoryCluster.advance`` skips idle time, and gives the same results as if it had played every step."""

from __future__ import annotations

import threading
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tauraft import LockLost, QueueEmpty, SessionLost
from tauraft.commands import Add
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.protocol.operators import RevokeSession
from tauraft.testing import MemoryCluster, running_code
from tauraft.testing.idle_time import _has_unknown_deadline
from tauraft.testing.stepped_engine import SteppedEngine
from tauraft.util.names import SYSTEM
from tauraft_primitives.locks.messages import Acquire

DAY = 86_400


class Diary(FSM, name="test.diary"):
    entries: Table[int, tuple[str, int, int]]

    @applies
    def note(self, context: Context, text: str) -> None:
        self.entries[context.revision] = text, round(context.now_ns, -6), round(context.wall_ns, -6)

    @applies
    def remind(self, context: Context, text: str, seconds: float, by_wall: bool) -> None:
        delay = timedelta(seconds=seconds)
        context.schedule(text, context.wall_time + delay if by_wall else delay, Diary.note(text))

    @applies
    def read(self, context: Context) -> str:
        return repr(list(self.entries.items()))


def engine_of(cluster: MemoryCluster) -> SteppedEngine:
    assert cluster._stepped is not None
    return cluster._stepped


def play(seed: int, steps: int, *, skips: bool) -> list[object]:
    """Run a random program, and return what it saw, with every change's revision and its time in milliseconds."""
    random, seen = Random(seed), list[object]()
    cluster = MemoryCluster(plugins=[Diary], session_ttl=random.choice((2, 10, 60)))

    @cluster.cron(random.choice(("*/3 * * * *", "@every 171s")), name="job")
    def job(tick: Any) -> None:
        changes.append((tick.scheduled_at, round(engine_of(cluster).time.wall_ns(), -6)))

    def record(revisions: Any) -> None:
        # The commands of a job's thread race with those of its scheduler, so the job records its own runs.
        for one in revisions:
            if tables := [table for table, *_ in one.changes if table.split("/")[0] not in (SYSTEM, "tauraft.cron")]:
                changes.append((one.revision, round(one.now_ns, -6), round(one.wall_ns, -6), tables))

    changes: list[object] = []
    with cluster, ExitStack() as stack:
        if not skips:
            engine_of(cluster).skip_idle = lambda most_s: 0.0
        cluster.advance(1)
        host: Any = cluster._caller.host
        host.replica.machine.listeners.on_changes.append(record)
        stack.enter_context(cluster.kv.watch(prefix=""))
        holds = [stack.enter_context(cluster.lock("plain")), stack.enter_context(cluster.lock("renewed", ttl=200.2))]
        queue = cluster.queue("work")
        for name in map(str, range(steps)):
            seconds = random.randrange(100, 30_000) / 100
            match random.randrange(5):
                case 0:
                    cluster.kv.put(name, name, ttl=seconds)
                case 1:
                    queue.put(name, delay=seconds, ttl=2 * seconds)
                case 2:
                    cluster.submit(Diary.remind(name, seconds, random.random() < 0.5))
                case 3:
                    cluster.submit(Acquire(name, ttl=seconds))
                case 4:
                    with suppress(QueueEmpty), queue.claim(visibility=120) as claim:
                        seen.append(claim.body)
                        cluster.advance(seconds)
            cluster.advance(random.choice((0.5, seconds - 0.01, seconds, 100)))
            seen.append([cluster.kv.get(str(key)) is None for key in range(steps)])
            for hold in holds:
                hold.check()
        assert (engine_of(cluster).time.skipped_ns > 0) == skips
        return [*seen, cluster.submit(Diary.read()), *changes]


@pytest.mark.parametrize(
    ("seed", "steps"), [(0, 4), *(pytest.param(seed, 12, marks=pytest.mark.soak) for seed in range(1, 21))]
)
def test_skipping_gives_the_same_results_in_the_same_order_as_stepping(seed: int, steps: int) -> None:
    assert play(seed, steps, skips=True) == play(seed, steps, skips=False)


@pytest.mark.dependency_internals
@pytest.mark.parametrize("session_ttl", [1, 10, 600])
def test_years_pass_with_exact_deadlines_and_holds_stay_held(session_ttl: float) -> None:
    with (
        MemoryCluster(session_ttl=session_ttl) as cluster,
        cluster.lock("plain") as plain,
        cluster.lock("renewed", ttl=DAY) as renewed,
    ):
        cluster.advance(100)
        assert engine_of(cluster).time.skipped_ns  # otherwise the rest would take days
        cluster.advance(2 * DAY)
        renewed.check()
        renewed.release()
        cluster.advance(3650 * DAY)
        cluster.kv.put("offer", "open", ttl=3 * DAY)
        cluster.advance(3 * DAY - 0.001)
        assert cluster.kv.get("offer") is not None
        cluster.advance(0.001)
        assert cluster.kv.get("offer") is None
        plain.check()


@pytest.mark.parametrize("exists", [True, False])
def test_idle_time_is_skipped_although_the_application_has_a_key_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool
) -> None:
    secret, file = bytes(range(32)), tmp_path / "app.key"
    if exists:
        file.touch(0o600)
        file.write_text(secret.hex())
    monkeypatch.setenv("TAURAFT_KEY_FILE", str(file))
    with MemoryCluster() as cluster:
        cluster.advance(100)
        assert engine_of(cluster).time.skipped_ns
        assert [key.secret for key in cluster.options.encryption_key] == [secret] * exists


def test_a_skip_loses_no_nanosecond_so_a_rate_limit_refills_on_time() -> None:
    with MemoryCluster() as cluster:
        limit = cluster.rate_limit("mails", rate=0.01, burst=1)
        for seconds in range(90, 100):
            assert limit.try_acquire()
            cluster.advance(seconds)
            assert not limit.try_acquire()
            cluster.advance(100 - seconds)


def test_a_new_thread_gets_real_time_for_its_first_call_before_a_skip(monkeypatch: pytest.MonkeyPatch) -> None:
    with MemoryCluster() as cluster, ExitStack() as stack:
        is_over = threading.Event()
        worker = threading.Thread(target=is_over.wait)
        worker.start()
        stack.callback(worker.join)
        stack.callback(is_over.set)
        for wait_s, skips in ((DAY, False), (0, True)):
            monkeypatch.setattr(running_code, "WAIT_S", wait_s)
            cluster.advance(30)
            assert (engine_of(cluster).time.skipped_ns > 0) == skips


def test_a_jobs_wait_times_out_on_time() -> None:
    cluster, timeouts = MemoryCluster(), []

    @cluster.cron("0 3 1 * *", name="job")
    def job(tick: Any) -> None:
        with suppress(QueueEmpty, TimeoutError), cluster.queue("empty").claim(timeout=1000):
            pass
        timeouts.append(tick)

    with cluster:
        cluster.advance(1)
        cluster.schedules.trigger("job")
        cluster.advance(999)
        assert not timeouts
        cluster.advance(2)
        assert timeouts
        assert engine_of(cluster).time.skipped_ns > 900e9


def test_a_revoked_session_still_loses_its_holds() -> None:
    with MemoryCluster(session_ttl=60) as cluster, suppress(LockLost), cluster.lock("held") as hold:
        assert cluster._caller.life.session is not None
        with suppress(SessionLost):
            cluster.submit(RevokeSession(cluster._caller.life.session.id))
        cluster.advance(200)
        assert hold.lost.is_set()


def test_another_tasks_sleep_ends_on_time() -> None:
    with MemoryCluster() as cluster:
        engine, woken_ns = engine_of(cluster), []
        began_ns = engine.time.monotonic_ns()

        async def sleep() -> None:
            await trio.sleep(60)
            woken_ns.append(engine.time.monotonic_ns() - began_ns)

        engine.post(lambda _: engine.spawn(sleep, lambda result, error: None), None)
        cluster.advance(200)
        assert woken_ns == [pytest.approx(60e9)]


@pytest.mark.dependency_internals
def test_nothing_is_skipped_if_trio_hides_the_deadlines_of_tasks() -> None:
    task: Any = SimpleNamespace(child_nurseries=[])
    assert _has_unknown_deadline(task)


class Metronome(FSM, name="test.metronome"):
    @applies
    def beat(self, context: Context, period_s: int) -> None:
        context.run(Add("beats", 1))
        context.schedule("next", timedelta(seconds=period_s), Metronome.beat(period_s))


@pytest.mark.parametrize(
    ("period_s", "periods", "margin_s"), [(60, 20, 0), pytest.param(10, 100, 0.1, marks=pytest.mark.slow)]
)
def test_a_timer_that_sets_itself_again_fires_once_in_each_period(period_s, periods, margin_s) -> None:
    with MemoryCluster(plugins=[Metronome]) as cluster:
        cluster.submit(Metronome.beat(period_s))
        cluster.advance(period_s * periods + margin_s)
        assert cluster.counter("beats").get() == 1 + periods
