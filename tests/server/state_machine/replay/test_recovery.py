"""The machine of a recovery infers session ids from the log, and does without the code of some plugins."""

from contextlib import nullcontext, suppress
from datetime import timedelta

import pytest

from tauraft.core import Entry, EntryKind, SnapshotMeta
from tauraft.errors import PluginMissing
from tauraft.fsm import FSM, Command, Table, applies
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Activate, Barrier, Close, KeepAlive, Open, Resume
from tauraft.server.state_machine import Item, Machine, Registry, encode_batch, levels
from tauraft.server.state_machine.replay.recovery import RecoveryMachine, certain_session_ids
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues.messages import Ack, AckMany, Bury, Enqueue, Length, Pop, TakeItems
from tests.fsm.plugins_of import NAME as CALLER, message
from tests.primitives.harness import Harness
from tests.server.state_machine.replay.stock import STOCK, Stamp, Stock
from tests.server.state_machine.upgrades.desks import NAME, First, Second, Take, Write, activate, finish, started

LEVEL = levels.LOGS_EFFECTS - 1  # the last one with receipts


def entry_of(step):
    """Return an entry that opens a session for a nonce, has a command of a session id, or has a system command."""
    if isinstance(step, int):
        item = Item(step, 1, 0, 0, encode_message(Barrier()))
    else:
        command = Open(step, b"", 1, "peer", "host", 1, None) if isinstance(step, bytes) else step
        item = Item(0, 0, 0, 0, encode_message(command))
    return Entry(1, 1, EntryKind.BATCH, encode_batch(0, 0, "leader", [item]))


@pytest.mark.parametrize(
    ("log", "ids"),
    [
        ([b"a", b"b", 9, 5], {b"a": 5, b"b": 9}),
        ([b"a", b"a", Close(5), b"b", KeepAlive(((9, 1),))], {b"a": 5, b"b": 9}),
        ([b"a", 5, b"never named", b"c", 9], {b"a": 5}),
        ([b"a", b"b", 9, b"c", 12], {}),
        ([2, b"a", 5], {b"a": 5}),
    ],
    ids=["named out of order", "retried and without commands", "ambiguous later", "ambiguous", "from the snapshot"],
)
def test_only_unambiguous_session_ids_are_inferred(log, ids):
    machine = Machine(Registry())
    machine.state.revision = 3
    assert certain_session_ids(map(entry_of, log), machine) == ids


def continue_in(machine, replica):
    view = replica.machine.freeze()
    rows = [row for rows in view.slices(100) for row in rows]
    machine.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, rows)
    replica.machine = machine


def test_a_plugin_can_be_left_out_while_it_is_being_migrated():
    replica = started(Second, rows=2_000)
    activate(replica, Second)
    machine = RecoveryMachine(Registry(), [NAME])
    continue_in(machine, replica)
    finish(replica)
    machine.drop_left_out()
    replica.restore()
    assert not replica.machine.state.paused and not [table for table in replica.machine.tables if table.owner == NAME]
    assert NAME not in replica.machine.system.manifest and not replica.machine.system.retired


def test_a_due_timer_of_a_plugin_whose_code_is_missing_is_kept():
    replica, registry = started(), Registry()
    timers, payload = replica.machine.state.timers, encode_message(Write(1, "a/b"))
    replica.machine.runner.in_own_scope(lambda: timers.schedule(NAME, "due", replica.now_ns + 1, payload))
    registry.keeps_unknown = True
    continue_in(RecoveryMachine(registry), replica)
    replica.advance(1)
    assert (NAME, "due") in replica.machine.system.timer_places


@pytest.mark.parametrize("has_code", [False, True])
def test_a_plugin_learns_of_withdrawals_and_session_ends_during_a_recovery_or_after_it(has_code):
    replica, registry = started(rows=0), Registry([First] if has_code else [])
    holder, leaver, waiter = (replica.open() for _ in range(3))
    _, leaving, waiting = (session.run(Take()) for session in (holder, leaver, waiter))
    holder.learn()
    registry.keeps_unknown = True
    continue_in(RecoveryMachine(registry), replica)
    leaver.withdraw(leaving)
    holder.end()
    assert waiting.is_done == has_code
    replica.machine.begin_anew(1_000, raises_ids=False)
    replica.restore()
    replica.system(Resume(NAME))
    assert waiting.value


