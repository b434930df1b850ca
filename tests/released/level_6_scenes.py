"""Adds the behaviour of cluster level 6 to the log that ``entries.Story`` records.

Each scene asserts that it has reached its behaviour, so a recording cannot miss one silently. ``Story.commit`` adds the
receipts to the entries, as a leader does.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tauraft import errors
from tauraft.limits import SECOND_NS
from tauraft.protocol import system
from tauraft.server.state_machine.batch import Item, decode_batch
from tauraft.server.state_machine.divergence import SHARED
from tauraft_integrations import znodes
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.kv.messages import KV, Delete, Put
from tauraft_primitives.queues import messages as queues
from tests.released.acme_orders import ORDERS, Place
from tests.released.acme_seats import SEATS, Seats1
from tests.released.level_5_scenes import DAILY

if TYPE_CHECKING:
    from tests.released.entries import Story

MAX_ITEMS_LISTED = 1_024  # A receipt of level 6 lists at most this many queue items.
EXHAUSTED = 250  # A sweep of this many items needs its timer twice.


def exhaust_items(story: Story) -> None:
    """Leave items without attempts in a queue, just before the cluster reaches level 6."""
    session = story.open()
    story.send(session, queues.Declare("exhausted", 2))
    _use_an_attempt(story, session, "exhausted", EXHAUSTED)
    story.send(session, queues.Declare("exhausted", 1))
    story.send(session, queues.Enqueue("exhausted", b"fresh", priority=1))
    (claimed,) = story.send(session, queues.TakeItems("exhausted"))
    story.send(session, queues.Nack(claimed.token))
    assert _ready_and_dead(story, session, "exhausted") == (EXHAUSTED + 1, 0)


def sweep_at_the_new_level(story: Story) -> None:
    session = story.open()
    assert _ready_and_dead(story, session, "exhausted") == (0, EXHAUSTED + 1)
    story.send(session, *[queues.Purge("exhausted", everything=True)] * 3)


def dead_letter_at_once(story: Story) -> None:
    """Use up the only attempt of three items: by a nack, by a timeout and by the end of a session."""
    session, leaving = story.open(), story.open()
    story.send(session, queues.Declare("once", 1), queues.Enqueue("once", b"", more=(b"",) * 2))
    nacked, _ = story.send(session, queues.TakeItems("once", 5.0, 2))
    story.send(leaving, queues.TakeItems("once", 100.0))
    story.send(session, queues.Nack(nacked.token, delay=60.0))
    assert _ready_and_dead(story, session, "once") == (0, 1)
    story.wait(6)
    assert _ready_and_dead(story, session, "once") == (0, 2)
    story.propose(system.Close(leaving))
    assert _ready_and_dead(story, session, "once") == (0, 3)


def lower_the_attempts(story: Story) -> None:
    """Lower a queue's limit. The sweep takes two batches, and spares a claimed item and one with an attempt left."""
    session = story.open()
    _use_an_attempt(story, session, "lowered", 150)
    story.send(session, queues.TakeItems("lowered"), queues.Enqueue("lowered", b"fresh"), queues.Declare("lowered", 1))
    assert _ready_and_dead(story, session, "lowered") == (51, 99)
    story.wait(1)
    assert _ready_and_dead(story, session, "lowered") == (1, 149)
    story.send(session, *[queues.Purge("lowered", everything=True)] * 2)


def prune_a_paused_job(story: Story) -> None:
    """Prune paused jobs and create them again. From level 6 on, only the one that was also deleted loses its pause."""
    session, keeps_pauses = story.open(), story.machine.state.level >= 6
    for name, is_deleted in (("pruned", False), ("pruned and deleted", True)):
        put = cron.Put(name, DAILY, run_now=True)
        assert story.send(session, put, cron.Pause(name, True), cron.Delete(name, when_unused=True))
        if is_deleted:
            story.send(session, cron.Delete(name))
        story.wait(1)
        assert story.send(session, put).paused == (keeps_pauses and not is_deleted)
        story.send(session, cron.Delete(name))


def interrupt_runs(story: Story) -> None:
    """Let runs fail during a stop. A run with retries has failed, and ``delivery`` decides about the others."""
    (ticks,) = (fsm.ticks for fsm in story.machine.active_fsms() if fsm.fsm_name == cron.CRON)
    for name, policy, failures, losses, is_over in (
        ("stop/retried", cron.Policy("any", retries=1), 1, 0, False),
        ("stop/repeated", cron.Policy("any"), 0, 1, False),
        ("stop/lost", cron.Policy("any", "at_most_once"), 0, 1, True),
    ):
        session = story.open()
        run = story.send(session, cron.Register((name,)), cron.Put(name, DAILY, policy, run_now=True), cron.Serve())
        story.send(session, cron.Begin(run.token), cron.Finish(run.token, "stopped", is_interrupted=True))
        ((_, tick),) = ticks.under(name)
        assert (tick.failures, tick.losses, tick.state == "LOST") == (failures, losses, is_over), tick
        story.send(session, cron.Delete(name))
        story.propose(system.Close(session))


