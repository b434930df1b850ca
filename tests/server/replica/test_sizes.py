"""Tests size limits and the encoding of commands.

Anything too large is refused to its caller and cannot affect a replica later (SAFETY 38). A command's meaning depends
only on its encoded bytes (SAFETY 39).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import pytest

from tauraft import errors
from tauraft.client.watch import watch_request
from tauraft.errors import InvalidCommand, Refused, TooLarge
from tauraft.fsm import FSM, Command, Context, Query, Table, TableName, answers, applies
from tauraft.fsm.codecs.payloads import encode_answer, encode_message
from tauraft.limits import (
    MAX_ANSWER_BYTES,
    MAX_COMMAND_BYTES,
    MAX_FRAME_BYTES,
    MAX_KEY_BYTES,
    MAX_ROW_BYTES,
    MAX_VALUE_BYTES,
    MIB,
)
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Open, Transaction
from tauraft.server.replica import wire
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.batch import Item
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Get, Put
from tests.primitives.harness import Harness
from tests.server.replica.cluster import Cluster

SHELF = "test.shelf"


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm=SHELF):
    """Appends ``text`` to the row and returns the row's size."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Take(Command[bytes], fsm=SHELF):
    """Removes the row and returns its content repeated ``times`` times."""

    times: int = 1


@dataclass(frozen=True, slots=True)
class Grumble(Command[None], fsm=SHELF):
    """Is always refused, with an error message of ``size`` characters."""

    size: int


@dataclass(frozen=True, slots=True)
class Look(Query[bytes], fsm=SHELF):
    times: int = 1


@dataclass(frozen=True, slots=True)
class Rank(Command[None], fsm=SHELF):
    weights: Mapping[str, float]


class Shelf(FSM, name=SHELF, version=1):
    rows: Table[str, bytes]
    order: Table[int, str]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.order[context.revision] = "added"
        self.rows["row"] = self.rows.get("row", b"") + command.text
        return len(self.rows["row"])

    @applies(Take)
    def take(self, command: Take, context: Context) -> bytes:
        return self.rows.pop("row") * command.times

    @applies(Grumble)
    def grumble(self, command: Grumble, context: Context) -> None:
        raise Refused("no", "x" * command.size)

    @applies(Rank)
    def rank(self, command: Rank, context: Context) -> None:
        for name, weight in command.weights.items():
            self.order[len(self.order)] = f"{name} {weight}"

    @answers(Look)
    def look(self, query: Look) -> bytes:
        return self.rows["row"] * query.times


