"""Checks what the clients of a member see while its results differ from those of the others (SAFETY 99)."""

from dataclasses import replace
from unittest.mock import patch

import pytest
import trio

from tauraft.client.watch import State
from tauraft.server.service.connections import StreamConnection
from tauraft.server.service.relay.route import RelayRoute
from tauraft.simulator.world import run_world
from tauraft_primitives.counters.messages import Add, Count
from tauraft_primitives.kv.messages import Delete, Get, Put
from tests.simulator.chaos.batches import quickly
from tests.simulator.edits.bookings import Book, Code
from tests.simulator.edits.cases import start_members
from tests.simulator.edits.members import assembling_members
from tests.simulator.helpers import ask_stale, make_full
from tests.simulator.three_members import watch

pytestmark = [pytest.mark.slow, pytest.mark.untimed, pytest.mark.usefixtures("before_effects")]
ORIGINAL, REWORDED = Code(puts=1), Code(puts=1, wording="wrong")


def play(story, seed=0):
    """Run ``story(world, here, others)``, where ``here`` is a follower and ``others`` begins with the leader."""

    async def whole(world):
        world.snapshot_commands = 100_000
        members = await start_members(world, 3, ORIGINAL)
        *others, here = sorted(members, key=lambda member: member is not world.leader)
        await story(world, here, others)

    with quickly(), assembling_members():
        run_world(seed, whole, replicas=0)


async def connect(world, **where):
    client = await world.client(ttl_s=300, **where).__aenter__()
    await client.opened()
    return client


def values(watched):
    watched.read()
    return [(seen.rows[0][1] if isinstance(seen, State) else seen.changes[0].new).value for seen in watched.seen]


async def find_nobody(route):
    return ""


@pytest.mark.parametrize("how", ["relayed", "repaired", "embedded"])
def test_a_watch_that_got_a_wrong_row_and_revision_is_corrected(how):
    async def story(world, here, others):
        await here.kill()
        here.start_with(Code(puts=1, wording="wrong", revisions=5))
        await trio.sleep(4)
        writer = await connect(world, host=others[0])
        watched = await watch(await connect(world, **{"home" if how == "embedded" else "host": here}), "b/0")
        watched.subscription.request = replace(watched.subscription.request, with_progress=True)
        await writer.submit(Book("b"))
        await trio.sleep(2)
        await writer.submit(Put("b/0", b"later"))
        await trio.sleep(8)
        assert values(watched) == [b"wrong1", b"1", b"later"]

    with patch.object(RelayRoute, "_search", find_nobody if how == "repaired" else RelayRoute._search):
        play(story)


def test_a_full_disk_does_not_allow_stale_reads_of_a_differing_state():
    async def story(world, here, others):
        await here.kill()
        here.start_with(REWORDED)
        await trio.sleep(4)
        writer, reader = await connect(world, host=others[0]), await connect(world, host=here)
        with patch.object(here.replica.compaction, "ask_leader"):
            await writer.submit(Book("b"))
            await world.wait_until(lambda: here.replica.availability.suspension is not None)
            make_full(here)
            while not here.replica.availability.is_disk_full:
                await writer.submit(Put("large", bytes(400_000)))
            assert (await ask_stale(reader, Get("b/0"))).value == b"1"

    play(story)


def test_a_read_that_was_postponed_for_a_slow_client_gets_no_differing_row():
    async def story(world, here, others):
        await here.kill()
        here.start_with(REWORDED)
        await trio.sleep(4)
        writer, reader = await connect(world, host=others[0]), await connect(world, host=here)

        async def read():
            assert (await reader.query(Get("b/0"))).value == b"1"

        async with trio.open_nursery() as tasks:
            with patch.object(StreamConnection, "postpone") as postpone:
                tasks.start_soon(read)
                await world.wait_until(lambda: postpone.called)
            with patch.object(here.replica.compaction, "ask_leader"), patch.object(RelayRoute, "_search", find_nobody):
                await writer.submit(Book("b"))
                await world.wait_until(lambda: here.replica.availability.suspension is not None)
                serve, _ = postpone.call_args.args
                serve()
                await trio.sleep(0.1)

    play(story)


def test_a_resumed_watch_gets_no_row_of_a_differing_replay():
    async def story(world, here, others):
        writer, watcher = await connect(world, host=others[0]), await connect(world, host=here)
        watched = await watch(watcher, "b/0")
        world.network.cut(watcher.name, here.peer_id)
        await writer.submit(Book("b"))
        await writer.submit(Add("later"))
        await trio.sleep(2)
        for member in here, *others:
            await member.kill()
        here.start_with(REWORDED)
        await trio.sleep(0.2)
        world.network.heal()
        await trio.sleep(15)
        assert values(watched) == []
        for member in others:
            member.start_with(ORIGINAL)
        await trio.sleep(10)
        assert values(watched) == [b"1"]

    play(story)


def test_a_waiting_call_is_served_when_healthy_members_start_late():
    async def story(world, here, others):
        client = await connect(world, host=here)
        await client.submit(Book("b"))
        await client.submit(Delete("b/0"))
        await client.submit(Add("later"))
        await trio.sleep(3)
        for member in here, *others:
            await member.kill()
        here.start_with(REWORDED)

        async def start_others():
            await trio.sleep(3.4)  # the member has stopped queueing calls, but has not yet skipped the difference
            for member in others:
                member.start_with(ORIGINAL)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(start_others)
            assert await client.query(Count("later")) == 1

    play(story, seed=3)
