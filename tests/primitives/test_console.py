"""Tests the state machine that decides who may sign in to the console, command by command."""

from __future__ import annotations

import pytest

from tauraft.errors import InvalidArgument
from tauraft.testing import check_fsm
from tauraft.types import Owner
from tauraft_plugins.console.fsm import Console
from tauraft_primitives.console.messages import (
    Admit,
    AdmitOperator,
    Enter,
    IsAdmitted,
    Leave,
    Serve,
    WhereServed,
    WhoVisits,
    hash_of,
)
from tests.primitives.harness import Harness, SessionOf

pytestmark = pytest.mark.untimed

CODE, VISIT = hash_of("code"), hash_of("visit")  # the cluster stores only these hashes


@pytest.fixture
def replica() -> Harness:
    return Harness(Console)


@pytest.fixture
def node(replica: Harness) -> SessionOf:
    return replica.open()


def test_a_sign_in_code_can_be_used_only_once(replica: Harness, node: SessionOf) -> None:
    replica.open().run(AdmitOperator(CODE, Owner(host="laptop")))
    assert replica.query(WhoVisits(CODE)) is None, "a code is no visit"
    assert node.run(Enter("code", VISIT)).value
    visitor = replica.query(WhoVisits(VISIT))
    assert visitor is not None and visitor.is_operator and visitor.who.host == "laptop"
    assert not node.run(Enter("code", hash_of("another"))).value
    replica.restore()
    node.run(Leave("visit"))
    node.run(Leave("visit"))
    assert replica.query(WhoVisits(VISIT)) is None


def test_stored_hashes_cannot_be_used_to_sign_in_or_to_sign_others_out(node: SessionOf, replica: Harness) -> None:
    """Every client can read all tables, including the hashes of an operator's sign-in code and browser cookie."""
    node.run(AdmitOperator(CODE))
    assert not node.run(Enter(CODE, hash_of("mine"))).value
    assert node.run(Enter("code", VISIT)).value
    node.run(Leave(VISIT))
    assert replica.query(WhoVisits(VISIT)) is not None


def test_a_sign_in_code_is_valid_until_it_is_used(node: SessionOf, replica: Harness) -> None:
    assert not replica.query(IsAdmitted(CODE))
    node.run(Admit(CODE))
    assert replica.query(IsAdmitted(CODE))
    node.run(Enter("code", VISIT))
    assert not replica.query(IsAdmitted(CODE)) and not replica.query(IsAdmitted(VISIT))


def test_a_visit_cookie_cannot_be_used_as_a_sign_in_code(node: SessionOf, replica: Harness) -> None:
    node.run(Admit(CODE))
    node.run(Enter("code", VISIT))
    assert not node.run(Enter("visit", hash_of("mine"))).value
    node.run(AdmitOperator(VISIT))
    visitor = replica.query(WhoVisits(VISIT))
    assert visitor is not None and not visitor.is_operator


def test_sign_in_codes_and_visits_expire(replica: Harness, node: SessionOf) -> None:
    node.run(Admit(CODE))
    replica.advance(121)
    assert not node.run(Enter("code", VISIT)).value
    node.run(Admit(CODE))
    node.run(Enter("code", VISIT))
    replica.advance(12 * 3_600 - 1)
    assert replica.query(WhoVisits(VISIT)) is not None
    replica.advance(2)
    assert replica.query(WhoVisits(VISIT)) is None


@pytest.fixture
def most(monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr("tauraft_plugins.console.fsm.MOST", 10)
    return 10


def test_the_oldest_sign_in_code_is_evicted_at_the_limit(node: SessionOf, most: int) -> None:
    for number in range(most + 1):
        node.run(Admit(hash_of(str(number))))
    assert not node.run(Enter("0", VISIT)).value
    assert node.run(Enter("1", VISIT)).value


def test_a_flood_of_client_codes_does_not_sign_operators_out(replica: Harness, node: SessionOf, most: int) -> None:
    node.run(AdmitOperator(CODE))
    node.run(Enter("code", VISIT))
    for number in range(most + 1):
        node.run(Admit(hash_of(str(number))))
    assert replica.query(WhoVisits(VISIT)) is not None


def test_admit_operator_and_serve_are_operator_only_commands() -> None:
    """Otherwise, a client could announce its own address as the console, and receive operators' sign-in codes."""
    assert AdmitOperator.by_operator and Serve.by_operator
    assert not Admit.by_operator


def test_a_console_address_is_removed_when_its_session_ends(replica: Harness, node: SessionOf) -> None:
    node.run(Serve("host-1", "127.0.0.1:8080"))
    assert [one.address for one in replica.query(WhereServed())] == ["127.0.0.1:8080"]
    node.end()
    assert replica.query(WhereServed()) == ()


@pytest.mark.parametrize("wrong", ["", "secret", "A" * 64, "0" * 65])
def test_admit_refuses_a_value_that_is_not_a_hash(wrong: str) -> None:
    with pytest.raises(InvalidArgument, match="hash"):
        Admit(wrong)


@pytest.mark.slow
def test_the_console_state_machine_passes_check_fsm() -> None:
    check_fsm(Console)