def fill(replica: Harness) -> None:
    session = replica.open()
    for _ in range(MAX_ROW_BYTES // MIB):
        session.run(Add(bytes(MIB)))


def test_a_command_that_exceeds_the_row_size_limit_changes_nothing() -> None:
    replica = Harness(Shelf)
    fill(replica)
    shelf, session = replica.fsm(Shelf), replica.open()
    before = len(shelf.rows["row"]), len(shelf.order)
    with pytest.raises(TooLarge, match=r"test\.shelf/rows"):
        _ = session.run(Add(bytes(MIB))).value
    assert (len(shelf.rows["row"]), len(shelf.order)) == before
    replica.restore()
    assert len(replica.fsm(Shelf).rows["row"]) == before[0]


def test_a_command_with_an_oversized_answer_is_rolled_back() -> None:
    replica = Harness(Shelf)
    fill(replica)
    session = replica.open()
    with pytest.raises(TooLarge, match=f"limit is {MAX_ANSWER_BYTES}"):
        _ = session.run(Take(2)).value
    assert len(session.run(Take()).value) == MAX_ROW_BYTES // MIB * MIB, "it is still there"


def test_an_oversized_query_answer_raises_too_large() -> None:
    replica = Harness(Shelf)
    fill(replica)
    with pytest.raises(TooLarge):
        encode_answer(Look(2), replica.query(Look(2)))


def test_a_transaction_whose_answers_together_are_too_large_is_rolled_back() -> None:
    replica = Harness(KeyValue)
    session = replica.open()
    for number in range(8):
        session.run(Put(f"k{number}", bytes(MAX_VALUE_BYTES)))

    def read(count: int) -> Transaction:
        return Transaction((encode_message(Put("new", b"")), *(encode_message(Get(f"k{n}")) for n in range(count))))

    with pytest.raises(TooLarge, match="together"):
        _ = session.run(read(8)).value
    assert replica.query(Get("new")) is None, "all of it is undone"
    assert len(session.run(read(7)).value) == 8


def test_a_refusal_of_any_length_reaches_its_caller() -> None:
    reply = Harness(Shelf).open().run(Grumble(MAX_FRAME_BYTES))
    assert reply.outcome is not None and len(reply.outcome.data) < MIB
    with pytest.raises(Refused, match="xxx") as caught:
        _ = reply.value
    assert caught.value.code == "no"


def opened(cluster: Cluster, letter: str) -> tuple[Machine, int]:
    """Open a session through the given replica. Return that replica's state machine and the session's id."""
    cluster[letter].intake.propose(
        [Item(0, 0, 0, 0, encode_message(Open(b"n", b"", 1 << 60, letter, "host", 1, None)))]
    )
    cluster.tick(2)
    machine = cluster[letter].machine
    session = machine.sessions.opened_by(b"n")
    assert session is not None
    return machine, session.id


def test_a_command_over_the_limit_is_refused_before_the_log() -> None:
    cluster = Cluster("a").start()
    cluster.elect("a")
    cluster.tick(2)
    _, session = opened(cluster, "a")
    payload = encode_message(Transaction((bytes(MAX_COMMAND_BYTES - 100),)))
    with pytest.raises(InvalidCommand, match="limit"):
        cluster["a"].intake.propose([Item(session, 1, 0, 0, payload + bytes(200))])


def test_a_follower_splits_forwarded_commands_to_fit_the_frame_limit() -> None:
    """The follower's clients submit fourteen values of 1 MiB at once, which is too much for one frame."""
    cluster = Cluster("abc").start()
    cluster.elect("a")
    cluster.tick(2)
    _, session = opened(cluster, "b")
    sizes = []

    def measured(sender: str, to: str, frame: bytes) -> bool:
        sizes.append(len(frame))
        return False

    cluster.drops = measured
    puts = [Item(session, n, 0, 0, encode_message(Put(f"k{n}", bytes(MAX_VALUE_BYTES)))) for n in range(1, 15)]
    cluster["b"].intake.propose(puts)
    cluster.tick(5)
    assert max(sizes) < 2 * MAX_VALUE_BYTES < MAX_FRAME_BYTES
    for letter in "abc":
        stored = cluster[letter].intake.stored(session, 14)
        assert isinstance(stored, tuple) and stored.kind is AnswerKind.VALUE


def test_a_deposed_leader_forwards_its_queue_within_the_frame_limit() -> None:
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(2)
    _, session = opened(cluster, "a")
    puts = [Item(session, n, 0, 0, encode_message(Put(f"k{n}", bytes(MAX_VALUE_BYTES)))) for n in range(1, 15)]
    leader.proposer.queue.add([leader.intake.admission.admit(item) for item in puts])
    leader.raft.become_follower(leader.raft.term + 1, cluster["b"].roster.me)
    leader.turn()
    forwarded = [frame for sender, _, frame in cluster.frames if sender == "a" and frame[0] == wire.FORWARD]
    assert len(forwarded) == 14 and max(map(len, forwarded)) < MAX_FRAME_BYTES


def test_the_leader_runs_the_encoded_command_and_not_the_callers_object() -> None:
    """The caller shares the leader's process, and could change its object after the command has been encoded."""
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(2)
    _, session = opened(cluster, "a")
    item = Item(session, 1, 0, 0, encode_message(Put("k", b"said")))
    leader.intake.propose([replace(item, message=Put("k", b"meant"))])
    cluster.tick(2)
    found = {letter: cluster[letter].machine.runner.answer(Get("k")).value for letter in "abc"}
    assert found == dict.fromkeys("abc", b"said")


def test_a_handler_sees_a_mapping_in_sorted_order() -> None:
    replica = Harness(Shelf)
    replica.open().run(Rank({"second": 2, "first": 1}))
    assert list(replica.fsm(Shelf).order.values()) == ["first 1.0", "second 2.0"]


def test_an_error_keeps_a_maximum_size_value_through_encoding() -> None:
    failed = errors.CompareFailed("another value", entry=bytes(MAX_VALUE_BYTES))
    found = errors.decode(errors.encode(failed))
    assert isinstance(found, errors.CompareFailed) and len(found.entry) == MAX_VALUE_BYTES


def test_a_watch_of_a_key_that_no_table_can_have_is_refused_to_its_caller() -> None:
    """If the request were sent, it would close the connection, and the client would resend it after each reconnect."""
    rows = TableName(SHELF, "rows", str, bytes)
    with pytest.raises(TooLarge):
        watch_request(rows, key="k" * MAX_KEY_BYTES, low=None, high=None, since_revision=None, with_state=False)