def end_a_dead_session(story: Story) -> None:
    """Renew a ZooKeeper session out of order, move its deadline to another clock, and end it once that has passed."""
    connection, sent = story.open(), znodes.Stamp("host", "process", 100 * SECOND_NS, "first boot")
    create = (znodes.Change("create", "/stamped", ephemeral=True),)
    session = story.send(connection, znodes.Connect(0, b"password", 10.0, sent=sent))
    assert story.send(connection, znodes.Write(create, session))
    first = _deadlines(story)[session]
    for at_s in (105, 101):
        story.send(connection, znodes.Connect(session, b"password", 10.0, sent=replace(sent, at_ns=at_s * SECOND_NS)))
        assert _deadlines(story)[session].at_ns == first.at_ns + 5 * SECOND_NS
    now = znodes.Stamp("host", "voter", SECOND_NS, "second boot")
    for due, clock in ((first, sent.clock), (_deadlines(story)[session], now.clock)):
        story.send(connection, znodes.MoveDeadline(session, due, now))
        assert _deadlines(story)[session].clock == clock
    due = _deadlines(story)[session]
    for dead in (replace(due, at_ns=due.at_ns - 1), replace(due, process="another"), due):
        assert bool(story.send(connection, znodes.EndDeadSession(session, dead), znodes.Write(create))) == (dead is due)
    assert session not in _deadlines(story)


def forget_a_deadline(story: Story) -> None:
    """Renew ZooKeeper sessions from another host, on another clock and without a stamp."""
    connection, sent = story.open(), znodes.Stamp("host", "process", SECOND_NS, "boot")
    for other in (replace(sent, host="another"), replace(sent, clock="another"), None):
        session = story.send(connection, znodes.Connect(0, b"password", 10.0, sent=sent))
        assert session in _deadlines(story)
        for stamp in (other, sent):
            assert story.send(connection, znodes.Connect(session, b"password", 10.0, sent=stamp))
            assert session not in _deadlines(story)


def refuse_a_suspended_plugin(story: Story) -> None:
    session = story.open()
    story.propose(system.Suspend(ORDERS, 1, "it diverged"))
    (refusal,) = story.commit([Item(session, 1, 0, 0, story.registry.encode(Place("refused")))])
    assert ("resume-plugin" in str(errors.decode(refusal.data))) == (story.machine.state.level >= 6)
    story.propose(system.Resume(ORDERS), system.Close(session))


def log_effects_of_plugins(story: Story) -> None:
    """Log the receipts of a plugin that writes a key, of its timer, and of a transaction that reaches another plugin."""
    session = story.open()
    story.send(session, Seats1.reserve(4, "Di"))
    _, steps, plugins, *_ = _log_receipt(story)
    assert (list(steps[-1][1]), plugins) == ([KV], [SEATS])
    story.wait(2)
    _, _, plugins, timers, *_ = _log_receipt(story)
    assert SEATS in plugins and timers
    story.send(session, system.Transaction(tuple(map(story.registry.encode, (Place("seat"), Seats1.vacate(4))))))
    _, steps, plugins, *_ = _log_receipt(story)
    assert (list(steps[-1][1]), plugins) == ([SEATS], [ORDERS, SEATS])


def log_queue_items(story: Story) -> None:
    """Log the receipts of entries that put and finish items, and of one that puts too many to list them."""
    session, batches = story.open(), MAX_ITEMS_LISTED // 100 + 1
    story.send(session, queues.Enqueue("listed", b"1", more=(b"2",)), queues.Pop("listed"))
    put, finished = _log_receipt(story)[4:]
    assert (len(put), len(finished)) == (2, 1)
    story.send(session, *[queues.Enqueue("listed", b"", more=(b"",) * 99)] * batches)
    assert _log_receipt(story)[4:] == [None, []]
    story.send(session, *[queues.Purge("listed", everything=True)] * (batches + 1))


def skip_a_due_timer(story: Story) -> None:
    """Commit an entry whose leader knew of no due timer, as if only this replica had set one."""
    session = story.open()
    story.send(session, Put("skipped", b"", ttl=1.0))
    story.now_ns += 2 * SECOND_NS
    story.commit([], skips_timers=True)
    assert story.machine.state.timers.is_any_due(story.machine.state.now_ns, story.machine.state.wall_ns)
    assert not story.send(session, Delete("skipped"))


def retire_the_last_plugin(story: Story) -> None:
    """Without third-party plugins, entries have no receipts and checkpoints have no shared part."""
    assert SHARED in story.machine.digests()
    story.propose(*(system.Retire(fsm.fsm_name) for fsm in story.machine.receipts.third_party))
    story.wait(1)
    story.wait(1)
    assert SHARED not in story.machine.digests() and not decode_batch(story.entries[-1]).receipts


def _use_an_attempt(story: Story, session: int, queue: str, count: int) -> None:
    """Put ``count`` items, which must be a multiple of 50, and claim and return each of them once."""
    claims = []
    for _ in range(count // 50):
        claims += story.send(session, queues.Enqueue(queue, b"", more=(b"",) * 49), queues.TakeItems(queue, count=50))
    story.send(session, *(queues.Nack(claimed.token) for claimed in claims))


def _ready_and_dead(story: Story, session: int, queue: str) -> tuple[int, int]:
    stats = story.send(session, queues.Stats(queue))
    return stats.ready, stats.dead


def _deadlines(story: Story) -> dict[int, znodes.Stamp]:
    (deadlines,) = (fsm.deadlines for fsm in story.machine.active_fsms() if fsm.fsm_name == znodes.ZNODES)
    return dict(deadlines.items())


def _log_receipt(story: Story) -> list[Any]:
    """Commit an empty entry, as an idle leader does, and return the receipt that it carries."""
    story.commit([])
    (receipt,) = decode_batch(story.entries[-1]).receipts
    return receipt


# These run at the end of level 5, so that the log also has the behaviour that level 6 changes.
PREPARATIONS = (prune_a_paused_job, refuse_a_suspended_plugin, exhaust_items)
SCENES = (
    sweep_at_the_new_level, dead_letter_at_once, lower_the_attempts, prune_a_paused_job, interrupt_runs,
    end_a_dead_session, forget_a_deadline, refuse_a_suspended_plugin, log_effects_of_plugins, log_queue_items,
    skip_a_due_timer,
)  # fmt: skip
