"""Adds the behaviour of cluster level 5 to the log that ``entries.Story`` records.

Each scene asserts that it has reached its behaviour, so a recording cannot miss one silently.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tauraft.limits import MAX_OUTSTANDING
from tauraft.protocol import AnswerKind, system
from tauraft.protocol.order import BACKGROUND_NS, FOLLOWS, TOO_EARLY
from tauraft.server.state_machine import ABANDONED
from tauraft.server.state_machine.batch import Item
from tauraft_integrations import windows, znodes
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.kv.messages import Delete, Put, PutIf
from tauraft_primitives.locks.messages import Acquire, AwaitRecall, Break, Release, Renew, RenewAll
from tests.released.acme_seats import SEATS, Seats1

if TYPE_CHECKING:
    from tests.released.entries import Story

NOT_MIGRATED = "a row could not be migrated"  # this text is stored in the log
DAILY = cron.Schedule("@every 24h", every_us=86_400 * cron.SECOND_US)


def keep_the_order(story: Story) -> None:
    """Send a command before its predecessor, and a background command while its session is full."""
    session, put = story.open(), story.registry.encode(Put("ordered", b""))
    first, second = Item(session, 1, 0, 0, put), Item(session, 2, 0, 0, put, None, (FOLLOWS, 1))
    assert [outcome.data == TOO_EARLY for outcome in story.commit([second, first, second])] == [True, False, False]
    story.commit([Item(session, sequence, 0, 0, put) for sequence in range(3, MAX_OUTSTANDING + 1)])
    assert story.commit([Item(session, MAX_OUTSTANDING + 1, 0, BACKGROUND_NS, put)])[0].data == TOO_EARLY
    assert story.commit([Item(session, MAX_OUTSTANDING + 1, 3, BACKGROUND_NS, put)])[0].kind is AnswerKind.VALUE
    story.propose(system.Close(session))


def index_none(story: Story) -> None:
    """Activate a plugin that a member holds at version 1, and store and look up index values that contain None."""
    offer = _offer(story, 1)
    story.propose(system.Announce("peer-0", 1, (), "host", "machine", "disk", (offer,), max_versions=((SEATS, 1),)))
    story.propose(system.Activate(*offer), story.registry.addition_to(SEATS, 1, None, story.machine.state.level))
    session = story.open()
    assert story.send(session, Seats1.build(900), Seats1.reserve(1, "Ada"), Seats1.count(0, "Ada")) == 1
    assert story.send(session, Seats1.count(0, None)) == 0


def abandon_a_migration(story: Story) -> None:
    """Abandon a migration as an operator does, let version 1 run the postponed command, and allow the upgrade again."""
    session, (_, *version) = story.open(), _offer(story, 2)
    _begin_migration(story, 2)
    story.propose(story.machine.conversion.next_portion())
    story.send(session, Seats1.reserve(2, "Bob", 100))
    story.propose(system.AbandonUpgrade(SEATS, 0, *version, ABANDONED))
    _catch_up(story)
    assert story.send(session, Seats1.count(0, "Bob")) == 1
    story.propose(system.TryVersion(SEATS, *version))
    assert story.machine.system.trials[SEATS].failure == ABANDONED
    story.propose(system.AbandonUpgrade(SEATS, 0, *version, ""))


def migrate(story: Story) -> None:
    """Migrate as the leader directs, while a renewal, the timer that it replaces and the end of a session wait."""
    session, leaving = story.open(), story.open()
    story.send(session, Seats1.reserve(3, "Cy"))
    trial = _begin_migration(story, 2)
    story.send(session, Seats1.reserve(3, "Cy", 100))
    story.propose(system.Close(leaving))
    while portion := story.machine.conversion.next_portion():
        story.wait(1)
        story.propose(portion)
    assert story.machine.system.postponed >= 3
    story.propose(system.Activate(*_offer(story, 2), "acme", trial))
    _catch_up(story)
    assert story.machine.system.manifest[SEATS].version == 2
    assert story.send(session, Seats1.count(0, "Cy")) == 1


def read_an_unconverted_table(story: Story) -> None:
    trial = _begin_migration(story, 3)
    assert story.machine.conversion.objection == NOT_MIGRATED
    story.propose(system.AbandonUpgrade(SEATS, trial, *_offer(story, 3)[1:], NOT_MIGRATED))
    _catch_up(story)


def renew_locks_together(story: Story) -> None:
    """Renew three locks with one timer, which must not end the one that is renewed again."""
    holder, rival, names = story.open(), story.open(), ("renewed", "expired", "released")
    tokens = tuple(story.send(holder, Acquire(name, ttl=10.0)).token for name in names)
    story.wait(6)
    story.send(holder, RenewAll(names, tokens))
    story.wait(6)
    story.send(holder, Renew(names[0], tokens[0]), Release(names[2], tokens[2]), RenewAll(names, tokens))
    story.wait(6)
    assert [bool(story.send(rival, Acquire(name))) for name in names] == [False, True, True]


def delay_a_broken_lock(story: Story) -> None:
    holder, operator = story.open(), story.open()
    token = story.send(holder, Acquire("broken", lock_delay=60.0)).token
    story.send(operator, Break("broken", "its holder hangs"))
    assert story.send(holder, AwaitRecall(())) == (token,)
    story.send(holder, Release("broken", token))
    assert story.send(operator, Acquire("broken")) is None
    assert story.send(operator, Break("broken", "its holder has stopped")) == token


def keep_a_ttl(story: Story) -> None:
    session = story.open()
    story.send(session, Put("expiring", b"1", ttl=10.0))
    story.wait(6)
    assert story.send(session, PutIf("expiring", b"2", keep_ttl=True))
    story.wait(6)
    assert not story.send(session, Delete("expiring"))


def recount_a_window(story: Story) -> None:
    """Let a refused hit delete expired hits, which must then stop counting."""
    session = story.open()
    for amount, count, wait_s in ((2, 2, 6), (1, 3, 6), (3, None, 1), (2, 3, 0)):
        assert story.send(session, windows.Hit("recounted", "moving", 10.0, amount, 3)) == count
        story.wait(wait_s)


def outlive_a_connection(story: Story) -> None:
    """Let a ZooKeeper session move, outlive its connection and an election, and expire. Convert and close another."""
    first, second, rival = story.open(), story.open(), story.open()
    create = (znodes.Change("create", "/primary", ephemeral=True),)
    session = story.send(first, znodes.Connect(0, b"password", 10.0))
    assert story.send(first, znodes.Write(create, session))
    assert story.send(second, znodes.Connect(session, b"wrong", 10.0), znodes.Connect(session, b"password", 10.0))
    assert story.send(first, znodes.Write((), session)) is None
    story.propose(system.Close(first), system.Close(second))
    story.elect()
    for has_expired in (False, True):
        story.wait(15)
        assert bool(story.send(rival, znodes.Write(create))) == has_expired
    assert story.send(rival, znodes.Connect(rival, b"password", 10.0, converts=True)) == rival
    assert story.send(rival, znodes.CloseSession(rival, b"password"), znodes.Write(create))


def limit_a_function(story: Story) -> None:
    """Take and report runs in batches, within their function's concurrency and timeout, and update a job."""
    session, plan = story.open(), cron.Plan("mail", '{"user": 7}')
    story.send(session, cron.Register(("mail",), limits=(cron.Limits("mail", 2, 30.0),)), cron.Subscribe(("mail",)))
    story.send(session, *(cron.Put(f"mail/{one}", DAILY, cron.Policy("any"), plan, run_now=True) for one in range(3)))
    first, second = (taken.assigned for taken in story.send(session, cron.Take(5)))
    assert story.send(session, cron.Report((_result(first, "mail"), _result(second, "mail", "why")))) == ()
    assert story.send(session, cron.AwaitFailure())
    (overdue,) = (taken.assigned for taken in story.send(session, cron.Take(5)))
    story.wait(60)
    assert story.send(session, cron.Report((_result(overdue, "mail"),))) == (overdue.token,)
    assert story.send(session, cron.Update("mail/0", ("retries",), policy=cron.Policy(retries=3))).is_done
    story.propose(system.Close(session))


