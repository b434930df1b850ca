"""A plugin cancels the items that it has put, and learns of their dead letters (SAFETY 120)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, ClassVar

import pytest

from tauraft import ItemChange
from tauraft.commands import Ack, CancelItem, DeadLetter, Enqueue, OnDeadLetter, Put
from tauraft.core.messages import Entry, EntryKind
from tauraft.errors import InvalidCommand, QuotaExceeded, Refused, TooLarge
from tauraft.fsm import FSM, Command, Context, Table, applies, migrates
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Activate, Resume, Retire, SetQuota, Suspend, Transaction
from tauraft.server.state_machine import Batch
from tauraft.server.state_machine.upgrades.activation import IN_FLIGHT
from tauraft.testing import MemoryCluster
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues.messages import Bury, Declare, Nack, Purge, Redrive, TakeItems
from tests.primitives.harness import Harness, SessionOf
from tests.primitives.mailer import Mailer
from tests.primitives.queue_commands import claim, put, state_of
from tests.server.state_machine.upgrades.desks import trial_error

NAME = Mailer.fsm_name


@dataclass(frozen=True)
class Relay(Command[None], fsm="acme.other"):
    """Runs the parts that a client has encoded."""

    encoded_parts: ClassVar[tuple[str, ...]] = ("parts",)
    parts: tuple[bytes, ...]


class Other(FSM, name="acme.other"):
    seen: Table[str, str | None]

    @applies(Relay)
    def relay(self, command: Relay, context: Context) -> None:
        for part in command.parts:
            context.run(part)

    @applies
    def relay_inside(self, context: Context, part: bytes) -> None:
        context.run(Relay((part,)))

    @applies
    def follow(self, context: Context, id: str, then_refuse: bool = False) -> None:
        context.run(OnDeadLetter("q", id, Other.note(id)))
        if then_refuse:
            raise Refused("no", "no")

    @applies
    def attach_bytes(self, context: Context, payload: bytes) -> None:
        context.run(OnDeadLetter("q", "i", payload))

    @applies
    def note(self, context: Context, id: str, last: str | None = "default") -> None:
        self.seen[id] = last

    @applies
    def follow_with_none(self, context: Context, id: str) -> None:
        context.run(OnDeadLetter("q", id, Other.note(id, None)))


@pytest.fixture
def replica() -> Harness:
    return Harness(Queues, Mailer, Other)


@pytest.fixture
def me(replica: Harness) -> SessionOf:
    return replica.open()


def bury(session: SessionOf, reason: str = "bad") -> None:
    session.run(Bury(claim(session).token, reason)).value  # noqa: B018


def letters(replica: Harness) -> list[DeadLetter]:
    replica.advance(0.001)
    return [letter for _, (_, letter) in replica.fsm(Mailer).letters.range()]


def activate(replica: Harness, fsm: type[FSM]) -> None:
    replica.system(Activate(fsm.fsm_name, fsm.version, replica.registry.digest_of(fsm.fsm_name, fsm.version)))


# ---- cancelling ----


@pytest.mark.parametrize("state", ["ready", "delayed", "behind its group", "dead"])
def test_a_handler_cancels_an_item_that_no_worker_has(replica: Harness, me: SessionOf, state: str) -> None:
    if state == "behind its group":
        put(me, group="g")
        claim(me)
    me.run(Mailer.send("i", delay=5 * (state == "delayed"), group="g"))
    if state == "dead":
        bury(me)
    assert me.run(Mailer.recall("i")).value == ItemChange(True, "ready" if state == "behind its group" else state)
    assert me.run(Mailer.recall("i")).value == ItemChange(False, "cancelled")
    replica.advance(6)
    assert claim(me) is None


def test_a_claimed_item_is_cancelled_only_with_interrupt_and_then_never_dies(replica: Harness, me: SessionOf) -> None:
    me.run(Mailer.send("i"))
    token = claim(me).token
    assert me.run(Mailer.recall("i")).value == ItemChange(False, "claimed")
    assert me.run(Mailer.recall("i", interrupt=True)).value == ItemChange(True, "claimed")
    assert me.run(Mailer.follow("i", "late")).value == ItemChange(False, "claimed")
    me.run(Bury(token, "stopped"))
    assert (state_of(replica, "i"), letters(replica)) == ("purged", [])


def test_a_cancellation_spares_an_item_with_another_revision(me: SessionOf) -> None:
    revision = me.run(Mailer.send("i")).value
    assert me.run(Mailer.recall("i", revision=revision + 1)).value == ItemChange(False, None)
    assert me.run(Mailer.recall("i", revision=revision)).value


def test_a_program_cancels_an_item_in_a_transaction() -> None:
    with MemoryCluster() as cluster:
        cluster.queue("q").put("body", id="i")
        assert cluster.transaction(CancelItem("q", "i"), Put("cancelled", b""))[0] == ItemChange(True, "ready")


@pytest.mark.parametrize("command", [Mailer.send("new"), Mailer.recall("i")])
def test_a_handler_is_refused_below_level_8(command: Command[Any]) -> None:
    replica = Harness(Queues, Mailer, level=7)
    put(me := replica.open(), id="i")
    with pytest.raises(InvalidCommand, match="needs cluster level 8, but this cluster is at level 7; upgrade"):
        me.run(command).value  # noqa: B018
    assert (state_of(replica, "i"), state_of(replica, "new")) == ("ready", None)


# ---- the ways to die ----


def test_a_buried_item_is_reported_with_its_reason_and_errors(replica: Harness, me: SessionOf) -> None:
    revision = me.run(Mailer.send("i")).value
    me.run(Nack(claim(me).token, reason="busy"))
    bury(me, "no such address")
    assert letters(replica) == [DeadLetter("q", "i", revision, "no such address", 2, ("nack: busy",))]


@pytest.mark.parametrize("last", ["nack: boom", "session lost", "visibility ran out"])
def test_an_item_without_attempts_left_is_reported(replica: Harness, me: SessionOf, last: str) -> None:
    me.run(Declare("q", 1))
    revision = me.run(Mailer.send("i")).value
    token = claim(worker := replica.open(), visibility=5).token
    worker.learn()
    match last:
        case "nack: boom":
            worker.run(Nack(token, reason="boom"))
        case "session lost":
            worker.end()
    replica.advance(6)
    assert letters(replica) == [DeadLetter("q", "i", revision, "max-attempts", 1, (last,))]


def test_hundreds_of_items_that_die_of_a_lower_limit_are_reported_in_order(replica: Harness, me: SessionOf) -> None:
    ids = [str(number) for number in range(250)]
    for id_ in ids:
        me.run(Mailer.send(id_))
    claim(worker := replica.open(), count=len(ids))
    worker.end()
    replica.advance(1)
    assert not letters(replica)
    me.run(Declare("q", 1))
    replica.advance(1)
    assert [letter.id for letter in letters(replica)] == ids


def test_more_deaths_in_one_entry_than_an_entry_fires_timers_are_all_reported(replica: Harness, me: SessionOf) -> None:
    me.run(Transaction(tuple(encode_message(Mailer.send(str(number))) for number in range(600))))
    buries = [encode_message(Bury(one.token, "bad")) for one in me.run(TakeItems("q", count=600)).value]
    me.run(Transaction(tuple(buries)))
    assert [letter.id for letter in letters(replica)] == [str(number) for number in range(600)]


@pytest.mark.parametrize("end", ["acked", "expired", "cancelled", "purged", "deleted"])
def test_an_item_that_ends_otherwise_loses_its_command(replica: Harness, me: SessionOf, end: str) -> None:
    put(me, id="i", ttl=5)
    assert me.run(Mailer.follow("i", "first")).value == ItemChange(True, "ready")
    match end:
        case "acked":
            me.run(Ack(claim(me).token))
        case "expired":
            replica.advance(6)
        case "cancelled":
            me.run(CancelItem("q", "i"))
        case _:
            me.run(Purge("q", everything=end == "deleted"))
    assert not me.run(Mailer.follow("i", "late")).value
    assert not replica.machine.system.attachments
    put(me, id="i")
    bury(me)
    assert not letters(replica)


# ---- once for each death ----


def test_each_death_is_reported_even_if_the_item_is_gone_before_the_first_report(
    replica: Harness, me: SessionOf
) -> None:
    me.run(Mailer.send("i"))
    replica.system(Suspend(NAME, 1, "a test"))
    bury(me, "first")
    me.run(Redrive("q", 1))
    replica.restore()
    bury(me, "second")
    me.run(Purge("q", dead=True))
    assert not letters(replica)
    replica.system(Resume(NAME))
    assert [letter.reason for letter in letters(replica)] == ["first", "second"]


def test_a_command_that_is_attached_to_a_dead_letter_waits_for_its_next_death(replica: Harness, me: SessionOf) -> None:
    put(me, id="i")
    bury(me, "first")
    assert me.run(Mailer.follow("i", "late")).value == ItemChange(True, "dead")
    me.run(Redrive("q", 1))
    bury(me, "second")
    assert [letter.reason for letter in letters(replica)] == ["second"]


def test_a_death_that_is_rolled_back_is_not_reported(replica: Harness, me: SessionOf) -> None:
    me.run(Mailer.send("i"))
    token = claim(me).token
    me.run(Transaction((encode_message(Bury(token, "bad")), encode_message(Ack(token)))))
    assert (state_of(replica, "i"), letters(replica)) == ("claimed", [])


def test_a_refused_command_attaches_nothing(replica: Harness, me: SessionOf) -> None:
    put(me, id="i")
    me.run(Other.follow("i", then_refuse=True))
    assert not replica.machine.system.attachments


def test_each_plugin_replaces_only_its_own_command(replica: Harness, me: SessionOf) -> None:
    me.run(Mailer.send("i"))
    me.run(Other.follow("i"))
    me.run(Mailer.follow("i", "newer"))
    bury(me)
    replica.advance(1)
    assert [label for label, _ in replica.fsm(Mailer).letters.values()] == ["newer"]
    assert dict(replica.fsm(Other).seen) == {"i": "default"}


def test_a_command_without_a_field_for_the_letter_runs_unchanged(replica: Harness, me: SessionOf) -> None:
    put(me, id="i")
    me.run(Other.follow_with_none("i"))
    bury(me)
    replica.advance(1)
    assert dict(replica.fsm(Other).seen) == {"i": None}


def test_a_plain_entry_records_a_death_without_decoding_the_command(
    replica: Harness, me: SessionOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    me.run(Declare("q", 1))
    me.run(Mailer.send("i"))
    claim(me, visibility=1)
    machine, decode, decoded = replica.machine, replica.registry.decode, list[bytes]()
    monkeypatch.setattr(replica.registry, "decode", lambda payload: decoded.append(payload) or decode(payload))
    replica.now_ns += 2 * 10**9
    batch = Batch(replica.now_ns, replica.wall_ns, "leader", (), is_plain=True)
    machine.apply(Entry(machine.applied_index + 1, 1, EntryKind.BATCH, batch.encode()))
    assert state_of(replica, "i") == "dead"
    assert decoded and not any(NAME.encode() in payload for payload in decoded)
    assert len(letters(replica)) == 1


def test_a_full_quota_refuses_new_commands_but_not_the_report_of_a_death(replica: Harness, me: SessionOf) -> None:
    me.run(Mailer.send("i"))
    put(me, id="other")
    replica.system(SetQuota(1, False))
    with pytest.raises(QuotaExceeded):
        me.run(Mailer.follow("other", "label")).value  # noqa: B018
    bury(me)
    assert len(letters(replica)) == 1
    assert me.run(Mailer.recall("i")).value


# ---- the plugin changes ----


def test_a_retired_plugin_leaves_no_command_to_its_next_installation(replica: Harness, me: SessionOf) -> None:
    for id_ in ("early", "late"):
        me.run(Mailer.send(id_))
    me.run(Other.follow("late"))
    replica.system(Suspend(NAME, 1, "a test"))
    bury(me)
    replica.system(Retire(NAME))
    replica.system(Resume(NAME))
    activate(replica, Mailer)
    bury(me)
    assert not letters(replica)
    assert list(replica.fsm(Other).seen) == ["late"]


def test_retiring_the_queues_deletes_the_attached_commands(replica: Harness, me: SessionOf) -> None:
    me.run(Mailer.send("i"))
    replica.system(Retire(Queues.fsm_name))
    assert not replica.machine.system.attachments


def before_upgrade(new: type[FSM]) -> tuple[Harness, SessionOf]:
    replica = Harness(Queues, Mailer, new, activate=False)
    activate(replica, Queues)
    activate(replica, Mailer)
    (me := replica.open()).run(Mailer.send("i"))
    return replica, me


def test_a_version_without_the_handler_waits_until_the_item_is_gone() -> None:
    class Deaf(Mailer, version=2):
        failed = None

    replica, me = before_upgrade(Deaf)
    assert "failed (queue items: 1)" in trial_error(replica, Deaf)
    activate(replica, Deaf)
    assert replica.machine.system.trials[NAME].failure == IN_FLIGHT
    me.run(CancelItem("q", "i"))
    assert not trial_error(replica, Deaf)
    activate(replica, Deaf)
    assert replica.machine.system.manifest[NAME].version == 2


def test_a_death_during_a_migration_is_reported_to_the_new_version() -> None:
    class Relabelled(Mailer, version=2):
        @migrates(Mailer, "letters")
        def relabel(self, key: int, row: tuple[str, DeadLetter], context: Any) -> tuple[int, tuple[str, DeadLetter]]:
            return key, (row[0], replace(row[1], reason="migrated"))

    replica, me = before_upgrade(Relabelled)
    for id_ in ("a", "b", "c", "last"):
        me.run(Mailer.send(id_))
    for _ in range(4):
        bury(me)
    replica.machine.activation.min_portions = 4
    activate(replica, Relabelled)
    bury(me, "meanwhile")
    assert (replica.machine.state.paused, state_of(replica, "last")) == (NAME, "dead")
    replica.advance(1)
    assert [letter.reason for letter in letters(replica)] == ["migrated"] * 4 + ["meanwhile"]


# ---- who may attach what ----

ATTACH = OnDeadLetter("q", "i", Other.note("forged"))
ENCODED = encode_message(ATTACH)


@pytest.mark.parametrize("command", [ATTACH, Transaction((ENCODED,)), Relay((ENCODED,)), Other.relay_inside(ENCODED)])
def test_a_client_cannot_attach_a_command(me: SessionOf, command: Command[Any]) -> None:
    put(me, id="i")
    me.run(Other.follow("i"))  # the plugin that ran this must not count as the caller of the next command
    with pytest.raises(InvalidCommand, match="only a plugin's handler can attach a command"):
        me.run(command).value  # noqa: B018


@pytest.mark.parametrize(
    ("payload", "error"),
    [
        (encode_message(Mailer.failed("x")), "acme.other can attach only its own commands, got acme.mailer/failed"),
        (encode_message(Enqueue("q", b"")), "only its own commands, got tauraft.queues/Enqueue"),
        (b"", "not an encoded command"),
    ],
)
def test_a_handler_can_attach_only_a_command_of_its_own_plugin(me: SessionOf, payload: bytes, error: str) -> None:
    put(me, id="i")
    with pytest.raises(InvalidCommand, match=error):
        me.run(Other.attach_bytes(payload)).value  # noqa: B018


@pytest.mark.parametrize("command", [Mailer.failed, Mailer.received(), None])
def test_anything_but_a_command_object_is_a_type_error(command: Any) -> None:
    with pytest.raises(TypeError, match="command must be a command object"):
        OnDeadLetter("q", "i", command)


def test_a_large_command_is_refused() -> None:
    with pytest.raises(TooLarge, match="the limit is 16384"):
        OnDeadLetter("q", "i", Mailer.failed("x" * 16_384))
