"""Plays one case: clients work, members stop and start with an edited plugin, and the clients check their data."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from tauraft.node.edited_code.replay_check import SAVE_EVERY_S
from tauraft.server.state_machine import levels
from tauraft.simulator.world import SimulatedClient, World, run_world
from tauraft_primitives.counters.messages import Add
from tests.simulator.edits.bookings import ALL_EDITS, Code, Edit
from tests.simulator.edits.customers import Customers
from tests.simulator.edits.members import Member, assembling_members

ENDINGS: Final = {"close": Member.close, "kill": Member.kill, "power_cut": Member.cut_power}
SCOPES: Final = {"sole": (1, 1), "one_of_three": (1, 3), "all_three": (3, 3)}  # the edited members, and all members
LastAction = Callable[[Customers, SimulatedClient], Awaitable[None]]


def play(edit: str, ending: str, scope: str, seed: int, last_action: LastAction | None = None) -> bool:
    """Return whether the edited members served. Raises ``SeedFailed`` if they served wrong data, or had to serve.

    ``last_action`` replaces what the clients do just before the members stop.
    """
    served = []

    async def story(world: World) -> None:
        world.random.seed(f"{edit} {ending} {scope} {seed}")
        served.append(await _story(world, ALL_EDITS[edit], ending, scope, last_action))

    with assembling_members():
        run_world(seed, story, replicas=0)
    return served[0]


async def start_members(world: World, count: int, code: Code) -> list[Member]:
    members = [Member(world, number, count) for number in range(count)]
    world.nodes += members
    for member in members:
        member.start_with(code)
    await world.wait_until(
        lambda: all(one.is_ready and len(one.replica.machine.membership.voters) == count for one in members)
    )
    await trio.sleep(1)
    return members


async def _story(world: World, edit: Edit, ending: str, scope: str, last_action: LastAction | None) -> bool:
    random, (edited_count, count) = world.random, SCOPES[scope]
    world.snapshot_commands = 100_000  # a late snapshot would leave nothing to replay
    members = await start_members(world, count, edit.before)
    edited = random.sample(members, edited_count)
    others = [member for member in members if member not in edited]
    customers = Customers(world, in_transactions=edit.in_transactions)
    await customers.work(members, sessions=1)
    for member in members:
        if random.random() < 0.3:
            await member.replica.compaction.take()
    await customers.book(await customers.connect(random.choice(members)), seats=2)
    client = await customers.work(members, sessions=2)
    if last_action is not None:
        await last_action(customers, client)
    else:
        await customers.book(client, seats=2)
        if edit.unconsumed is not None:
            await customers.consume(client, leave=edit.unconsumed)
            await trio.sleep(2 * SAVE_EVERY_S)
            await customers.hold(client)  # no saved digest covers this entry after a kill
        if ending == "power_cut" and not others:
            # Until the next entry, or for 20 ms, only an unsynced file has the receipt (docs/internals/replays.md).
            await (client.submit(Add("later")) if random.random() < 0.5 else trio.sleep(0.03))
    await _stop(edited, ending)
    if others and random.random() < 0.5:
        await customers.work(others, sessions=1)
    for member in edited:
        member.start_with(edit.after)

    has_served = await _check(customers, members)
    assert not (others and customers.failed_reads), f"reads failed beside healthy members: {customers.failed_reads}"
    if not has_served:
        assert levels.NEWEST < levels.LOGS_EFFECTS, "an edit was not served, although the log has effects"
        assert edit.before != edit.after or edit.before.is_random, "unchanged code was not served"
        assert edit.unconsumed != 0 or ending == "power_cut", "a difference that had passed was not served"
        assert not others, "the edited member did not get the state of the healthy ones"
        if edit.before.is_random:
            return False
        await _stop(edited, "close")
        for member in edited:
            member.start_with(edit.before)
        assert await _check(customers, members), "the earlier code was not served after the refusal"
    await customers.carry_on(members)
    await trio.sleep(2)  # the members compare their digests meanwhile
    assert await _check(customers, members), "a member has stopped serving"
    return has_served


async def _stop(members: Sequence[Member], ending: str) -> None:
    async with trio.open_nursery() as tasks:
        for member in members:
            tasks.start_soon(ENDINGS[ending], member)


async def _check(customers: Customers, members: Sequence[Member]) -> bool:
    """Check all members at the same time, and return whether they all serve."""
    served = []

    async def check(member: Member) -> None:
        served.append(await customers.check(member))

    async with trio.open_nursery() as tasks:
        for member in members:
            tasks.start_soon(check, member)
    return all(served)
