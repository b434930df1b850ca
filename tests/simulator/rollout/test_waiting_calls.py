"""Tests calls that need code which only some members have. Covers: SAFETY 118."""

import pytest
import trio

from tauraft.commands import Get, Put
from tauraft.errors import InvalidCommand, PluginOutdated
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Transaction
from tests.simulator.rollout.releases import deploy, put_in_the_lead, release, start, start_with_canary

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0), pytest.mark.usefixtures("rare_heartbeats")]
EDITS = "discount", "tip", "total"
New = release(*EDITS)
CALLS = {
    "the method discount": New.discount("a"),
    "the field order.tip": New.order("b", tip=1),
    "the method discount,": Transaction((encode_message(Put("k", b"")), encode_message(New.discount("a")))),
}


@pytest.mark.parametrize("lacking", CALLS)
@pytest.mark.parametrize("waits", [False, None, True])
async def test_a_command_that_the_leader_lacks_fails_at_its_timeout_without_effect(world, lacking, waits, caplog):
    *_, canary = await start_with_canary(world, *EDITS)
    async with world.client(home=canary) as client:
        await client.submit(New.order("a"))
        began = trio.current_time()
        with pytest.raises(PluginOutdated, match=f"on the leader .* lacks {lacking}.*had no effect") as raised:
            await client.submit(CALLS[lacking], 3, waits)
        assert raised.value.outcome == "not-applied" and 2.9 < trio.current_time() - began < 3.2
        await put_in_the_lead(world, canary)
        await trio.sleep(3)
        assert await client.query(New.total()) == 100 and await client.query(Get("k")) is None
    assert "dropped a command" not in caplog.text


@pytest.mark.parametrize("place", ["in the new member", "beside an old member", "on another host"])
async def test_a_waiting_command_blocks_nothing_and_runs_once_the_leader_has_its_code(world, place):
    _, follower, canary = await start_with_canary(world, *EDITS)
    answers, way = [], {"in the new member": {"home": canary}, "beside an old member": {"host": follower}}
    async with world.client(**way.get(place, {"has_choice": True})) as client, trio.open_nursery() as tasks:

        async def call():
            answers.append(await client.submit(New.discount("a"), 30))

        tasks.start_soon(call)
        await trio.sleep(8)
        assert await client.submit(New.order("a"), 1) == 100 and not answers
        await put_in_the_lead(world, canary)
        await world.wait_until(lambda: bool(answers), 1)
        await trio.sleep(3)
        assert answers == [90] and await client.query(New.total()) == 90


async def test_a_query_that_the_member_lacks_fails_at_its_timeout(world):
    leader, *_ = await start_with_canary(world, *EDITS)
    async with world.client(has_choice=True) as client:
        await world.wait_until(lambda: client.connector.session.replica == leader.peer_id)
        began = trio.current_time()
        with pytest.raises(PluginOutdated, match="lacks the method total"):
            await client.query(New.total(), 3)
        assert trio.current_time() - began > 2.9


async def test_a_query_beside_an_old_member_is_served_once_the_leader_has_its_code(world):
    _, follower, canary = await start_with_canary(world, *EDITS)
    async with world.client(host=follower) as client, trio.open_nursery() as tasks:
        await client.submit(New.order("a"))

        async def hand_over():
            await trio.sleep(2)
            await put_in_the_lead(world, canary)

        tasks.start_soon(hand_over)
        assert await client.query(New.total(), 3) == 100


async def test_a_command_that_was_forwarded_before_an_old_member_took_over_is_withdrawn(world):
    leader, follower, canary = await start_with_canary(world, *EDITS)
    await deploy(follower, *EDITS)
    await put_in_the_lead(world, follower)
    async with world.client(home=canary) as client, trio.open_nursery() as tasks:
        await client.submit(New.order("a"))
        follower.replica.leading.last.take_forwarded = lambda *_: None

        async def hand_over():
            await trio.sleep(0.5)
            await put_in_the_lead(world, leader)

        tasks.start_soon(hand_over)
        before = canary.replica.machine.state.revision
        with pytest.raises(PluginOutdated, match="had no effect"):
            await client.submit(New.discount("a"), 3)
        assert canary.replica.machine.state.revision == before + 1, "only the log can show that it has not run"


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (release("refund").refund("a"), "has no command or query named refund"),
        (release("tip").order("a", tip=1), "order has fields that the class in this process does not declare"),
    ],
)
async def test_a_call_that_no_member_has_fails_at_once(world, call, problem):
    *_, canary = await start(world)
    await deploy(canary, "discount")
    async with world.client(home=canary) as client:
        await client.opened()
        with trio.fail_after(0.1), pytest.raises(InvalidCommand, match=f"{problem}.*was removed from the plugin"):
            await client.submit(call)


@pytest.mark.parametrize("payload", [b"", b"\x93\xabacme.orders\xa8discount", b"\x93\xabacme.orders\xc4\x01x\x80"])
async def test_a_malformed_message_does_not_wait(world, payload):
    leader, *_ = await start_with_canary(world, *EDITS)
    assert leader.replica.maintenance.releases.awaited_code(payload, needs_leader=True) == ""
