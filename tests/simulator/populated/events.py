"""The events that the application goes through. Most of them are timed to meet a burst of ticks, or work in progress.

A *gap* is a long time in which the cluster cannot work. Only its first seconds are simulated, and the clocks then
skip the rest.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final, TypeAlias

import trio

from tauraft import AsyncClient
from tauraft.simulator.world import SimulatedNode
from tauraft.testing.rolling_upgrade import restart_with, wait_for_activation
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.restores import Backup
from tests.simulator.populated.application import SESSION_TTL_S, Application, Service
from tests.simulator.populated.plugins import LETTER_S, SECOND_RELEASE, Letters
from tests.simulator.populated.processes import gather
from tests.simulator.populated.verdict import Allowance

Play: TypeAlias = Callable[[Application], Awaitable[None]]
HOUR_S: Final = 3_600
BACKLOG_S: Final = 8  # longer than the backlog for which a plugin can be suspended

UNNOTICED: Final = Allowance(longest_call_s=1)
PAUSES_CALLS: Final = Allowance(longest_call_s=9)  # for elections, but for less than a call's timeout
ENDS_SESSIONS: Final = Allowance(longest_call_s=None)


@dataclass(frozen=True, slots=True)
class Event:
    play: Play
    allowance: Allowance
    is_gap: bool


EVENTS: Final[dict[str, Event]] = {}


def _event(allowance: Allowance, *, is_gap: bool = False) -> Callable[[Play], Play]:
    def register(play: Play) -> Play:
        EVENTS[play.__name__] = Event(play, allowance, is_gap)
        return play

    return register


async def _until_burst(app: Application, after_s: float) -> None:
    """Wait until ``after_s`` after the next full minute. If it is negative, the wait ends before that minute."""
    await trio.sleep((after_s - app.now_s()) % 60)


async def _until_charging(app: Application) -> None:
    await app.world.wait_until(lambda: app.shared.charges_in_work > 0, 60)


async def _restart(node: SimulatedNode, down_s: float) -> None:
    await node.kill()
    await trio.sleep(down_s)
    node.start()


def _cut_off(app: Application, *nodes: SimulatedNode) -> None:
    """Cut each of ``nodes`` off from all other members. Clients still reach them."""
    rest = [node.peer_id for node in app.world.nodes if node not in nodes]
    app.world.network.partition(*[[node.peer_id] for node in nodes], rest)


@asynccontextmanager
async def _gap(app: Application, length_s: float, *, is_step: bool = False) -> AsyncIterator[None]:
    """Let ``length_s`` and up to ten minutes more pass at the end of the block, in which the cluster must not work."""
    start_s = app.now_s()
    yield
    (app.step_clocks if is_step else app.skip)(length_s + app.random.uniform(0, 600))
    app.records.ticks.gaps.append((start_s, app.now_s()))


# Routine events.


@_event(UNNOTICED)
async def nothing(app: Application) -> None:
    await _until_burst(app, 1)


@_event(PAUSES_CALLS)
async def leader_killed(app: Application) -> None:
    await _until_burst(app, 0.05)
    await _restart(await app.world.wait_for_leader(), 5)


@_event(PAUSES_CALLS)
async def rolling_restart(app: Application) -> None:
    await _until_burst(app, -5)
    for node in app.world.nodes:
        await _restart(node, 3)
        await trio.sleep(3)


@_event(PAUSES_CALLS)
async def all_restart(app: Application) -> None:
    await _until_burst(app, -1)
    await gather([partial(_restart, node, 2) for node in app.world.nodes])


@_event(UNNOTICED)
async def workers_deployed(app: Application) -> None:
    """No worker runs for half a minute, in which a burst of ticks becomes due."""
    await _until_burst(app, -5)
    await gather([worker.close for worker in app.workers])
    await trio.sleep(30)
    app.start_processes()


@_event(UNNOTICED)
async def workers_killed(app: Application) -> None:
    """The workers' sessions expire one after another, and the new workers start only afterwards."""
    await _until_charging(app)
    for worker in app.workers:
        worker.kill()
    await trio.sleep(SESSION_TTL_S + 2)
    app.start_processes()


@_event(UNNOTICED)
async def busy_worker_dies(app: Application) -> None:
    """A process dies with more claims, locks and waits than one entry cleans up."""
    count, is_busy = app.sizes.of(1_000), trio.Event()

    async def hoard(cluster: AsyncClient, random: Random) -> None:
        await cluster.queue("batch").put_many([b"x"] * count)
        await cluster.queue("batch").claim_many(count, visibility=600)
        await gather([cluster.lock(f"shard/{number}").acquire for number in range(count)])
        is_busy.set()
        await gather([cluster.lock(f"held/{number}").acquire for number in range(app.sizes.of(400))])

    hoarder = Service(app.world, app.random, partial(app.world.client, has_choice=True), hoard)
    hoarder.start()
    await app.world.wait_until(is_busy.is_set)
    await _until_burst(app, 2 - SESSION_TTL_S)
    hoarder.kill()
    await trio.sleep(SESSION_TTL_S + 3)
    cluster = await app.operator()
    returned = await cluster.queue("batch").purge()
    locked = sum(await gather([cluster.lock(f"shard/{number}").locked for number in range(count)]))
    if returned != count or locked:
        app.records.broken.append(f"a dead process still has {count - returned} items and {locked} locks")


