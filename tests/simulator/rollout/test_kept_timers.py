"""Tests timers whose command the leader cannot read. Covers: SAFETY 118."""

import pytest
import trio

from tauraft.server.administration import report
from tests.simulator.rollout.releases import deploy, release, start

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0), pytest.mark.usefixtures("rare_heartbeats")]
Old = release()


async def roll_back_with_timers(world, edit):
    """Let a canary set two timers, which become due after its rollback. Return that node."""
    *_, canary = await start(world)
    await deploy(canary, edit)
    await world.wait_until(lambda: world.leader is canary)
    async with world.client() as client:
        for name in "ab":
            await client.submit(Old.remind_later(name))
    await deploy(canary)
    await trio.sleep(40)
    return canary


async def reminders(world):
    async with world.client() as client:
        return await client.query(Old.reminders())


@pytest.mark.parametrize("edit", ["politely", "nudge"])
async def test_a_timer_that_the_leader_cannot_read_fires_once_when_its_code_leads_again(world, edit):
    canary = await roll_back_with_timers(world, edit)
    assert await reminders(world) == {}
    await deploy(canary, edit)
    await trio.sleep(3)
    assert await reminders(world) == {"a": 1, "b": 1}
    assert not list(canary.replica.machine.kept_timers)


async def test_old_code_can_cancel_a_kept_timer(world):
    canary = await roll_back_with_timers(world, "nudge")
    async with world.client() as client:
        await client.submit(Old.forget("a"))
    await deploy(canary, "nudge")
    await trio.sleep(3)
    assert await reminders(world) == {"b": 1}


async def test_the_leader_logs_the_first_kept_timer_of_a_command(world, caplog):
    await roll_back_with_timers(world, "nudge")
    (line,) = [text for text in caplog.messages if "Such timers are kept" in text]
    assert "the timer 'a' is due, but this release cannot read its command acme.orders/nudge" in line


async def test_the_status_names_kept_timers(world):
    canary = await roll_back_with_timers(world, "nudge")
    (warning,) = [text for text in report.warnings(canary.replica) if "timer" in text]
    assert "cannot read acme.orders/nudge, so 2 overdue" in warning and "'a'" in warning
