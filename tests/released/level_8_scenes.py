"""Adds the behaviour of cluster level 8 to the log that ``entries.Story`` records.

Each scene asserts that it has reached its behaviour, so a recording cannot miss one silently.

A replay only writes the effects of a prepared entry, and so cannot notice a change of the code that produced them. While
a third-party plugin is active, most system commands and many timers are in such entries. The story therefore retires all
those plugins after the level has risen, plays ``WITHOUT_PLUGINS``, and then installs them again for ``SCENES``.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from tauraft import errors
from tauraft.fsm import Command, Query
from tauraft.fsm.codecs.payloads import decode_answer
from tauraft.limits import SECOND_NS
from tauraft.protocol import AnswerKind, system
from tauraft.server.state_machine.batch import Batch, Item, decode_batch
from tauraft.server.state_machine.effects.format import Effects
from tauraft.server.state_machine.registry import load_plugins
from tauraft.server.state_machine.timers.kept import why_set_aside
from tauraft.server.state_machine.unknown import AWAITED
from tauraft_integrations import windows
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec, read_zone
from tauraft_primitives.kv import messages as kv
from tauraft_primitives.locks.messages import Acquire, Release
from tauraft_primitives.once import messages as once
from tauraft_primitives.queues import messages as queues
from tauraft_primitives.rates.messages import RATES, TakeTokens, TryTokens
from tauraft_primitives.semaphores.messages import SEMAPHORES, AcquirePermits, ReleasePermits, Resize
from tests.released import level_5_scenes
from tests.released.acme_orders import ORDERS
from tests.released.acme_parcels import DELIVERIES, PARCELS, Parcels, WithOtherSignature, WithWeights
from tests.released.acme_seats import SEATS, Seats1
from tests.released.acme_stock import STOCK, Reorder
from tests.released.level_5_scenes import DAILY
from tests.released.level_7_scenes import next_second, set_clock

if TYPE_CHECKING:
    from tests.released.entries import Story

HOUR_US = 3_600 * cron.SECOND_US
DAY_US = 24 * HOUR_US
EACH_100_S = cron.Schedule("@every 100s", every_us=100 * cron.SECOND_US)
ONE_TIMER = -49  # With this value of ``more_timers``, an entry fires one timer of each lane.
MOVED_KEYS = 600  # Moving this many timers to the data clock takes two portions.
OLD_JOBS = 25  # A walk through this many jobs takes two batches.
ZONE = "Acme/Harbour"  # This zone does not exist, so no other scene has sent rules for it.


# The rise of the level.


def leave_data_behind(story: Story) -> None:
    """Store timers, holds and jobs in the form of level 7."""
    session, put = story.open(), cron.Put("old/retried", DAILY, cron.Policy("any", retries=1, backoff=900.0))
    story.send(session, *(kv.Put(f"old/{number}", b"", ttl=800.0) for number in range(MOVED_KEYS)))
    story.send(session, queues.Enqueue("old", b"", "claimed", ttl=900.0), queues.TakeItems("old", 900.0))
    story.send(session, queues.Enqueue("old", b"", "delayed", delay=900.0), windows.Hit("old", "fixed", 900.0, 1, 1))
    story.send(session, once.Finish("old", story.send(session, once.Begin("old")).token, ttl=900.0))
    story.send(session, TakeTokens("old", 0.001, 1), TakeTokens("old", 0.001, 1), AcquirePermits("old", 2))
    run = story.send(session, cron.Register((put.job,)), put, cron.Trigger(put.job), cron.Serve())
    story.send(session, cron.Begin(run.token), cron.Finish(run.token, "why"))
    story.send(session, *(cron.Put(f"old/{number:02}", _daily_in("Asia/Tokyo", "1")) for number in range(OLD_JOBS)))


def be_busy_at_the_rise(story: Story) -> None:
    """Leave timers of third-party plugins, a migration and a gap of the wall clock unfinished."""
    story.send(story.open(), Reorder(1), Seats1.reserve(5, "Ed", 100))
    _begin_migration(story, 3)
    story.propose(system.CatchUp(next_second(story) + 10 * SECOND_NS, ""))


def rise_with_plugins(story: Story) -> None:
    """Check what the rise has done, and move the first portion of the timers in a prepared entry."""
    state = story.machine.state
    assert state.wall_ns == story.wall_ns + 10 * SECOND_NS and story.machine.conversion.row is None
    assert not state.system.manifest[STOCK].digest and STOCK in state.system.index_sizes
    story.wall_ns = state.wall_ns
    story.load_a_snapshot()
    assert _last_entry(story).effects
    assert (_clock(story, STOCK, "1"), _clock(story, SEATS, "5")) == ("data", "cluster")  # the latter has holds
    assert (_clock(story, kv.KV, "key/old/0"), _clock(story, kv.KV, f"key/old/{MOVED_KEYS - 1}")) == ("data", "cluster")


def retire_the_plugins(story: Story) -> None:
    story.propose(*(system.Retire(fsm.fsm_name) for fsm in story.machine.receipts.third_party))
    assert not story.machine.logs_effects and not story.machine.system.index_sizes


def move_the_other_timers(story: Story) -> None:
    """Let the timers of data move to the data clock, and end in a stop. The claim and the session outlast it."""
    story.wait(1)
    items = _fsm(story, queues.QUEUES).items
    claimed, delayed = items["old", "claimed"], items["old", "delayed"]
    ((_, retried),) = _fsm(story, cron.CRON).ticks.under("old/retried")
    moved = [
        (kv.KV, f"key/old/{MOVED_KEYS - 1}"), (queues.QUEUES, f"ttl/{claimed.order}"),
        (queues.QUEUES, f"at/{delayed.order}"), (windows.WINDOWS, "fixed/old"), (once.ONCE, "old"),
        (RATES, "bucket/old"), (cron.CRON, f"again/{retried.order}/0"),
    ]  # fmt: skip
    assert {_clock(story, *timer) for timer in moved} == {"data"}
    story.stop(1_000)
    story.more_timers = MOVED_KEYS
    story.propose(system.Tick())
    story.more_timers = 0
    assert not any(timer in story.machine.system.timer_places for timer in moved)
    assert _clock(story, queues.QUEUES, f"at/{claimed.order}") == "cluster" and claimed.session in story.sequences
    story.send(claimed.session, cron.Delete("old/retried"))


def share_an_old_semaphore(story: Story) -> None:
    """A hold from level 7 counts as passing the original size, whatever later callers pass."""
    session = story.open()
    assert [bool(story.send(session, AcquirePermits("old", 5, patience=0))) for _ in range(2)] == [True, False]
    assert _fsm(story, SEMAPHORES).pools["old"].made_with == 2


def follow_new_zone_rules(story: Story) -> None:
    """Collect the zones of the jobs from level 7, and move those jobs and a new interval to newer rules."""
    session, jobs, last = story.open(), _fsm(story, cron.CRON), f"old/{OLD_JOBS - 1}"
    story.send(session, cron.UpdateZones())
    while not (zones := _ask(story, session, cron.ListZones())).is_surveyed:
        story.wait(1)
    assert (ZONE, "1") in zones.versions and jobs.jobs[last].zone_edition == 0
    days = cron.Schedule("@every 24h", every_us=DAY_US, timezone=ZONE)
    story.send(session, cron.Put("new/days", days, plan=cron.Plan(start_us=story.wall_ns // 1_000 - 12 * HOUR_US)))
    for place, version, edition in (("Asia/Dubai", "0", 0), ("Asia/Tokyo", "2", 0), ("Asia/Shanghai", "3", 1)):
        story.send(session, cron.UpdateZones((cron.ZoneRules(ZONE, read_zone(place)[0], version),)))
        assert jobs.zones[ZONE].edition == len(jobs.old_zones) == edition
    before = [jobs.stands[job].next_us for job in (last, "new/days")]
    while jobs.old_zones:
        story.wait(1)
    assert jobs.stands[last].next_us % DAY_US == (before[0] + HOUR_US) % DAY_US
    assert jobs.jobs["new/days"].zone_edition == 1
    story.send(session, cron.Delete("new/days"), *(cron.Delete(f"old/{number:02}") for number in range(OLD_JOBS)))


# The data clock.


def pass_overdue_keys(story: Story) -> None:
    """Run commands after a stop, while the timers of their keys have yet to fire."""
    session, keys = story.open(), [f"overdue/{number:02}" for number in range(40)]
    story.send(session, *(kv.Put(key, b"1", ttl=10.0) for key in keys), kv.Put("overdue/live", b"1", ttl=11.0))
    story.stop(10)
    story.more_timers = ONE_TIMER
    assert story.send(session, kv.Increment(keys[-1])) is None and story.send(session, kv.Delete(keys[-2])) == 0
    assert story.send(session, kv.PutIf(keys[-3], b"2", if_absent=True, ttl=5.0))
    assert story.send(session, kv.CompareAndSet(keys[-4], None, b"2"))
    assert _ask(story, session, kv.GetMany((keys[-5], keys[-4], "overdue/live"))) == (None, b"2", b"1")
    assert _ask(story, session, kv.Get(keys[-5])) is None and _ask(story, session, kv.Count("overdue/")) == 3
    assert [one.key for one in _ask(story, session, kv.Sizes("overdue/", 2)).items] == [keys[-4], keys[-3]]
    assert story.send(session, kv.DeleteRange("overdue/", "overdue0")) == 3
    assert keys[-5] in _fsm(story, kv.KV).kv and kv.KV in story.machine.system.passes
    story.load_a_snapshot()
    story.stop(5)  # after more than 4 s, the pass continues in the present
    story.propose(system.Tick())
    assert story.machine.system.passes[kv.KV].data_ns == story.machine.state.data_ns
    _finish_passes(story)


def pass_overdue_items(story: Story) -> None:
    """After a stop, a put and a claim pass the overdue timers of the queue, and a count waits for them."""
    session, queue = story.open(), "overdue"
    story.send(session, queues.Enqueue(queue, b"", "done", dedupe_for=10.0))
    story.send(session, queues.Ack(story.send(session, queues.TakeItems(queue))[0].token))
    story.send(session, queues.Enqueue("first", b"", ttl=5.0, more=(b"",) * 19))
    story.send(session, *(queues.Enqueue(queue, b"", name, ttl=10.0) for name in ("expired", "again")))
    story.stop(10)
    story.more_timers = ONE_TIMER
    assert not any(story.send(session, queues.Enqueue(queue, b"", name)).duplicate for name in ("again", "done"))
    assert story.send(session, queues.Pop(queue)).id == "again"
    assert story.send(session, queues.Stats(queue)) is None and story.machine.system.waiting_commands
    _finish_passes(story)
    assert not story.machine.system.waiting_commands and _ask(story, session, queues.ReadStats(queue)).ready == 1


def pass_overdue_delays(story: Story) -> None:
    """Take ready items at once while delays are overdue. Only a try that then finds no item waits for the timers."""
    session, queue = story.open(), "retries"
    story.send(session, queues.Enqueue("first", b"", ttl=5.0, more=(b"",) * 19))
    story.send(session, queues.Enqueue(queue, b"", "delayed", delay=10.0), queues.Enqueue(queue, b"", more=(b"",)))
    story.stop(100)
    story.more_timers = ONE_TIMER
    assert story.send(session, queues.TakeItems(queue))[0].id != "delayed"
    assert story.send(session, queues.Pop(queue)).id != "delayed"
    assert story.send(session, queues.TakeItems(queue)) is None and story.machine.system.waiting_commands
    _finish_passes(story)
    assert _fsm(story, queues.QUEUES).items[queue, "delayed"].state == "claimed"


def pass_overdue_results_and_limits(story: Story) -> None:
    """Use a ``once``, a window and a rate limit after a stop, while their timers have yet to fire."""
    session, names = story.open(), [f"overdue/{number}" for number in range(6)]
    for name in names:
        story.send(session, once.Finish(name, story.send(session, once.Begin(name)).token, ttl=10.0))
        story.send(session, windows.Hit(name, "moving", 10.0, 1, 1), *[TakeTokens(name, 0.1, 2)] * 3)
    story.stop(20)
    story.more_timers = ONE_TIMER
    assert story.send(session, once.Begin(names[-1])).token
    assert story.send(session, windows.Hit(names[-1], "moving", 60.0, 1, 1)) == 1
    assert story.send(session, TryTokens(names[-1], 0.1, 2))
    assert {once.ONCE, windows.WINDOWS, RATES} <= set(story.machine.system.passes)
    _finish_passes(story)


# Keys, queues, semaphores, ``once`` and rate limits.


def increment(story: Story) -> None:
    session = story.open()
    story.send(session, kv.Put("counter", b"<41>", ttl=10.0))
    assert story.send(session, kv.Increment("counter", -42, b"<", b">")) == -1
    assert story.send(session, kv.Increment("counter", 1 - kv.MAX_NUMBER, b"<", b">")) == -kv.MAX_NUMBER
    for command in (kv.Increment("counter", -1, b"<", b">"), kv.Increment("counter")):
        assert _error(story, session, command) == errors.CompareFailed.code
    story.wait(10)
    assert story.send(session, kv.Increment("counter", 1, b"<", b">")) is None


def put_the_id_of_a_dead_letter(story: Story) -> None:
    """From level 8 on, the put replaces an exhausted item, unless its worker buried it or it had only one attempt."""
    session = story.open()
    for name, attempts, is_buried in (("exhausted", 2, False), ("buried", 2, True), ("single", 1, False)):
        queue = _named(story, name)
        put = queues.Enqueue(queue, b"", "item")
        story.send(session, queues.Declare(queue, attempts), put)
        while claims := story.send(session, queues.TakeItems(queue)):
            story.send(session, queues.Bury(claims[0].token, "why") if is_buried else queues.Nack(claims[0].token))
        assert _error(story, session, put) == ("dead-letter" if _is_new(story) and name != "exhausted" else None)
        state = _fsm(story, queues.QUEUES).items[queue, "item"].state
        assert state == ("ready" if _is_new(story) and name == "exhausted" else "dead")


def generate_ids(story: Story) -> None:
    """From level 8 on, a generated id begins with the time. Those of a batch do only if the sender asks for it."""
    session, queue, is_new = story.open(), _named(story, "generated"), _is_new(story)
    for more, dates_ids, is_dated in (((), False, is_new), ((b"",), False, False), ((b"",), is_new, is_new)):
        put = story.send(session, queues.Enqueue(queue, b"", more=more, dates_ids=dates_ids))
        prefix = f"{story.machine.state.wall_ns // 1_000:x}" if is_dated else "revision"
        assert put.id == f"{prefix}-{put.revision}"
    claims = story.send(session, queues.TakeItems(queue, count=5))
    story.send(session, queues.AckMany(queue, tuple(claim.token for claim in claims)))
    assert [row.state for _, row in _fsm(story, queues.QUEUES).items.under(queue)] == ["acked"] * 5


def put_items_at_a_date(story: Story) -> None:
    """Let items wait for a date on the wall clock, which is set back while their timers are overdue."""
    session, start_ns, queue = story.open(), next_second(story), "dated"
    past, soon = (datetime.fromtimestamp(start_ns // SECOND_NS + offset_s, UTC) for offset_s in (0, 10))
    story.send(session, queues.Enqueue(queue, b"", at=past), queues.Enqueue(queue, b"", at=soon, more=(b"",) * 4))
    counts = _fsm(story, queues.QUEUES).queues
    assert (counts[queue].ready, counts[queue].delayed) == (1, 5)
    story.more_timers = ONE_TIMER
    set_clock(story, start_ns + 10 * SECOND_NS)
    story.wall_ns = start_ns
    story.propose(system.SetWall(start_ns))
    _finish_passes(story)
    assert counts[queue].delayed == 3
    set_clock(story, start_ns + 10 * SECOND_NS)
    assert counts[queue].delayed == 0


def cancel_items(story: Story) -> None:
    session, queue = story.open(), "cancelled"
    story.send(session, queues.Enqueue(queue, b"", "claimed"), queues.TakeItems(queue))
    revision = story.send(session, queues.Enqueue(queue, b"", "ready")).revision
    for command, is_done in (
        (queues.CancelItem(queue, "claimed"), False),
        (queues.CancelItem(queue, "claimed", interrupt=True), True),
        (queues.CancelItem(queue, "ready", if_revision=revision + 1), False),
        (queues.CancelItem(queue, "ready", if_revision=revision), True),
    ):
        assert bool(story.send(session, command)) == is_done
    attach = queues.OnDeadLetter(queue, "claimed", kv.Delete("by a client"))
    assert _error(story, session, attach) == errors.InvalidCommand.code


def pass_other_sizes(story: Story) -> None:
    """From level 8 on, the lowest size among the holders and the caller applies, and no size is a mismatch."""
    session, name = story.open(), _named(story, "sized")
    (token,) = story.send(session, AcquirePermits(name, 2)).tokens
    assert _error(story, session, AcquirePermits(name, 4)) == (None if _is_new(story) else errors.Mismatch.code)
    if _is_new(story):
        assert story.send(session, AcquirePermits(name, 4)) is None
        story.send(session, ReleasePermits(name, token))
        assert dict(_fsm(story, SEMAPHORES).sizes.under(name)) == {(name, 4): 2}


def resize_semaphores(story: Story) -> None:
    """A resize to a higher size ends when a caller passes that size. One to a lower size lasts."""
    session, pools = story.open(), _fsm(story, SEMAPHORES).pools
    for name, resize, size, expected in (
        ("enlarged", Resize("enlarged", 4, 2), 4, (4, 4)),
        ("reduced", Resize("reduced", 1, 3), 4, (3, 1)),
    ):
        story.send(session, AcquirePermits(name, 2), resize, AcquirePermits(name, size))
        assert (pools[name].made_with, pools[name].permits) == expected


def finish_without_a_result(story: Story) -> None:
    runner, waiter = story.open(), story.open()
    token = story.send(runner, once.Begin("no result")).token
    story.send(waiter, once.Begin("no result"))
    story.send(runner, once.Finish("no result", token, error="it is too large"))
    assert _error(story, waiter, once.Begin("no result")) == "no-result"
    assert _ask(story, waiter, once.AskOnce("no result")).result is None


def change_a_full_bucket(story: Story) -> None:
    """From level 8 on, a full bucket accepts other numbers even before it is deleted."""
    session, names = story.open(), [_named(story, f"full/{number}") for number in range(5)]
    story.send(session, *(TryTokens(name, 1.0, 1) for name in names))
    story.wait(1)
    assert _error(story, session, TryTokens(names[-1], 2.0, 2)) == (None if _is_new(story) else errors.Mismatch.code)


def look_at_a_moving_window(story: Story) -> None:
    session, key = story.open(), _named(story, "looked at")
    for amount in (1, 2, 4):
        story.send(session, windows.Hit(key, "moving", 10.0, amount, 10))
        story.wait(4)
    assert _ask(story, session, windows.Look(key, "moving")).count == 6
    assert [_ask(story, session, windows.Look(key, "moving", seconds * 10**9)).count for seconds in (10, 5)] == [6, 0]


# Cron.


def edit_during_the_jitter(story: Story) -> None:
    """From level 8 on, a tick that waits for its jitter outlasts an edit. A pause records it as skipped."""
    session, policy = story.open(), cron.Policy(jitter=50.0)
    edited, paused = jobs = _named(story, "jitter/edited"), _named(story, "jitter/paused")
    story.send(session, *(cron.Put(job, EACH_100_S, policy) for job in jobs))
    _reach_the_next_tick(story, edited)
    never = cron.Schedule("@every 36500d", every_us=36_500 * DAY_US)
    story.send(session, cron.Put(edited, never, policy), cron.Pause(paused, True))
    set_clock(story, story.wall_ns + 50 * SECOND_NS)
    assert [_states(story, job) for job in jobs] == ([["FIRED"], ["SKIPPED"]] if _is_new(story) else [[], []])
    story.send(session, *map(cron.Delete, jobs))


def doubt_an_overlap(story: Story) -> None:
    """From level 8 on, a tick is skipped for an earlier run only once that run's process has been heard from."""
    session, job = story.open(), _named(story, "doubted")
    _begin_a_run(story, session, cron.Put(job, EACH_100_S, cron.Policy("any"), run_now=True))
    in_doubt = "FIRED" if _is_new(story) else "SKIPPED"
    _reach_the_next_tick(story, job)
    assert _states(story, job)[1:] == [in_doubt]
    story.propose(system.KeepAlive(((session, len(story.entries)),)))
    assert _states(story, job)[1:] == ["SKIPPED"]
    _reach_the_next_tick(story, job)
    story.propose(system.Close(session))
    assert _states(story, job)[1:] == ["SKIPPED", in_doubt]
    story.send(story.open(), cron.Delete(job))