Call = message("Call", Command[None], ("only_reads", bool))


class Caller(FSM, name=CALLER, reads=(Stock,)):
    @applies(Call)
    def call(self, command, context):
        with suppress(Exception):
            context.read(Stock) if command.only_reads else context.run(Stamp())


class EditedStock(Stock, name=STOCK, version=1):
    added: Table[str, int]


class NextStock(Stock, version=2):
    pass


def recovering_with(installed):
    replica, registry = Harness(Stock, Caller, level=LEVEL), Registry([installed, Caller])
    registry.keeps_unknown = True
    continue_in(RecoveryMachine(registry), replica)
    return replica


@pytest.mark.parametrize(("installed", "text"), [(EditedStock, "were changed"), (NextStock, "only version 2")])
@pytest.mark.parametrize("command", [Stamp(), Call(False), Call(True)], ids=["direct", "nested", "read"])
def test_a_recovery_stops_at_a_command_that_needs_missing_code(command, installed, text):
    session = recovering_with(installed).open()
    with pytest.raises(PluginMissing, match=text):
        session.run(command)


def test_a_recovery_stops_at_an_upgrade_from_missing_code():
    replica = recovering_with(NextStock)
    with pytest.raises(PluginMissing, match="only version 2"):
        replica.system(Activate(STOCK, 2, replica.machine.registry.digest_of(STOCK, 2), "tests"))


Mail = message("Mail", Command[None])
ENDINGS = {
    "ack": Ack,
    "ack_many": lambda token: AckMany("mails", (token,)),
    "bury": lambda token: Bury(token, "invalid"),
    "pop": None,
}


def mailer(body=b"receipt", **options):
    class Mailer(FSM, name=CALLER):
        @applies(Mail)
        def mail(self, command, context):
            context.run(Enqueue("mails", body, **options))

    return Mailer


def left_after_recovery(edited, ending, *, loses_last_receipt=False):
    """Finish a plugin's mail but not a later one. Return how many mails a replay keeps with ``edited`` or no plugin."""

    def play(replica):
        session = replica.open()
        session.run(Mail())
        session.run(Enqueue("mails", b"password reset"))
        session.run(Enqueue("other", b""))
        assert session.run(Pop("other")).value
        session.run(ending(session.run(TakeItems("mails")).value[0].token) if ending else Pop("mails"))
        return replica.query(Length("mails"))

    first, replay = Harness(Queues, mailer(), level=LEVEL), Harness(Queues, mailer(), level=LEVEL)
    assert play(first) == 1
    continue_in(RecoveryMachine(Registry([Queues, edited or mailer()]), [] if edited else [CALLER]), replay)
    receipts = list(first.machine.receipts.unlogged.values())
    replay.machine.receipts.expect(receipts[:-1] if loses_last_receipt else receipts, replay.machine.applied_index)
    return play(replay)


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(("edited", "left"), [(None, 1), (mailer(priority=-1), 2)], ids=["without", "reordered"])
def test_a_recovery_finishes_no_other_queue_item_than_the_first_run(edited, left, ending):
    assert left_after_recovery(edited, ENDINGS[ending]) == left


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_recovery_finishes_an_item_that_was_only_reworded(ending):
    assert left_after_recovery(mailer(b"bill"), ENDINGS[ending]) == 1


@pytest.mark.parametrize("edited", [None, mailer()], ids=["without", "unedited"])
def test_an_ack_without_a_receipt_fails_only_after_a_difference(edited):
    assert left_after_recovery(edited, Ack, loses_last_receipt=True) == 1


