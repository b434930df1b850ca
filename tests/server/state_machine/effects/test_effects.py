"""Tests that recording, undoing and writing the effects of an entry is exact. Covers: SAFETY 113."""

from hashlib import sha256
from random import Random

import pytest

from tauraft.commands import Put
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol import AnswerKind
from tauraft.protocol.delegation import OpenFor, RunFor
from tauraft.protocol.operators import RevokeSession
from tauraft.protocol.system import SetQuota, Tick
from tauraft.server.state_machine import Item
from tauraft.server.state_machine.effects.row_patches import patch_or_whole, patched
from tauraft.server.state_machine.sessions.request_ledger import Request, RequestLedger
from tauraft.server.state_machine.sessions.store import Sender
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import Acquire
from tests.server.state_machine.effects import mixed_code
from tests.server.state_machine.effects.harness import Preparing, frames_of, whole_state
from tests.server.state_machine.effects.shop import Borrow, Shop

SECRET = b"s" * 32


@pytest.fixture
def replica():
    return Preparing(Shop, KeyValue, Locks)


def item_of(session, sequence, command):
    return Item(session.id, sequence, 0, 0, encode_message(command))


def run_for(command, session=0, request_id="", wait_ns=0):
    return RunFor("http:billing", Rank.MEMBER, (encode_message(command),), session, SECRET, request_id, wait_ns)


@pytest.mark.parametrize("seed", range(8))
def test_preparing_changes_nothing_and_writing_gives_the_state_of_a_direct_run(replica, seed):
    random, gateway = Random(seed), replica.open()
    detached = gateway.run(OpenFor("http:billing", Rank.MEMBER, sha256(SECRET).digest(), 10**15, None)).value
    sessions, replies = [replica.open()], []

    def any_command():
        key = random.randrange(4)
        return random.choice([
            Shop.add(key, 1), Shop.clear(key), Shop.add_later(key, 1.5), Borrow(), Shop.lend(), Shop.view(key),
            Shop.publish(key, random.randbytes(2_000)), Acquire(f"lock {key}"), Put("k", b"v", ttl=1),
        ])  # fmt: skip

    for step in range(120):
        session = random.choice(sessions[-4:])
        match random.randrange(14):
            case 0:
                sessions.append(replica.open(ttl_s=random.choice([3, 1e6])))
            case 1:
                random.choice([session.end, session.learn, lambda one=session: replica.renew(one)])()
            case 2:
                replica.advance(random.choice([1, 1, 400]))
            case 3 if replies:
                owner, reply = random.choice(replies[-5:])
                owner.withdraw(reply)
            case 4 | 5 | 6:
                command = run_for(any_command(), random.choice([0, detached]), f"id {step // 4}", 2 * 10**9)
                replies.append((gateway, gateway.run(command)))
            case 7 if step % 3 == 0:
                gateway.run(RevokeSession(session.id))
            case 8 if step % 3 == 0:
                replica.system(SetQuota(random.choice([0, 5_000]), False))
            case _:
                replies.append((session, session.run(any_command(), wait_s=random.choice([0, 2]))))
    assert sum(reply.is_done and reply.outcome.kind is AnswerKind.VALUE for _, reply in replies) > 10


def test_a_command_with_many_rows_reports_its_changes_in_the_order_of_its_writes():
    def write(fsm):
        for number in range(100):
            fsm.emails[number] = "a"
            fsm.notes["n", -number] = mixed_code.Note("b")
            if number % 10 == 0:
                fsm.emails.pop(number + 1_000, None)

    replica = Preparing(mixed_code.WithNotes)  # this compares the frames with those of a direct run
    for act in (lambda fsm: fsm.emails.update(dict.fromkeys(range(50, 1_100), "old")), write):
        mixed_code.ACTS[:] = [act, act]
        _ = replica.open().run(mixed_code.Act()).value
    assert len(replica.follower.runner.changes[0].changes) == 210


def test_a_handler_runs_once_and_need_not_be_deterministic():
    replica = Preparing(Shop, is_deterministic=False)
    code = replica.open().run(Shop.new_code()).value
    assert replica.follower.runner.answer(Shop.all_codes()) == replica.query(Shop.all_codes()) == [code]


