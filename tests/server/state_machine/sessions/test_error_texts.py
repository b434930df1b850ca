"""Tests that the text of an error decides no checksum, limit, row or outcome from level 4 on (SAFETY 53).

Most tests run the same commands on replicas whose plugins word their errors differently.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import pytest

from tauraft import errors
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import MAX_ERROR_BYTES
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Activate, Transaction
from tauraft.server.state_machine.sessions import answers, request_ledger, session_commands, stored_errors
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Put, PutIf, Transact
from tests.primitives.harness import Harness, Reply, SessionOf
from tests.server.state_machine.sessions.delegated_callers import Caller, code_of

NAME = "test.shop"
WORDINGS = ("no", "we are sorry, but that is sold out \U0001fa77 " * 40)
UNUSUAL_WORDINGS = ("x" * MAX_ERROR_BYTES, "a lone surrogate: \ud800")


class NothingLeft(errors.Refused):
    wire_attributes: ClassVar[tuple[str, ...]] = ("advice", "receipt")
    receipt: Any


@dataclass(frozen=True, slots=True)
class Buy(Command[None], fsm=NAME):
    receipt_bytes: int = 0
    waits: bool = False


@dataclass(frozen=True, slots=True)
class Crash(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True, slots=True)
class Attempt(Command[str], fsm=NAME):
    part: bytes


def shop(text: str, code: str = "sold-out", level: int = 4) -> tuple[Harness, SessionOf]:
    """Return a replica and a session. All errors of its plugin contain ``text``."""
    bug = type(f"Bug{len(text)}", (Exception,), {})

    class Shop(FSM, name=NAME, version=1):
        failures: Table[int, str]

        @applies(Buy)
        def buy(self, command: Buy, context: Context) -> Ticket[None]:
            error = NothingLeft(code, text, advice=text, receipt=bytes(command.receipt_bytes), remarks=[text])
            if not command.waits:
                raise error
            ticket = context.wait(Buy)
            context.answer(ticket, error)
            return ticket

        @applies(Crash)
        def crash(self, command: Crash, context: Context) -> None:
            raise bug

        @applies(Attempt)
        def attempt(self, command: Attempt, context: Context) -> str:
            try:
                context.run(command.part)
            except errors.Refused as error:
                self.failures[context.revision] = f"{error} {error!r} {error.args}"
                return str(error)
            return ""

    class NextShop(Shop, name=NAME, version=2):
        def upgrade(self, old_version: int, context: Context) -> None:
            raise bug

    replica = Harness(Shop, NextShop, KeyValue, activate=False, level=level)
    for name, version, digest in replica.registry.supported():
        if version == 1:
            replica.system(Activate(name, version, digest))
    return replica, replica.open()


def code_or_none(reply: Reply[Any]) -> str | None:
    assert reply.outcome is not None
    return code_of(reply) if reply.outcome.kind is AnswerKind.ERROR else None


def in_transaction(command: Command[Any]) -> Transaction:
    return Transaction((encode_message(command),))


WAYS = {
    "command": lambda session: session.run(Buy()),
    "ticket": lambda session: session.run(Buy(waits=True)),
    "bug": lambda session: session.run(Crash()),
    "transaction": lambda session: session.run(in_transaction(Buy())),
    "part": lambda session: session.run(Transact((), (encode_message(Buy()),), ())),
    "caught": lambda session: session.run(Attempt(encode_message(Buy()))),
    "without a session": lambda session: Caller().run(session, Buy(), "id"),
    "detached": lambda session: Caller.open(session).run(session, Buy(), "id"),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("level", "checksums"), [(3, 2), (4, 1)])
def test_two_wordings_give_the_same_checksum_only_from_level_4_on(way: str, level: int, checksums: int) -> None:
    found = set()
    for text in WORDINGS:
        replica, session = shop(text, level=level)
        WAYS[way](session)
        found.add(replica.machine.fingerprint())
    assert len(found) == checksums


def test_two_codes_give_different_checksums() -> None:
    found = set()
    for code in ("sold-out", "closed"):
        replica, session = shop("no", code)
        session.run(Buy())
        found.add(replica.machine.fingerprint())
    assert len(found) == 2


@pytest.mark.parametrize("way", ["command", "ticket", "transaction", "part", "without a session", "detached"])
def test_the_caller_gets_the_full_error_text(way: str) -> None:
    with pytest.raises(NothingLeft) as raised:
        _ = WAYS[way](shop(WORDINGS[1])[1]).value
    assert raised.value.args == (str(raised.value),) == (WORDINGS[1],)
    assert vars(raised.value)["remarks"] == [WORDINGS[1]]


def test_a_handler_that_catches_the_error_of_a_nested_command_sees_its_code_as_its_text() -> None:
    _, session = shop("no")
    session.run(Put("key", b""))
    assert session.run(Attempt(encode_message(PutIf("key", b"", if_absent=True)))).value == "compare-failed"


def test_the_class_of_the_exception_that_fails_an_upgrade_is_not_stored() -> None:
    found = set()
    for text in WORDINGS:
        replica, _ = shop(text)
        replica.system(Activate(NAME, 2, replica.registry.digest_of(NAME, 2)))
        assert replica.machine.system.trials[NAME].failure
        found.add(replica.machine.fingerprint())
    assert len(found) == 1


@pytest.mark.parametrize("is_delegated", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_session_reaches_its_limit_at_the_same_command_with_any_wording(
    monkeypatch: pytest.MonkeyPatch, is_delegated: bool, is_restarted: bool
) -> None:
    for module in (session_commands, answers):
        monkeypatch.setattr(module, "MAX_SESSION_BYTES", 10_000)
    found = []
    for text in (*WORDINGS, *UNUSUAL_WORDINGS):
        replica, session = shop(text)
        codes = []
        for _ in range(10):
            codes.append(code_of(Caller().run(session, Buy(1_000)) if is_delegated else session.run(Buy(1_000))))
            if is_restarted:
                replica.restore()
        found.append(codes)
        stored = replica.machine.sessions.get(session.id)
        assert stored is not None
        assert stored.kept_bytes < 22_000, "text is shortened when there is no space for it"
        session.learn()
        assert stored.kept_bytes == stored.uncounted_bytes == 0
    assert found == [["sold-out"] * 9 + ["too-many-outstanding"]] * 4


def test_errors_that_were_stored_before_level_4_count_regardless_of_their_text_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session_commands, "MAX_SESSION_BYTES", 3_000)
    replica, session = shop(WORDINGS[1], level=3)
    assert [code_of(session.run(Buy())) for _ in range(2)] == ["sold-out", "too-many-outstanding"]
    replica.raise_level(4)
    assert code_of(session.run(Buy())) == "sold-out"


def test_the_ledger_keeps_the_same_answers_with_any_wording(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_ledger, "MAX_KEPT_ANSWER_BYTES", 4_700)  # one name may use 3,500 of them
    commands = [Buy(), Buy(1_000), PutIf("key", bytes(1_000)), Buy(1_000), Buy(1_000), Buy()]
    found = []
    for text in (*WORDINGS, *UNUSUAL_WORDINGS):
        replica, session = shop(text)
        session.run(Put("key", bytes(1_000)))
        for place, command in enumerate(commands):
            Caller().run(session, command, str(place))
            replica.restore()
        found.append([code_or_none(Caller().run(session, one, str(place))) for place, one in enumerate(commands)])
        assert sum(len(record.data or b"") for record in replica.machine.state.requests.records.values()) < 7_500
    assert found == [["sold-out", "sold-out", None, "sold-out", "answer-not-kept", "sold-out"]] * 4


@pytest.mark.parametrize("receipt_bytes", [0, MAX_ERROR_BYTES - 200_000, MAX_ERROR_BYTES - 1_000, MAX_ERROR_BYTES])
def test_the_wording_does_not_decide_whether_an_errors_data_fits(receipt_bytes: int) -> None:
    found = set()
    for text in (*WORDINGS, *UNUSUAL_WORDINGS):
        data = stored_errors.encode(NothingLeft("sold-out", text, advice=text, receipt=bytes(receipt_bytes)), 4)
        short = stored_errors.shortened(data)
        assert len(data) <= MAX_ERROR_BYTES
        assert len(short) <= stored_errors.counted_bytes(short) == stored_errors.counted_bytes(data)
        assert str(errors.decode(short))[:2] == text[:2]
        found.add(stored_errors.counted_bytes(data))
    assert len(found) == 1


def test_the_recursion_limit_does_not_decide_whether_an_error_can_be_encoded() -> None:
    nested: list[Any] = []
    for _ in range(5_000):
        nested = [nested]
    data = stored_errors.encode(NothingLeft("sold-out", "no", advice="", receipt=nested), 4)
    assert errors.decode(data).code == "sold-out"


def test_a_checkpoint_is_not_reported_if_it_covers_the_text_of_an_error() -> None:
    replica, session = shop("'anna\U0001fa77'", level=3)  # how `repr` shows this depends on the Python version
    session.run(Buy())
    replica.raise_level(4)
    for expected in (False, True):
        replica.advance(1)
        assert (replica.machine.answers.checkpoints.answer(0)[0] == replica.machine.applied_index) is expected