@_event(PAUSES_CALLS)
async def leader_cut_off(app: Application) -> None:
    await _until_burst(app, -1)
    _cut_off(app, await app.world.wait_for_leader())
    await trio.sleep(20)
    app.world.network.heal()


@_event(ENDS_SESSIONS)
async def no_quorum(app: Application) -> None:
    await _until_charging(app)
    _cut_off(app, *app.world.nodes[1:])
    await trio.sleep(20)
    app.world.network.heal()
    await trio.sleep(SESSION_TTL_S)


@_event(PAUSES_CALLS)
async def migration(app: Application) -> None:
    await _until_burst(app, -3)
    for node in sorted(app.world.nodes, key=lambda node: node is app.world.leader):
        await restart_with(node, SECOND_RELEASE)
        await trio.sleep(1)
    await wait_for_activation(app.world)


@_event(UNNOTICED)
async def downstream_fails(app: Application) -> None:
    await _until_burst(app, -5)
    app.shared.is_downstream_down = True
    await trio.sleep(40)
    app.shared.is_downstream_down = False


@_event(UNNOTICED)
async def quota_and_failures(app: Application) -> None:
    """The failed runs and the waiting mail fill the quota, so failures may be evicted before their alerts."""
    cluster, began_s = await app.operator(), app.now_s()
    await cluster.set_quota(int((await cluster.evict_history()).used_bytes * 1.05))
    await downstream_fails(app)
    await cluster.set_quota(None)
    app.records.ticks.expect_no_alerts(began_s)


@_event(PAUSES_CALLS)
async def empty_disk(app: Application) -> None:
    """A member returns with an empty disk, and is then needed for the quorum."""
    leader = await app.world.wait_for_leader()
    node = app.random.choice([node for node in app.world.nodes if node is not leader])
    await node.lose_disk()
    await _until_burst(app, 0)
    node.start()
    await Nemesis(app.world, app.random)._add(node)
    await trio.sleep(3)
    await _restart(await app.world.wait_for_leader(), 3)


@_event(Allowance(longest_call_s=3))
async def timer_backlog(app: Application) -> None:
    """One plugin's timers keep the members busy. The other plugins must neither wait for them nor be suspended."""
    await (await app.operator()).submit(Letters.plan(int(BACKLOG_S / LETTER_S)))
    await trio.sleep(BACKLOG_S + 2)


@_event(PAUSES_CALLS)
async def backlog_and_failover(app: Application) -> None:
    async def fail_over() -> None:
        await trio.sleep(3)
        await _restart(await app.world.wait_for_leader(), 3)

    await gather([partial(timer_backlog, app), fail_over])


# Gaps.


@_event(Allowance(longest_call_s=3), is_gap=True)
async def clocks_stepped(app: Application) -> None:
    """The machines' wall clocks were half a day behind, and are corrected. All sessions go on."""
    async with _gap(app, 12 * HOUR_S, is_step=True):
        pass


@_event(ENDS_SESSIONS, is_gap=True)
async def weekend_stop(app: Application) -> None:
    """All machines lose their power for 60 hours."""
    await _until_charging(app)
    async with _gap(app, 60 * HOUR_S):
        app.kill_processes()
        await gather([node.cut_power for node in app.world.nodes])
    app.world.start_all()
    app.start_processes()
    await trio.sleep(SESSION_TTL_S)


@_event(ENDS_SESSIONS, is_gap=True)
async def sleep(app: Application) -> None:
    """All machines are suspended for a night, and the same leader then continues."""
    await _until_charging(app)
    programs = [one.program for one in app.services if one.program and one.program.home is None]
    async with _gap(app, 9 * HOUR_S):
        for node in app.world.nodes:
            node.pause()
        for program in programs:
            app.world.pauses.begin(program.task)
        await trio.sleep(2 * SESSION_TTL_S)
    for node in app.world.nodes:
        node.resume()
    for program in programs:
        app.world.pauses.end(program.task)
    await trio.sleep(SESSION_TTL_S)


@_event(ENDS_SESSIONS, is_gap=True)
async def night_without_quorum(app: Application) -> None:
    await _until_charging(app)
    async with _gap(app, 12 * HOUR_S):
        _cut_off(app, *app.world.nodes[1:])
        await trio.sleep(2 * SESSION_TTL_S)
    app.world.network.heal()
    await trio.sleep(SESSION_TTL_S)


@_event(ENDS_SESSIONS, is_gap=True)
async def restore(app: Application) -> None:
    """All disks are lost soon after a backup, which is restored a day later."""
    await _until_charging(app)
    records, backup, cluster = app.records, Backup(), await app.operator()
    began_s, confirmed = app.now_s(), records.payments_confirmed
    backup.data = b"".join([piece async for piece in cluster.backup()])
    sent = records.payments_sent
    await trio.sleep(3)
    async with _gap(app, 24 * HOUR_S):
        app.kill_processes()
        await gather([node.kill for node in app.world.nodes])
    records.payments_confirmed, records.payments_sent = confirmed, sent
    records.forget_since(began_s)
    await backup.restore(app.world)
    app.start_processes()
    await Nemesis(app.world, app.random).admit_all()
    await trio.sleep(SESSION_TTL_S)
