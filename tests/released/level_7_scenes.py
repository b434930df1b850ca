"""Adds the behaviour of cluster level 7 to the log that ``entries.Story`` records.

Each scene asserts that it has reached its behaviour, so a recording cannot miss one silently. A scene that meets a
threshold plays both of its sides.

0.10.0 imports this module too, and records ``PREPARATIONS``. Only the other scenes may use names that level 7 has added.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from tauraft.fsm import Command
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.protocol import system
from tauraft.protocol.delegation import RunFor
from tauraft.server.state_machine.batch import Item
from tauraft.server.state_machine.tokens import TOKENS_KEPT_S
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.partitions.messages import PARTITIONS, JoinWorkers, TakePartition
from tauraft_primitives.queues import messages as queues
from tauraft_primitives.semaphores.messages import SEMAPHORES, Resize
from tests.released.acme_alarms import ALARMS, Alarms
from tests.released.level_5_scenes import DAILY

if TYPE_CHECKING:
    from tests.released.entries import Story

BUNDLED, THIRD_PARTY = "", "*"  # the values of ``CatchUp.whose`` that are not the name of a plugin
EACH_SECOND = cron.Schedule("@every 1s", every_us=cron.SECOND_US)
NEVER = cron.Schedule("once", at_us=4_000_000_000 * cron.SECOND_US)
MAX_IDLE = 10_000  # The cluster remembers this many unused semaphores.


# The time that plugins see.


def activate_the_alarms(story: Story) -> None:
    (offer,) = (one for one in story.registry.supported() if one[0] == ALARMS)
    story.propose(system.Activate(*offer), story.registry.addition_to(ALARMS, 1, None, story.machine.state.level))


def resume_timers(story: Story) -> None:
    """Let a suspended plugin miss three timers. From level 7 on, they fire in the order of their deadlines."""
    session, start_ns = story.open(), next_second(story)
    story.send(session, *(Alarms.wind(name, start_ns + at_s * SECOND_NS) for at_s, name in enumerate("cab", 1)))
    story.propose(system.Suspend(ALARMS, 1, "it diverged"))
    story.wait(3)
    story.propose(system.Resume(ALARMS))
    story.wait(1)
    assert "".join(name for name, _ in _rung(story)[-3:]) == ("cab" if _is_new(story) else "abc")


def cross_a_gap(story: Story) -> None:
    """Show the present to the bundled plugins, then to one plugin's timers, and then to all plugins."""
    session, start_ns = story.open(), next_second(story)
    first_ns, second_ns, missed_ns, present_ns = (start_ns + at_s * SECOND_NS for at_s in (2, 4, 8, 15))
    story.send(session, cron.Put("gap", EACH_SECOND), Alarms.wind("first", first_ns), Alarms.wind("second", second_ns))

    story.wall_ns += SECOND_NS
    story.propose(system.CatchUp(present_ns, BUNDLED))
    assert story.machine.state.wall_ns == start_ns and not _pending(story, "gap")
    set_clock(story, first_ns)
    assert _pending(story, "gap") == [present_ns] and _rung(story)[-1] == ("first", first_ns)
    story.send(session, cron.Put("gap/once", cron.Schedule("once", at_us=missed_ns // 1_000)))
    assert _deadline(story, cron.CRON, "due/gap/once") == first_ns
    story.propose(system.UseToken("forgotten", missed_ns // SECOND_NS - TOKENS_KEPT_S, "peer-1", 1, False))
    story.propose(system.UseToken("valid", 2**31, "peer-1", 1, False))
    assert "forgotten" not in story.machine.system.tokens

    story.propose(system.CatchUp(present_ns, ALARMS))
    story.load_a_snapshot()
    set_clock(story, second_ns)
    assert _rung(story)[-1] == ("second", present_ns)
    assert story.send(session, Alarms.wind("missed", missed_ns)) == second_ns
    assert _deadline(story, ALARMS, "missed") == missed_ns

    set_clock(story, missed_ns)
    story.propose(system.CatchUp(present_ns, THIRD_PARTY))
    assert story.send(session, Alarms.wind("past", present_ns, present_ns - 1)) == present_ns
    assert _deadline(story, ALARMS, "past") == missed_ns
    story.propose(system.Tick())
    assert missed_ns < _deadline(story, ALARMS, "past") < present_ns - 1

    set_clock(story, present_ns + 1)
    assert story.send(session, Alarms.wind("after", present_ns)) == story.machine.state.present_ns == present_ns + 1
    story.send(session, cron.Delete("gap"), cron.Delete("gap/once"))


def set_the_present_back(story: Story) -> None:
    """Extend a catch-up. Set the clock back to a time within it, and then to one before the entries' time."""
    session, start_ns, machine = story.open(), next_second(story), story.machine
    for present_s in (10, 20):
        story.propose(*(system.CatchUp(start_ns + present_s * SECOND_NS, whose) for whose in (BUNDLED, THIRD_PARTY)))
    for set_s, present_s, entries_s in ((25, 20, 0), (5, 5, 0), (-5, -5, -5)):
        story.wall_ns = start_ns + entries_s * SECOND_NS
        story.propose(system.SetWall(start_ns + set_s * SECOND_NS))
        seen_ns = story.send(session, Alarms.wind("set back", start_ns + 30 * SECOND_NS))
        assert (seen_ns, machine.state.wall_ns) == (start_ns + present_s * SECOND_NS, story.wall_ns)
    assert not machine.state.present.of(BUNDLED)
    story.wait(35)


# The ticks that cron has missed.


def overtake_a_timer(story: Story) -> None:
    """Pause one job and change another while their timers are overdue. From level 7 on, their ticks fire first."""
    session, start_ns = story.open(), next_second(story)
    story.send(session, cron.Put("overtaken/paused", EACH_SECOND), cron.Put("overtaken/changed", EACH_SECOND))
    commands = cron.Pause("overtaken/paused", True), cron.Put("overtaken/changed", DAILY)
    story.wall_ns += 2 * SECOND_NS
    if _is_new(story):
        story.propose(system.CatchUp(story.wall_ns, BUNDLED))
        story.wall_ns = start_ns
    items = [Item(session, 3 + place, 0, 0, story.registry.encode(one)) for place, one in enumerate(commands)]
    story.commit(items, skips_timers=True)
    assert [len(_ticks(story, command.job)) for command in commands] == [2 * _is_new(story)] * 2
    story.propose(system.Close(session))
    story.wait(2)
    story.send(story.open(), *(cron.Delete(command.job) for command in commands))


def wait_despite_an_overlap(story: Story) -> None:
    """Let ticks come late beside an unfinished run. From level 7 on, one that is over a minute late waits for it."""
    session, job = story.open(), "cut off"
    put = cron.Put(job, cron.Schedule("@every 100s", every_us=100 * cron.SECOND_US), cron.Policy("any"), run_now=True)
    story.send(session, cron.Begin(story.send(session, cron.Register((job,)), put, cron.Serve()).token))
    for late_us, waits in ((60 * cron.SECOND_US, False), (60 * cron.SECOND_US + 1, _is_new(story))):
        set_clock(story, (_fsm(story, cron.CRON).stands[job].next_us + late_us) * 1_000)
        assert _ticks(story, job)[-1].state == ("FIRED" if waits else "SKIPPED")
    story.send(session, cron.Delete(job))
    story.propose(system.Close(session))


def miss_ticks_among_many_jobs(story: Story) -> None:
    """Add jobs until the cluster has each number of them at which level 7 treats missed ticks differently."""
    session, is_new, crowd = story.open(), _is_new(story), []

    def grow_to(jobs: int) -> None:
        """Add schedules of one function, so that the cluster has ``jobs`` jobs once ``_miss`` has added its own."""
        names = [f"crowd/{len(crowd) + one}" for one in range(jobs - 1 - len(_fsm(story, cron.CRON).stands))]
        _send_in_bulk(story, session, (cron.Put(name, NEVER, plan=cron.Plan("crowd")) for name in names))
        crowd.extend(names)

    others = len(_fsm(story, cron.CRON).stands)
    # All jobs share 2,000 missed ticks in one firing, which is 22 for each of 87 jobs, and 2,001 would be 23.
    grow_to(87)
    assert _miss(story, session, 50, cron.Policy(misfire="all"))[0] == ([22, 44, 50] if is_new else [50])
    assert _miss(story, session, 50, cron.Policy(misfire="all", grace=2.0))[0] == [3]
    assert _miss(story, session, 50, cron.Policy(misfire="earliest", grace=2.0))[0] == [1 if is_new else 0]
    # The first tick gets a process here. The last portion has a single tick, which must not count as an overlap.
    story.send(session, cron.Serve())
    assert _miss(story, session, 45, cron.Policy("any", misfire="all")) == ([21, 43, 44] if is_new else [44], 0)
    # The 20 rows for skipped ticks are joined with the series that follows, if all jobs would have over 2,000.
    for jobs, is_joined in ((100, False), (101, is_new)):
        grow_to(jobs)
        assert _miss(story, session, 50, cron.Policy()) == ([1], 1 if is_joined else 21)
    # Without a series, they are joined if all schedules of the function would have over 10,000 outcomes.
    for schedules, is_joined in ((500, False), (501, is_new)):
        grow_to(others + schedules)
        assert _miss(story, session, 20, cron.Policy(misfire="skip"), late_s=6) == ([0], 1 if is_joined else 20)
    if is_new:  # A portion has at least 20 ticks, and all portions together have at most 1,000.
        assert _miss(story, session, 1_005, cron.Policy(misfire="all")) == (list(range(20, 1_001, 20)), 1)
    _send_in_bulk(story, session, (cron.Delete(name, with_history=True) for name in crowd))
    story.propose(system.Close(session))


def _miss(story: Story, session: int, count: int, policy: cron.Policy, late_s: int = 0) -> tuple[list[int], int]:
    """Let a new job miss ``count`` ticks, and delete it.

    Return the number of its pending ticks after each firing of its timer, and the number of rows for skipped ticks.
    """
    start_ns, job = next_second(story), f"missed/{len(story.entries)}"
    plan = cron.Plan("crowd", end_us=start_ns // 1_000 + count * cron.SECOND_US)
    story.send(session, cron.Register(("crowd",)), cron.Put(job, EACH_SECOND, policy, plan))
    story.wall_ns += (count + late_s) * SECOND_NS
    pending = []
    while (cron.CRON, f"due/{job}") in story.machine.system.timer_places:
        story.propose(system.Tick())
        pending.append(len(_pending(story, job)))
        story.wall_ns += 1
    skipped = sum(tick.state == "SKIPPED" for tick in _ticks(story, job))
    story.send(session, cron.Delete(job, with_history=True))
    return pending, skipped


# The work of lost workers.


def lose_workers_together(story: Story) -> None:
    """End the sessions of a worker and of the next in line. From level 7 on, that costs the item only one attempt."""
    queue = f"lost at {story.machine.state.level}"
    holder, dead, living = (_waiter(story, queue) for _ in range(3))
    story.send(holder, queues.Enqueue(queue, b"", "item"))
    story.propose(system.Close(holder))
    story.propose(system.Close(dead))
    if _is_new(story):
        assert _doubted(story, queue) == [living] and queue in _fsm(story, queues.QUEUES).losses
        story.load_a_snapshot()
        story.propose(system.Suspend(queues.QUEUES, 1, "it diverged"))
        _renew(story, living)
        story.propose(system.Resume(queues.QUEUES))
        assert _doubted(story, queue) == [living]
    _renew(story, living)
    assert _claim(story, queue) == (living, 2 if _is_new(story) else 3)
    story.propose(system.Close(living))


def let_a_claim_time_out(story: Story) -> None:
    """Let a gateway's keepalive count for the one of its two waiting callers that has half of its TTL left."""
    queue, holder, gateway = f"timed out at {story.machine.state.level}", story.open(), story.open()
    story.send(holder, queues.Enqueue(queue, b"", "item"), queues.TakeItems(queue, 100.0))
    take, callers = (story.registry.encode(queues.TakeItems(queue, wait=True)),), []
    for _ in range(2):
        story.now_ns += 1
        session, secret = story.open_for(gateway, Rank.CLIENT)
        story.send(gateway, RunFor("caller", Rank.CLIENT, take, session, secret, f"take {session}", 150 * SECOND_NS))
        callers.append(session)
    story.wait(100)
    assert _doubted(story, queue) == (callers if _is_new(story) else [])
    _renew(story, gateway)
    assert _claim(story, queue) == (callers[1] if _is_new(story) else callers[0], 2)
    story.propose(system.Close(gateway), system.Close(holder))


def outwait_a_leader(story: Story) -> None:
    """Offer items to requests from an earlier term: in a queue that is resumed, and in one with 26 such requests."""
    resumed, crowded = f"resumed at {story.machine.state.level}", f"crowded at {story.machine.state.level}"
    old, is_new = _waiter(story, resumed), _is_new(story)
    story.send(old, *[queues.TakeItems(crowded, wait=True)] * 26)
    story.elect()
    new = _waiter(story, crowded)
    story.send(new, queues.Pause(resumed, True), queues.Enqueue(resumed, b"", "item"), queues.Pause(resumed, False))
    assert _doubted(story, resumed) == [old] * is_new
    story.send(new, queues.Enqueue(crowded, b"", "item"))
    for passed_ns, doubted in ((19_999_999, 25), (1, 26)):
        story.now_ns += passed_ns
        story.propose(system.Tick())
        assert len(_doubted(story, crowded)) == doubted * is_new
    _renew(story, old)
    assert (_claim(story, resumed), _claim(story, crowded)) == ((old, 1), (new if is_new else old, 1))
    story.propose(system.Close(old), system.Close(new))


def wait_for_the_new_level(story: Story) -> None:
    _waiter(story, "raised")


def serve_an_earlier_waiter(story: Story) -> None:
    """A request that has waited since level 6 has not been heard from in any term."""
    story.send(story.open(), queues.Enqueue("raised", b"", "item"))
    (waiter,) = _doubted(story, "raised")
    _renew(story, waiter)
    assert _claim(story, "raised") == (waiter, 1)


def lose_listeners_together(story: Story) -> None:
    """End the session that has an outcome, and the next. From level 7 on, the outcome then waits for a keepalive."""
    job, runner = f"failing at {story.machine.state.level}", story.open()
    first, dead, living, withdrawn = listeners = [story.open() for _ in range(4)]
    for session in listeners:
        story.send(session, cron.Subscribe((job,)), cron.AwaitFailure())
    put = cron.Put(job, DAILY, cron.Policy("any"), run_now=True)
    run = story.send(runner, cron.Register((job,)), put, cron.Serve())
    story.send(runner, cron.Begin(run.token), cron.Finish(run.token, "why"))
    story.propose(system.Close(first))
    story.propose(system.Close(dead), system.Withdraw(withdrawn, story.sequences[withdrawn]))
    for before_renewal in (True, False):
        (notice,) = (one for one in _fsm(story, cron.CRON).notices.values() if one.job == job)
        assert notice.session == (0 if before_renewal and _is_new(story) else living)
        assert notice.losses == (1 if _is_new(story) else 2)
        _renew(story, living)
    story.send(runner, cron.Delete(job))
    story.propose(*map(system.Close, (runner, living, withdrawn)))


def lose_a_reassigned_partition(story: Story) -> None:
    """Lose the holder of two partitions, one of which is already reassigned. Below level 7, its worker still waits."""
    name = f"reassigned at {story.machine.state.level}"
    dead, *others = (story.open() for _ in range(3))
    take = story.registry.encode(TakePartition(name, story.send(dead, JoinWorkers(name, 2))))
    # The third request acknowledges the two grants, which would otherwise be withdrawn before the session ends.
    story.commit([Item(dead, sequence, sequence, 0, take) for sequence in (2, 3, 4)])
    for session in others:
        assert story.send(session, TakePartition(name, story.send(session, JoinWorkers(name, 2)))) is None
    story.propose(system.Close(dead))
    assert len(list(_fsm(story, PARTITIONS).takers.under(name))) == (0 if _is_new(story) else 1)
    story.propose(*map(system.Close, others))


# Unused semaphores.


def forget_a_resized_semaphore(story: Story) -> None:
    """Displace one resized semaphore at level 6, and leave another near the end of the line for level 7."""
    session = story.open()
    story.send(session, Resize("forgotten", 1, 2))
    _send_in_bulk(story, session, (Resize(f"early {one}", 1) for one in range(50)))
    story.send(session, Resize("kept", 1, 2))
    _send_in_bulk(story, session, (Resize(str(one), 1) for one in range(MAX_IDLE - 52)))
    assert "forgotten" in _fsm(story, SEMAPHORES).pools
    story.send(session, Resize("one too many", 1))
    assert "forgotten" not in _fsm(story, SEMAPHORES).pools


def keep_a_resized_semaphore(story: Story) -> None:
    semaphores = _fsm(story, SEMAPHORES)
    assert semaphores.pools["kept"].idle_since in semaphores.idle
    _send_in_bulk(story, story.open(), (Resize(f"late {one}", 1) for one in range(100)))
    assert semaphores.pools["kept"].idle_since not in semaphores.idle and "0" not in semaphores.pools


# The steps of the scenes.


def _is_new(story: Story) -> bool:
    return story.machine.state.level >= 7


def _fsm(story: Story, name: str) -> Any:
    return next(fsm for fsm in story.machine.active_fsms() if fsm.fsm_name == name)


def set_clock(story: Story, wall_ns: int) -> None:
    """Move only the wall clock, so that no session expires."""
    story.wall_ns = wall_ns
    story.propose(system.Tick())


def next_second(story: Story) -> int:
    set_clock(story, (story.machine.state.wall_ns // SECOND_NS + 1) * SECOND_NS)
    return story.wall_ns


def _send_in_bulk(story: Story, session: int, commands: Iterable[Command[Any]]) -> None:
    """Send the commands in transactions, which take less space in the log than single commands."""
    encoded = tuple(map(story.registry.encode, commands))
    for start in range(0, len(encoded), 100):
        assert story.send(session, system.Transaction(encoded[start : start + 100])) is not None


def _renew(story: Story, session: int) -> None:
    story.propose(system.KeepAlive(((session, len(story.entries)),)))


def _deadline(story: Story, plugin: str, timer: str) -> int:
    return story.machine.system.timer_places[plugin, timer].deadline_ns


def _rung(story: Story) -> list[tuple[str, int]]:
    return list(_fsm(story, ALARMS).rung.values())


def _ticks(story: Story, job: str) -> list[cron.Tick]:
    return [tick for _, tick in _fsm(story, cron.CRON).ticks.under(job)]


def _pending(story: Story, job: str) -> list[int]:
    """Return the scheduled times, in nanoseconds, of the job's ticks that wait for a process."""
    return [cron.micros(at) * 1_000 for _, at in _fsm(story, cron.CRON).pending.under(job)]


def _waiter(story: Story, queue: str) -> int:
    session = story.open()
    story.send(session, queues.TakeItems(queue, wait=True))
    return session


def _doubted(story: Story, queue: str) -> list[int]:
    """Return the session of each request that is in doubt."""
    doubted = _fsm(story, queues.QUEUES).doubted if _is_new(story) else ()
    return [session for session, name, _ in doubted if name == queue]


def _claim(story: Story, queue: str) -> tuple[int, int]:
    """Return the session that has claimed the queue's item, and the item's attempts."""
    row = _fsm(story, queues.QUEUES).items[queue, "item"]
    assert row.state == "claimed", row
    return row.session, row.attempts


CHANGED = (
    resume_timers, overtake_a_timer, wait_despite_an_overlap, miss_ticks_among_many_jobs, lose_workers_together,
    let_a_claim_time_out, outwait_a_leader, lose_listeners_together, lose_a_reassigned_partition,
)  # fmt: skip
# These run at the end of level 6, so that the log also has the behaviour that level 7 changes.
PREPARATIONS = (activate_the_alarms, *CHANGED, forget_a_resized_semaphore, wait_for_the_new_level)
OPENINGS = (serve_an_earlier_waiter, keep_a_resized_semaphore)
SCENES = (cross_a_gap, set_the_present_back, *CHANGED)