MailLater = message("MailLater", Command[None])
A, B, OTHER = Enqueue("mails", b"a"), Enqueue("mails", b"b"), Enqueue("other", b"")
# What a handler runs in place of OTHER, A and B, and the mails that a recovery keeps if the first one or two were sent.
OUTBOX_EDITS = {
    "unedited": ([OTHER, A, B], b"bz", b"z"),
    "ids": ([OTHER, Enqueue("mails", b"a", id="2"), Enqueue("mails", b"b", id="1")], b"bz", b"z"),
    "moved": ([A, B, OTHER], b"bz", b"z"),
    "moved_and_reworded": ([Enqueue("mails", b"A"), Enqueue("mails", b"B"), OTHER], b"Bz", b"z"),
    "fewer_commands": ([A, B], b"bz", b"z"),
    "swapped": ([OTHER, B, A], b"baz", b"z"),
    "first_dropped": ([OTHER, B], b"bz", b"z"),
    "second_dropped": ([OTHER, A], b"z", b"z"),
    "dropped_and_reworded": ([OTHER, Enqueue("mails", b"B")], b"Bz", b"Bz"),
    "appended": ([A, B, Enqueue("mails", b"c")], b"bcz", b"cz"),
}


def outbox(commands):
    class Outbox(FSM, name=CALLER):
        @applies(Mail)
        def mail(self, command, context):
            for nested in commands:
                context.run(nested)

        @applies(MailLater)
        def mail_later(self, command, context):
            context.schedule("mail", timedelta(seconds=1), Mail())

    return Outbox


def mails_after_recovery(commands, play):
    """Return the bodies that are left after ``play`` has been replayed with a handler that runs ``commands``."""
    first, replay = (Harness(Queues, outbox([OTHER, A, B]), level=LEVEL) for _ in range(2))
    play(first, first.open())
    continue_in(RecoveryMachine(Registry([Queues, outbox(commands)])), replay)
    replay.machine.receipts.expect(first.machine.receipts.unlogged.values(), replay.machine.applied_index)
    play(replay, replay.open())
    queues = replay.fsm(Queues)
    return b"".join(queues.contents["mails", id_].body for _, id_ in queues.line.under("mails"))


@pytest.mark.parametrize("sent", [1, 2])
@pytest.mark.parametrize(("command", "pops"), [(Mail(), False), (MailLater(), True)], ids=["command-ack", "timer-pop"])
@pytest.mark.parametrize("edit", OUTBOX_EDITS)
def test_a_recovery_recognises_the_items_of_an_edited_handler(edit, command, pops, sent):
    def play(replica, session):
        session.run(command)
        replica.advance(2)
        session.run(Enqueue("mails", b"z"))
        for _ in range(sent):
            session.run(Pop("mails") if pops else Ack(session.run(TakeItems("mails")).value[0].token))

    assert mails_after_recovery(OUTBOX_EDITS[edit][0], play) == OUTBOX_EDITS[edit][sent]


def test_a_recovery_keeps_pops_although_revisions_have_shifted():
    def play(replica, session):
        for command in Mail(), Enqueue("mails", b"y"), Enqueue("mails", b"z"), *[Pop("mails")] * 3:
            session.run(command)

    assert mails_after_recovery([OTHER, OTHER, A, B], play) == b"z"


@pytest.mark.parametrize("commands", [[], [A]], ids=["confined", "enqueues"])
def test_a_recovery_needs_the_code_of_a_timer_only_if_it_wrote_other_data(commands):
    first, replay = (Harness(Queues, outbox(commands), level=LEVEL) for _ in range(2))
    for replica in first, replay:
        replica.open().run(MailLater())
    first.advance(2)
    registry = Registry([Queues])
    registry.keeps_unknown = True
    continue_in(RecoveryMachine(registry), replay)
    replay.machine.receipts.expect(first.machine.receipts.unlogged.values(), replay.machine.applied_index)
    with pytest.raises(PluginMissing, match=CALLER) if commands else nullcontext():
        replay.advance(2)