def accept_a_late_result(story: Story) -> None:
    """End the session of a run, defer its repeat, and report the result in the next session."""
    stalled, session = story.open(), story.open()
    put = cron.Put("slow", DAILY, cron.Policy("any"), run_now=True)
    run = story.send(stalled, cron.Register(("slow",)), put, cron.Serve("peer-0", is_own=True))
    story.send(stalled, cron.Begin(run.token))
    story.propose(system.Close(stalled))
    story.wait(60)
    repeat = story.send(session, cron.Register(("slow",)), cron.Serve())
    assert story.send(session, cron.Defer(repeat.token, ("peer-0",)))
    assert story.send(session, cron.Report((_result(run, "slow"),))) == ()
    story.propose(system.Close(session))


def record_single_runs(story: Story) -> None:
    """Pause, delete and exclude one-off jobs, and move one into the past."""
    session, now_us = story.open(), story.machine.state.wall_ns // 1_000
    past, soon, late = (cron.Schedule("once", at_us=now_us + offset_s * cron.SECOND_US) for offset_s in (-5, 5, 9_000))
    story.send(session, cron.Put("once/paused", soon), cron.Pause("once/paused", True))
    story.send(session, cron.Put("once/deleted", soon), cron.Delete("once/deleted"))
    story.send(session, cron.Put("once/bounds", soon, plan=cron.Plan(end_us=now_us)))
    story.send(session, cron.Put("once/moved", late), cron.Put("once/moved", past))
    story.wait(10 + (story.machine.state.wall_ns - story.wall_ns) // 10**9)
    (ticks,) = (fsm.ticks for fsm in story.machine.active_fsms() if fsm.fsm_name == cron.CRON)
    for reason in ("paused", "deleted", "bounds"):
        assert [(tick.state, tick.reason) for _, tick in ticks.under(f"once/{reason}")] == [("SKIPPED", reason)]
    assert [tick.state for _, tick in ticks.under("once/moved")] == ["FIRED"]


def _offer(story: Story, version: int) -> Any:
    return next(one for one in story.registry.supported() if one[:2] == (SEATS, version))


def _begin_migration(story: Story, version: int) -> int:
    """Pause the plugin for its migration to ``version``, and return the number of the trial."""
    story.propose(system.TryVersion(*_offer(story, version)))
    trial = story.machine.system.trials[SEATS].number
    story.propose(system.BeginMigration(SEATS, trial, "acme", True))
    assert story.machine.state.paused
    return trial


def _catch_up(story: Story) -> None:
    while story.machine.state.paused:
        story.wait(1)


def _result(run: cron.Assigned, function: str, error: str | None = None) -> cron.Result:
    return cron.Result(run.job, run.scheduled_at, run.token, error, function=function)


SCENES = (
    keep_the_order, index_none, abandon_a_migration, migrate, read_an_unconverted_table, renew_locks_together,
    delay_a_broken_lock, keep_a_ttl, recount_a_window, outlive_a_connection, limit_a_function, accept_a_late_result,
    record_single_runs,
)  # fmt: skip
