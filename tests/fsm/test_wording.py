"""Errors that are stored as answers have the text of the cluster's level."""

import ast
import threading
from dataclasses import dataclass
from pathlib import Path
from string import Formatter

import pytest

from tauraft.errors import CompareFailed, TauraftError, TooLarge
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.earlier_wording import EARLIER
from tauraft.fsm.legacy import BELOW_LEVEL_3
from tauraft.fsm.wording import worded
from tauraft.protocol.system import Activate
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.cron.messages import Schedule
from tauraft_primitives.kv.messages import PutIf, Transact, Write, WriteBatch
from tauraft_primitives.locks.messages import AcquireAll
from tauraft_primitives.queues.messages import Enqueue
from tests.primitives.harness import Harness

ROOT = Path(__file__).parents[2]


def fields_of(template):
    return {field for _, field, _, _ in Formatter().parse(template) if field}


def test_every_reworded_text_has_an_earlier_one_that_needs_no_other_values():
    """After an edit of only the text in the code, a replay below level 3 would not find the earlier text."""
    sources = (path.read_text() for folder in ("tauraft", "plugins") for path in (ROOT / folder).rglob("*.py"))
    calls = [
        node
        for source in sources
        if "import worded" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "worded"
    ]
    keys = {
        "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in call.args[0].values)
        for call in calls
    }
    assert keys == set(EARLIER)
    for key, earlier in EARLIER.items():
        assert fields_of(earlier) <= set(map(str, range(key.count("{}"))))


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (lambda: Schedule("x", every_us=10**6, zone=bytes(2**17)), "the rules of a time zone have at most 64 KiB"),
        (lambda: Schedule("x", every_us=10**6, zone_version="v" * 33), "zone_version has at most 32 characters"),
        (
            lambda: WriteBatch((Write("k", b"v"),) * 1001),
            "a batch of 1001 writes and 1001 bytes: the limits are 1000 and 4194304",
        ),
        (lambda: Transact((), (b"",) * 1001, ()), "then has 1001 parts: the limit is 1000"),
        (lambda: AcquireAll(tuple(map(str, range(257)))), "257 names: the limit is 256"),
        (lambda: Enqueue("q", b"", headers={"h": "v" * 16384}), "headers of 16385 bytes: the limit is 16384"),
    ],
)
def test_the_size_errors_of_messages_keep_the_text_of_release_0_3_0(build, text):
    """Such an error is stored if a handler builds the message, and the message modules cannot ask for the level."""
    with pytest.raises(TooLarge) as raised:
        build()
    assert str(raised.value) == f"{text}; nothing was sent"


@pytest.mark.parametrize(
    ("level", "text"),
    [(2, "'{k}' is there already; nothing changed"), (3, "the key '{k}' already exists; nothing changed")],
)
def test_the_text_of_a_refusal_depends_on_the_cluster_level(level, text):
    session = Harness(KeyValue, level=level).open()
    session.run(PutIf("{k}", b"", if_absent=True))
    with pytest.raises(CompareFailed) as refused:
        _ = session.run(PutIf("{k}", b"", if_absent=True)).value
    assert str(refused.value) == text


def test_a_plain_string_is_formatted_with_the_keyword_arguments():
    assert worded("{count} of {name!r}", count=2, name="seats") == "2 of 'seats'"


@dataclass(frozen=True, slots=True)
class PutOrNote(Command[None], fsm="test.notes"):
    pass


class Notes(FSM, name="test.notes"):
    notes: Table[int, str]

    @applies(PutOrNote)
    def put_or_note(self, command: PutOrNote, context: Context) -> None:
        try:
            context.run(encode_message(PutIf("k", b"", if_absent=True)))
        except CompareFailed as error:
            self.notes[0] = str(error)


def test_below_level_3_a_handler_that_stores_a_caught_error_gets_the_text_of_release_0_3_0():
    replica = Harness(KeyValue, Notes, level=2)
    session = replica.open()
    session.run(PutOrNote())
    session.run(PutOrNote())
    assert replica.fsm(Notes).notes[0] == "'k' is there already; nothing changed"


@dataclass(frozen=True, slots=True)
class Deep(Command[bool], fsm="test.deep"):
    pass


class Recursing(FSM, name="test.deep"):
    @applies(Deep)
    def deep(self, command: Deep, context: Context) -> bool:
        if threading.current_thread() is threading.main_thread():
            raise RecursionError
        return BELOW_LEVEL_3.get()


@pytest.mark.parametrize("level", [2, 3])
def test_a_handler_that_is_run_again_after_a_recursion_error_keeps_the_level_of_the_cluster(level):
    assert Harness(Recursing, level=level).open().run(Deep()).value is (level < 3)


@dataclass(frozen=True, slots=True)
class Wait(Command[None], fsm="test.old"):
    pass


class Old(FSM, name="test.old"):
    @applies(Wait)
    def wait(self, command: Wait, context: Context) -> Ticket[None]:
        return context.wait(Wait)


class New(FSM, name="test.old", version=2):
    pass


@dataclass(frozen=True, slots=True)
class Read(Command[None], fsm="test.reader"):
    pass


class Reader(FSM, name="test.reader", reads=(Old,)):
    @applies(Read)
    def read(self, command: Read, context: Context) -> None:
        context.read(Old)


def text_of(reply):
    with pytest.raises(TauraftError) as raised:
        _ = reply.value
    return str(raised.value)


def test_below_level_3_an_upgrade_of_a_plugin_stores_the_errors_of_release_0_3_0():
    replica = Harness(Old, New, Reader, activate=False, level=2)
    activations = {
        (name, version): Activate(name, version, digest) for name, version, digest in replica.registry.supported()
    }
    replica.system(activations["test.old", 1])
    replica.system(activations["test.reader", 1])
    session = replica.open()
    waiting = session.run(Wait())
    replica.system(activations["test.old", 2])
    assert text_of(waiting) == "test.old/Wait: version 2 has none any more: this wait is over"
    assert text_of(session.run(Read())) == (
        "test.old runs version 2 on this cluster, and test.reader reads version 1, of which that is no subclass"
    )


def test_below_level_3_a_command_of_an_ended_session_gets_the_error_of_release_0_3_0():
    session = Harness(Old, level=2).open()
    session.end()
    assert text_of(session.run(Wait())) == (
        "the session is not known to the cluster: it expired or was closed; whether the command took effect is "
        "unknown: look before doing it again"
    )


def test_below_level_3_a_session_with_too_many_commands_gets_the_error_of_release_0_3_0(monkeypatch):
    monkeypatch.setattr("tauraft.server.state_machine.sessions.session_commands.MAX_OUTSTANDING", 1)
    session = Harness(Old, level=2).open()
    session.run(Wait())
    assert text_of(session.run(Wait())) == (
        "this session's client has not acknowledged the answers of 1 commands, or 32 MiB of answers; "
        "nothing changed: ask for less at once"
    )