def outlast_a_grace(story: Story) -> None:
    """From level 8 on, a tick is not assigned after its grace on the wall clock, and does not begin 5 s after that."""
    for number, (assigned_us, begun_us, runs) in enumerate(
        ((5_000_000, 10_000_000, True), (5_000_001, 5_000_001, False), (0, 10_000_001, False))
    ):
        session, job = story.open(), _named(story, f"grace/{number}")
        story.send(session, cron.Put(job, EACH_100_S, cron.Policy("any", grace=5.0)))
        due_ns = _reach_the_next_tick(story, job)
        story.wall_ns = due_ns + assigned_us * 1_000
        run = story.send(session, cron.Register((job,)), cron.Serve())
        story.wall_ns = due_ns + begun_us * 1_000
        assert bool(run and story.send(session, cron.Begin(run.token))) == (runs or not _is_new(story))
        story.send(session, cron.Delete(job))
        story.propose(system.Close(session))


def fire_in_a_burst(story: Story) -> None:
    """Let ticks come late only because they wait for each other's timers. They keep their grace."""
    session, jobs = story.open(), [f"burst/{number}" for number in range(3)]
    story.send(session, cron.Register(("burst",), limits=(cron.Limits("burst", 1),)))
    story.send(session, *(cron.Put(job, EACH_100_S, cron.Policy("any", grace=1.0), cron.Plan("burst")) for job in jobs))
    due_ns = _fsm(story, cron.CRON).stands[jobs[0]].next_us * 1_000
    set_clock(story, due_ns - 1)
    story.more_timers = ONE_TIMER
    while not _states(story, jobs[-1]):
        set_clock(story, story.wall_ns + SECOND_NS * 9 // 10)
    _finish_passes(story)
    assert [_states(story, job) for job in jobs] == [["FIRED"]] * 3 and _fsm(story, cron.CRON).burst
    story.send(session, *map(cron.Delete, jobs))
    story.propose(system.Close(session))


def outlive_a_run(story: Story) -> None:
    """From level 8 on, a job waits for the function of a run that has timed out or was cancelled."""
    for how in ("timed out", "cancelled"):
        session, other, job = story.open(), story.open(), _named(story, how)
        token = _begin_a_run(story, session, cron.Put(job, DAILY, cron.Policy("any", timeout=5.0), run_now=True))
        if how == "cancelled":
            story.send(session, cron.Cancel(job), cron.Stopped(token))
        story.wait(5)
        story.send(other, cron.Register((job,)), cron.Trigger(job))
        assert (story.send(other, cron.Serve()) is None) == _is_new(story)
        if how == "cancelled":
            story.send(session, cron.Finish(token))
        else:
            story.propose(system.Close(session))
        assert not list(_fsm(story, cron.CRON).pending.under(job))
        story.send(other, cron.Delete(job))
        story.propose(system.Close(other))


def retry_after_a_stop(story: Story) -> None:
    session, job = story.open(), "backoff"
    token = _begin_a_run(
        story, session, cron.Put(job, DAILY, cron.Policy("any", retries=1, backoff=60.0), run_now=True)
    )
    assert story.send(session, cron.Finish(token, "why"), cron.Serve()) is None
    story.stop(120)
    story.propose(system.Tick())
    _finish_passes(story)
    assert next(_fsm(story, cron.CRON).ticks.under(job))[1].attempts == 2
    story.send(session, cron.Delete(job))
    story.propose(system.Close(session))


def expire_a_one_off_schedule(story: Story) -> None:
    """Delete a one-off schedule 30 days after its run. If it is put again, it does not run again."""
    session, job, at_us = story.open(), "reminder", next_second(story) // 1_000 + cron.SECOND_US
    put = cron.Put(job, cron.Schedule("once", at_us=at_us), cron.Policy("any"), cron.Plan("remind once"))
    story.send(session, cron.Register(("remind once",)), put)
    _reach_the_next_tick(story, job)
    token = story.send(session, cron.Serve()).token
    story.send(session, cron.Begin(token), cron.Finish(token))
    for after_us, states in ((30 * DAY_US - 1, ["OK"]), (30 * DAY_US, [])):
        set_clock(story, (at_us + after_us) * 1_000)
        _finish_passes(story)
        assert _states(story, job) == states
    story.send(session, put)
    assert _states(story, job) == ["SKIPPED"]
    story.propose(system.Close(session))


# The system's commands.


def hold_off_after_a_heal(story: Story) -> None:
    """Begin a hold-off in a cluster that has holders and waiters, prolong it, and end it early."""
    holder, waiter, newcomer = (story.open() for _ in range(3))
    token = story.send(holder, Acquire("healed")).token
    story.send(waiter, Acquire("healed"))
    (permit,) = story.send(holder, AcquirePermits("healed", 2), AcquirePermits("healed", 2)).tokens
    for duration_s, left_s in ((10, 10), (5, 10), (60, 60)):
        story.propose(system.ProlongHoldOff(duration_s * SECOND_NS))
        assert story.machine.hold_off.ends_ns == story.now_ns + left_s * SECOND_NS
    assert story.send(newcomer, Acquire("after a heal")) is None
    story.send(holder, Release("healed", token), ReleasePermits("healed", permit))
    assert [bool(story.machine.sessions.get(one).tickets) for one in (holder, waiter, newcomer)] == [False, False, True]
    for duration_s, left_s in ((90, 60), (2, 2)):
        story.propose(system.ShortenHoldOff(duration_s * SECOND_NS))
        assert story.machine.hold_off.ends_ns == story.now_ns + left_s * SECOND_NS
    story.wait(2)
    assert not story.machine.sessions.get(newcomer).tickets


def announce_releases(story: Story) -> None:
    supported, releases = story.registry.supported(), story.registry.releases()
    story.propose(system.Announce("peer-0", 2, (), "host", "machine", "disk", supported, releases=releases))
    assert story.machine.system.replicas["peer-0"].releases == releases != ()


def run_the_usual_entries(story: Story) -> None:
    """Repeat what every level has. Much of it is in prepared entries once the plugins are back."""
    story.run_random(300)
    story.wait_for_callers()
    story.finish_items()
    story.fill_the_quota()


# Third-party plugins.


def install_the_plugins(story: Story) -> None:
    for name, version, digest in story.registry.supported():
        if name in (ORDERS, SEATS, PARCELS) and version == 1:
            story.propose(system.Resume(name))
            story.propose(system.Activate(name, version, digest))
    story.propose(*story.machine.manifest.due_descriptions())
    assert story.machine.logs_effects and story.machine.system.schemas[PARCELS].features


def patch_a_large_row(story: Story) -> None:
    session = story.open()
    story.send(session, Parcels.pack(["large"], 5_000), Parcels.scan("large"))
    assert story.send(session, Parcels.scan("large")) == 2
    ((*_, ((_, _, row),)),) = Effects.decode(_last_entry(story).effects).frames
    assert isinstance(row, list)


def log_the_size_of_an_index(story: Story) -> None:
    story.send(story.open(), Parcels.pack([f"indexed/{number}" for number in range(500)]))
    assert PARCELS in story.machine.system.index_sizes


def log_effects_in_pieces(story: Story) -> None:
    """Log a deposed leader's first two pieces, and then large effects, which replace them."""
    session, pieces = story.open(), story.machine.system.pieces
    for number in range(2):
        story.append(Batch(story.now_ns, story.wall_ns, "leader", (), effects=b"lost", piece=(number, 3)))
    assert len(pieces) == 2
    story.send(session, Parcels.pack([f"heavy/{number}" for number in range(11)], 100_000))
    assert _last_entry(story).piece == (1, 2) and not pieces
    assert story.send(session, Parcels.scan("heavy/10")) == 1


def wait_behind_a_lane(story: Story) -> None:
    """After a stop, a command waits for its plugin's overdue timers, and those of other plugins do not."""
    session = story.open()
    story.send(session, Parcels.pack(["busy"]), Parcels.scan_later("busy", 10, 200))
    story.stop(10)
    assert story.send(session, Parcels.scan("busy")) is None and story.send(session, kv.Put("beside a lane", b""))
    story.load_a_snapshot()
    assert PARCELS in story.machine.system.passes and story.machine.system.waiting_commands
    _finish_passes(story)
    assert story.send(session, Parcels.scan("busy")) == 202


def keep_a_failed_timer(story: Story) -> None:
    """Let a timer fail on a missing row. Only an operator makes it fire again."""
    session = story.open()
    assert _error(story, session, Parcels.scan("missing")) == errors.CommandFailed.code
    story.send(session, Parcels.scan_later("missing", 1))
    story.wait(1)
    story.send(session, Parcels.pack(["missing"]))
    story.propose(system.RetryTimers())
    story.load_a_snapshot()
    assert _why_kept(story, "missing/0") == "failed"
    story.propose(system.RetryTimers(PARCELS))
    assert story.send(session, Parcels.scan("missing")) == 2


def report_a_dead_letter(story: Story) -> None:
    """Fire an attached command and drop another in plain entries, which every member runs."""
    session, names = story.open(), ["lost", "delivered", "recalled"]
    story.send(session, Parcels.pack(names), *map(Parcels.ship, names))
    assert story.send(session, Parcels.recall("recalled"))
    lost, delivered = story.send(session, queues.TakeItems(DELIVERIES, count=2))
    story.send(session, queues.Ack(delivered.token), queues.Bury(lost.token, "no such address"))
    assert _last_entry(story).is_plain and len(story.machine.system.attachments) == 1
    story.wait(1)
    assert _fsm(story, PARCELS).parcels["lost"].lost_because == "no such address"


def stop_beside_plugins(story: Story) -> None:
    """Carry a stop in a plain entry, which expires a key, and in a structural one, which fires no timer."""
    session = story.open()
    story.send(session, kv.Put("plain", b"", ttl=1.0), kv.Put("structural", b"", ttl=2.0))
    story.stop(1)
    assert story.send(session, kv.Delete("plain")) == 0
    assert _last_entry(story).is_plain and _last_entry(story).stopped_ns
    story.stop(1)
    story.propose(system.Suspend(PARCELS, 1, AWAITED))
    assert _last_entry(story).stopped_ns and "structural" in _fsm(story, kv.KV).kv
    story.propose(system.Suspend(PARCELS, 1, "it hangs"))  # from level 8 on, this replaces that reason
    assert story.machine.system.manifest[PARCELS].suspended == "it hangs"
    story.propose(system.Resume(PARCELS))


def deploy_an_edit(story: Story) -> None:
    """Deploy a new table and new methods, roll them back while a timer needs them, and deploy them again."""
    session = story.open()
    story.deploy(WithWeights)
    story.propose(*story.machine.manifest.due_descriptions())
    story.send(session, WithWeights.weigh("now", 1), WithWeights.weigh_later("later", 2))
    story.deploy(Parcels)
    story.wait(1)
    assert _why_kept(story, "weigh/later") == "unreadable"
    story.deploy(WithWeights)
    story.propose(system.RetryTimers())
    story.wait(1)
    assert dict(_fsm(story, PARCELS).weights) == {"now": 1, "later": 2}
    story.deploy(Parcels)
    before = story.machine.system.schemas[PARCELS]
    story.propose(load_plugins([WithOtherSignature]).replacement_in(PARCELS, before))
    assert story.machine.system.schemas[PARCELS].schema != before.schema


def migrate_after_a_rehearsal(story: Story) -> None:
    """Migrate a plugin with a local index. The switch carries the hash of the leader's rehearsal."""
    session, machine = story.open(), story.machine
    story.send(session, Seats1.build(900))
    switch = _begin_migration(story, 2)
    assert story.send(session, Seats1.reserve(1, "Flo", 100)) is None
    while portion := machine.conversion.next_portion():
        story.propose(portion)
    machine.conversion.rehearse(machine.applied_index + 1, machine.applied_term, "leader")
    assert machine.conversion.rehearsed
    story.propose(system.Activate(*switch, machine.conversion.rehearsed))
    while machine.state.paused:
        story.wait(1)
    assert machine.system.manifest[SEATS].version == 2 and story.send(session, Seats1.count(0, "Flo")) == 1


# The steps of the scenes.


def _is_new(story: Story) -> bool:
    return story.machine.state.level >= 8


def _named(story: Story, name: str) -> str:
    return f"{name} at {story.machine.state.level}"


def _fsm(story: Story, name: str) -> Any:
    return story.machine.runner.wake(name)


def _last_entry(story: Story) -> Batch:
    return decode_batch(story.entries[-1])


def _ask(story: Story, session: int, query: Query[Any]) -> Any:
    """Send a query in a transaction, which carries it into the log, and return its answer."""
    (answer,) = story.send(session, system.Transaction((story.registry.encode(query),)))
    return decode_answer(query, answer)


def _error(story: Story, session: int, command: Command[Any]) -> str | None:
    """Send a command that is answered at once, and return the code of its error, or None if it has succeeded."""
    sequence = story.sequences[session] = story.sequences[session] + 1
    outcomes = story.commit([Item(session, sequence, 0, 0, story.registry.encode(command))])
    (outcome,) = (one for one in outcomes if one[:2] == (session, sequence))
    return None if outcome.kind is AnswerKind.VALUE else errors.decode(outcome.data).code


def _finish_passes(story: Story) -> None:
    story.more_timers = 0
    while story.machine.system.passes:
        story.propose(system.Tick())


def _clock(story: Story, plugin: str, timer: str) -> str:
    return story.machine.system.timer_places[plugin, timer].clock


def _why_kept(story: Story, timer: str) -> str:
    return why_set_aside(story.machine.system.timer_places[PARCELS, timer].deadline_ns)


def _daily_in(place: str, version: str) -> cron.Schedule:
    """Return a cron expression in ``ZONE``, with the rules of the real zone ``place``."""
    calendar = read_spec("0 9 * * *").calendar
    return cron.Schedule("0 9 * * *", calendar, timezone=ZONE, zone=read_zone(place)[0], zone_version=version)


def _states(story: Story, job: str) -> list[str]:
    return [tick.state for _, tick in _fsm(story, cron.CRON).ticks.under(job)]


def _reach_the_next_tick(story: Story, job: str) -> int:
    set_clock(story, _fsm(story, cron.CRON).stands[job].next_us * 1_000)
    _finish_passes(story)
    return story.wall_ns


def _begin_a_run(story: Story, session: int, put: cron.Put) -> int:
    token: int = story.send(session, cron.Register((put.job,)), put, cron.Serve()).token
    assert story.send(session, cron.Begin(token))
    return token


def _begin_migration(story: Story, version: int) -> tuple[Any, ...]:
    """Pause ``acme_seats`` for its migration to ``version``, and return the first fields of the switch."""
    (offer,) = (one for one in story.registry.supported() if one[:2] == (SEATS, version))
    story.propose(system.TryVersion(*offer))
    trial = story.machine.system.trials[SEATS].number
    story.propose(system.BeginMigration(SEATS, trial, "acme", True))
    assert story.machine.state.paused
    return (*offer, "acme", trial)


CHANGED = (
    put_the_id_of_a_dead_letter, generate_ids, pass_other_sizes, change_a_full_bucket, look_at_a_moving_window,
    edit_during_the_jitter, doubt_an_overlap, outlast_a_grace, outlive_a_run,
)  # fmt: skip
# These scenes of earlier levels run code that takes other paths at level 8.
REPEATED = (level_5_scenes.keep_a_ttl, level_5_scenes.limit_a_function, level_5_scenes.accept_a_late_result)
WITHOUT_PLUGINS = (
    move_the_other_timers, share_an_old_semaphore, follow_new_zone_rules, pass_overdue_keys, pass_overdue_items,
    pass_overdue_delays, pass_overdue_results_and_limits, increment, put_items_at_a_date, cancel_items,
    resize_semaphores, finish_without_a_result, *CHANGED, fire_in_a_burst, retry_after_a_stop,
    expire_a_one_off_schedule, hold_off_after_a_heal, announce_releases, *REPEATED, run_the_usual_entries,
)  # fmt: skip
# These run at the end of level 7, so that the log also has the behaviour that level 8 changes.
PREPARATIONS = (*CHANGED, leave_data_behind, be_busy_at_the_rise)
OPENINGS = (rise_with_plugins, retire_the_plugins, *WITHOUT_PLUGINS, install_the_plugins)
SCENES = (
    patch_a_large_row, log_the_size_of_an_index, log_effects_in_pieces, wait_behind_a_lane, keep_a_failed_timer,
    report_a_dead_letter, stop_beside_plugins, deploy_an_edit, migrate_after_a_rehearsal,
)  # fmt: skip