def test_an_entry_is_prepared_on_the_state_after_those_in_flight(replica):
    alice, machine = replica.open(), replica.machine
    before, earlier = whole_state(machine), []
    for sequence in range(1, 7):
        index = machine.applied_index + sequence
        if sequence % 2:
            batch = replica.batch([item_of(alice, sequence, Put("k", b"%d" % sequence))], is_plain=True)
        else:
            with machine.after(earlier, 1):
                commands = replica.batch([item_of(alice, sequence, Shop.add(0, 10))])
                batch = replica.batch([], effects=machine.prepare(index, 1, commands, [None]).effects)
        assert whole_state(machine) == before
        earlier.append((index, batch, [None]))
    for _, batch, _ in earlier:
        replica.append(batch)
    assert replica.fsm(Shop).totals[0] == 30
    assert replica.follower.receipts.difference is None and whole_state(replica.follower) == whole_state(machine)


def test_a_snapshot_that_is_being_written_does_not_see_a_prepared_entry(replica):
    alice = replica.open()
    alice.run(Shop.add(0, 1))
    view = replica.follower.freeze()
    expected = [row for rows in view.slices(100) for row in rows]
    view = replica.machine.freeze()
    replica.prepare([item_of(alice, 2, Shop.add(1, 1)), item_of(alice, 3, Shop.clear(0))])
    assert [row for rows in view.slices(100) for row in rows] == expected


def test_each_change_names_its_command_and_its_sender(replica):
    alice = replica.open()
    alice.run(Shop.add_later(0, 1))
    alice.run(Shop.add(0, 1))
    (frame,) = frames_of(replica.follower)
    assert (frame.command, frame.sender) == ("acme.shop/add", Sender("peer-1", alice.id, "host", 1))
    alice.run(run_for(Put("k", b"v")))
    (frame,) = frames_of(replica.follower)
    assert (frame.command, frame.sender) == ("tauraft.kv/Put", Sender("http:billing"))
    replica.now_ns += 10**9
    replica.system(Tick())
    (frame,) = frames_of(replica.follower)
    assert (frame.command, frame.sender) == ("acme.shop/add", None)


def test_the_pieces_of_a_deposed_leader_have_no_effect(replica):
    alice = replica.open()
    lost = replica.pieces(replica.prepare([item_of(alice, 1, Shop.publish(1, bytes(500)))]).effects, 100)
    for batch in lost[:-1]:
        replica.append(batch)
    assert not replica.fsm(Shop).pages
    for batch in replica.pieces(replica.prepare([item_of(alice, 1, Shop.publish(2, bytes(150)))]).effects, 100):
        replica.append(batch)
    assert list(replica.fsm(Shop).pages) == [2] and not replica.machine.system.pieces


def test_effects_that_were_made_for_another_state_are_noticed(replica):
    alice = replica.open()
    (batch,) = replica.pieces(replica.prepare([item_of(alice, 1, Shop.add(0, 1))]).effects)
    replica.follower.state.revision += 1
    (told, _), (told_by_follower, _) = replica.append(batch)
    assert told and replica.machine.receipts.difference is None
    assert not told_by_follower and replica.follower.receipts.difference is not None


def test_counters_on_both_sides_of_a_large_field_are_logged_without_it(replica):
    alice = replica.open()
    alice.run(Shop.publish(0, Random(0).randbytes(200_000)))
    replica.logged_bytes = 0
    alice.run(Shop.view(0))
    assert replica.logged_bytes < 1_000 and replica.fsm(Shop).pages[0].views == 1


@pytest.mark.parametrize("seed", range(4))
def test_a_patch_gives_the_new_row_and_fits_no_other(seed):
    random, patches = Random(seed), 0
    for _ in range(200):
        old = bytes(random.choices(range(random.choice([1, 2, 256])), k=random.randrange(3_000)))
        new = bytearray(old)
        for _ in range(random.randrange(5)):
            at = random.randint(0, len(new))
            new[at : at + random.randrange(50)] = random.randbytes(random.randrange(50))
        patch = patch_or_whole(old, bytes(new))
        if isinstance(patch, list):
            patches += 1
            assert patched(old, patch) == new
            assert patched(bytes(byte ^ 1 for byte in old), patch) is None
        else:
            assert patch == new
    assert patches > 100


def test_undoing_changes_of_request_ids_restores_their_order():
    ledger = RequestLedger()

    def add(number, now_ns):
        ledger.add(Request(b"%d" % number, b"", 1), now_ns, AnswerKind.VALUE, b"", (1, 1), 1 << 40, 8)

    for number in range(6):
        add(number, number // 2)
    before, changes = list(ledger.records.values()), []
    ledger.changes = changes
    ledger.remove_expired(before[0].expires_ns)
    ledger.remove(b"3")
    ledger.make_final(before[4])
    add(2, 9)
    add(6, 9)
    ledger.changes = None
    ledger.undo(changes)
    assert list(ledger.records.values()) == before
