"""Tests that clients and replicas follow the rules that ``protocol.calls`` declares for each administrative call."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import trio

from tauraft import errors
from tauraft.fsm.packing import pack_bytes
from tauraft.keys import Rank
from tauraft.protocol import Call, Failed, Response, ToClient
from tauraft.protocol.calls import (
    CALLS,
    CHECKS_ORDER,
    COMPARE_TYPES,
    PLUGIN_VERSION,
    RELAY_CALLS,
    is_linearizable_read,
    is_relayed,
)
from tauraft.server.service.connections import LocalConnection
from tauraft.simulator.world import World
from tests.async_tests import run_on_virtual_clock
from tests.server.service.connected_session import Result, attached, world
from tests.server.service.memory_replica import S
from tests.server.service.recording_client import Heard

ADMINISTRATION_CALLS = CALLS.keys() - RELAY_CALLS - {COMPARE_TYPES, CHECKS_ORDER, PLUGIN_VERSION}


def answers_to(methods: list[str], rank: Rank) -> dict[str, ToClient]:
    """Make each call with a key of ``rank``, on a replica whose handler accepts every name."""
    heard = Heard()

    async def story() -> None:
        async with world() as here:
            end = LocalConnection(here.service, heard, "caller", "")
            end.rank = rank
            for number, method in enumerate(methods, 1):
                end.link.send(Call(number, method, {}))
                await trio.sleep(0.01)

    run_on_virtual_clock(story)
    return dict(zip(methods, heard.messages, strict=True))


def error_of(answer: ToClient) -> errors.TauraftError:
    assert isinstance(answer, Failed)
    return errors.decode(answer.error)


def result_after_a_lost_answer(method: str) -> Any:
    """Make a call, and break the link just as the answer arrives."""
    result = Result()

    async def story() -> None:
        async with world() as here:
            await attached(here)
            await trio.sleep(0.1)
            here.dialer.break_at = here.dialer.passed + 1
            here.session.call(method, {}, timeout_ns=10 * S, done=result.done)
            await result.ended.wait()
            assert here.dialer.passed > here.dialer.break_at

    run_on_virtual_clock(story)
    return trio.run(result.value)


@pytest.mark.simulation(seed=1, replicas=1)
async def test_the_declared_calls_are_exactly_those_with_a_handler(world: World) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    assert leader.administration._handlers.keys() == ADMINISTRATION_CALLS


def test_the_page_on_hooks_lists_every_call_that_a_hook_can_refuse() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/hooks.md").read_text(encoding="utf-8")
    assert ADMINISTRATION_CALLS - set(re.findall(r"`call:(\w+)`", page)) == set()


def test_a_client_key_allows_only_the_calls_that_read() -> None:
    answers = answers_to(sorted(ADMINISTRATION_CALLS), Rank.CLIENT)
    allowed = {method for method, answer in answers.items() if isinstance(answer, Response)}
    assert allowed == {"status", "members", "metrics", "quota", "tables", "browse", "sql", "report_incident"}
    for method in answers.keys() - allowed:
        error = error_of(answers[method])
        assert isinstance(error, errors.Refused) and error.code == "not-authorized"


def test_an_operator_key_allows_every_call_of_the_administration() -> None:
    answers = answers_to(sorted(ADMINISTRATION_CALLS), Rank.OPERATOR)
    assert {type(answer) for answer in answers.values()} == {Response}


@pytest.mark.parametrize("rank", [Rank.CLIENT, Rank.OPERATOR, Rank.MEMBER])
def test_an_undeclared_call_is_refused_before_it_reaches_a_handler(rank: Rank) -> None:
    """Released versions recognize a call that a node lacks by the type of the error."""
    error = error_of(answers_to(["undeclared"], rank)["undeclared"])
    assert type(error) is errors.InvalidCommand
    assert str(error) == "this node does not know the administrative request undeclared"


def test_a_service_without_a_relay_refuses_the_relay_calls_as_unknown() -> None:
    answers = answers_to(["relay_presence", "relay_sessions"], Rank.MEMBER)
    assert {type(error_of(answer)) for answer in answers.values()} == {errors.InvalidCommand}


@pytest.mark.parametrize("method", ["quota", "tables", "browse", "status", "sql"])
def test_a_call_that_only_reads_is_resent_if_the_link_breaks(method: str) -> None:
    assert result_after_a_lost_answer(method) == {"method": method}


@pytest.mark.parametrize("method", ["remove_server", "set_quota", "undeclared"])
def test_a_call_that_is_not_idempotent_has_an_unknown_outcome_if_the_link_breaks(method: str) -> None:
    with pytest.raises(errors.Unavailable) as raised:
        result_after_a_lost_answer(method)
    assert raised.value.outcome == "unknown"


@pytest.mark.parametrize(
    ("method", "stale", "relayed", "linearizable"),
    [
        ("sql", False, True, True),
        ("sql", True, False, False),
        ("begin_backup", False, True, False),
        ("read_backup", False, False, False),
        ("remove_server", True, True, False),
        ("undeclared", False, False, False),
    ],
)
def test_the_argument_stale_affects_only_linearizable_reads(
    method: str, stale: bool, relayed: bool, linearizable: bool
) -> None:
    arguments = {"stale": stale}
    assert (is_relayed(method, arguments), is_linearizable_read(method, arguments)) == (relayed, linearizable)


@pytest.mark.virtual_clock
async def test_a_replica_tells_a_client_of_0_12_that_it_checks_the_order() -> None:
    async with world() as here:
        heard = Heard()
        here.service.connect_local(heard).send(Call(1, CHECKS_ORDER, {}))
        await trio.sleep(0.01)
        assert heard.messages == [Response(1, 0, pack_bytes(True))]
