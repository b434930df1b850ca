"""Provides the steps in which members run a plugin that was edited without a new version (SAFETY 27, 99)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from typing import Final
from unittest.mock import patch

import trio

from tauraft.client.watch import State
from tauraft.errors import TauraftError
from tauraft.limits import MIB
from tauraft.server.replica.snapshots import rows as snapshot_rows
from tauraft.simulator.agreement import Agreement
from tauraft.simulator.world import SimulatedClient, SimulatedNode
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.locks.messages import Acquire, Info, Release
from tests.simulator.chaos.checkers.exclusion import TwoHolders
from tests.simulator.chaos.checkers.receipts import EDITED
from tests.simulator.chaos.forced.script import LONG_TTL_S, Stage, forces
from tests.simulator.chaos.forced.state import CONSTANT, Constant
from tests.simulator.edits.bookings import Book, Code, bookings
from tests.simulator.three_members import watch
from tests.watch.roamer import Roamer, Watched

ORIGINAL: Final = bookings(Code(revisions=2))
FEWER_REVISIONS: Final = bookings(Code())
ANOTHER_PUT: Final = bookings(Code(puts=1))
LATER_PUT: Final = bookings(Code(revisions=500, puts=1))  # a watch that keeps this revision misses the next changes
SINGLE_SEATS: Final = bookings(Code(max_seats=1, puts=1))  # for a larger booking, only its own rows differ
EDITED.update((FEWER_REVISIONS, ANOTHER_PUT, LATER_PUT, SINGLE_SEATS))
LOCK: Final = "after the booking"
KEY: Final = "seat/0"  # what a booking puts


@forces("revision restored from a receipt")
async def replay_with_fewer_revisions(stage: Stage) -> None:
    await _replay_with(stage, FEWER_REVISIONS)


@forces("difference found in a replay")
async def replay_with_another_put(stage: Stage) -> None:
    await _replay_with(stage, ANOTHER_PUT)


@forces("difference found while following")
async def follow_with_fewer_revisions(stage: Stage) -> None:
    async with _edited_follower(stage, FEWER_REVISIONS) as follower, stage.client(host=follower) as rival:
        # A command that is in flight together with the booking may get a wrong answer (docs/reference/guarantees.md).
        with stage.nemesis.workloads[0].idle("no client"):
            await _book(stage)
        async with _holding(stage) as token:
            await _contend(rival, token)


@forces("difference found while following")
async def watch_a_row_that_only_the_follower_has(stage: Stage) -> None:
    """Watch from the follower's process, from its host and over the network. Each watch must lose the wrong row."""
    async with _edited_follower(stage, LATER_PUT) as follower:
        await stage.settled()
        remote = Roamer(stage.world, "remote watcher", LONG_TTL_S)
        remote.stays_with = follower.peer_id
        async with remote, stage.client(home=follower) as embedded, stage.client(host=follower) as local:
            watches = [await watch(client, KEY) for client in (embedded, local, remote)]
            with stage.nemesis.workloads[0].idle("no client"):
                await _book(stage)
            await trio.sleep(3)
            await local.submit(Put(KEY, b"later"))
            await trio.sleep(1)
            seen = [_values(watched) for watched in watches]
            assert seen == [[b"1", None, b"later"]] * 3, f"the watches saw {seen}"


@forces("difference found in a replay", "replica stopped for lack of a plugin or level")
async def roll_back_all_but_one(stage: Stage) -> None:
    """Let all members refuse an edit. The one that keeps the edit has a checkpoint that differs from the others'."""
    async with stage.client() as client:
        for seats in 2, 2, 1:
            await client.submit(Book("seat", seats))
            await trio.sleep(1.1)
    nodes = stage.world.nodes
    last = min(
        nodes, key=lambda node: node.replica.raft.log.stable if node.replica else 0
    )  # it must not block elections
    usual = last.plugins or ()
    with patch.object(Agreement, "report", lambda *_: None), _small_snapshots():
        for node in nodes:
            await node.kill()
        for node in nodes:
            node.plugins = _with_edit(usual, SINGLE_SEATS)
            node.start()
        await stage.world.wait_until(lambda: all(map(_has_stopped, nodes)))
        for node in nodes:
            if node is not last:
                await _restart(node, usual)
        await _check_that_it_only_votes(stage, last)
        await _restart(last, usual)


@forces("difference found in a replay", "replica stopped for lack of a plugin or level")
async def roll_back_an_edit_and_an_added_plugin(stage: Stage) -> None:
    """Make a follower's replay differ, so that it fetches a state that needs a plugin which it lacks."""
    await _book(stage)
    await trio.sleep(1)  # the booking's receipt must reach the log
    for node in stage.world.nodes:
        await _restart(node, [*(node.plugins or ()), Constant])
    await stage.world.wait_until(lambda: stage.world.leader is not None and CONSTANT in stage.machine.system.manifest)
    await stage.settled()
    with _small_snapshots():
        async with _edited_follower(stage, ANOTHER_PUT, without=Constant) as follower:
            await stage.world.wait_until(lambda: _has_stopped(follower))
            await _check_that_it_only_votes(stage, follower)


def _small_snapshots() -> AbstractContextManager[object]:
    """Keep the seed from treating every snapshot as large, because large ones are loaded in another way."""
    return patch.object(snapshot_rows, "LARGE_BYTES", 32 * MIB)


def _has_stopped(node: SimulatedNode) -> bool:
    return node.replica is not None and node.replica.availability.missing_plugin is not None


async def _check_that_it_only_votes(stage: Stage, stopped: SimulatedNode) -> None:
    """Offer the leadership to ``stopped``, which ``checkers.stopped`` watches, and then make a write depend on it."""
    await stage.world.wait_for_leader()
    await trio.sleep(6)  # long enough for a verdict and a repair
    leader = stage.leader
    assert leader.replica is not None
    assert stopped.replica is not None
    leader.replica.raft.transfer(stopped.replica.roster.me)
    leader.replica.intake.wake()
    await trio.sleep(0.5)  # nothing is appended during a transfer, so the other follower gets the whole log too
    await leader.kill()
    async with stage.client(host=await stage.world.wait_for_leader()) as client:
        await client.submit(Put("stored by the stopped member", b""))
    leader.start()


def _with_edit(plugins: Sequence[object], edited: object) -> list[object]:
    return [edited if plugin is ORIGINAL else plugin for plugin in plugins]


def _values(watched: Watched) -> list[bytes | None]:
    """Return the value of the watched key after each event."""
    watched.read()
    rows = [dict(seen.rows).get(KEY) if isinstance(seen, State) else seen.changes[0].new for seen in watched.seen]
    return [None if row is None else row.value for row in rows]


async def _replay_with(stage: Stage, edited: object) -> None:
    await _book(stage)
    async with _holding(stage) as token:
        await trio.sleep(1)
        async with _edited_follower(stage, edited) as follower, stage.client(host=follower) as rival:
            await _contend(rival, token)


async def _book(stage: Stage) -> None:
    async with stage.client(host=stage.leader) as client:
        await client.submit(Book("seat"))


@asynccontextmanager
async def _holding(stage: Stage) -> AsyncIterator[int]:
    """Hold the lock in a new session, which a member with shifted revisions would not know."""
    async with stage.client(host=stage.leader) as holder:
        grant = await holder.submit(Acquire(LOCK), waits=True)
        yield grant.token
        await holder.submit(Release(LOCK, grant.token))


async def _contend(rival: SimulatedClient, token: int) -> None:
    with suppress(TauraftError):
        grant = await rival.submit(Acquire(LOCK), 1, waits=True)
        raise TwoHolders(f"the edited member granted token {grant.token} while token {token} was held")
    await trio.sleep(2)
    assert (await rival.query(Info(LOCK))).token == token


@asynccontextmanager
async def _edited_follower(stage: Stage, edited: object, without: object = None) -> AsyncIterator[SimulatedNode]:
    """Run a follower with ``edited``. Its state may differ during the block, but must agree again at the end."""
    follower, report = stage.random.choice(stage.followers), Agreement.report
    usual = follower.plugins or ()

    def report_others(agreement: Agreement, replica: str, *state: int) -> None:
        if replica != follower.peer_id:
            report(agreement, replica, *state)

    with patch.object(Agreement, "report", report_others):
        await _restart(follower, [plugin for plugin in _with_edit(usual, edited) if plugin is not without])
        yield follower
    await trio.sleep(1)
    await _restart(follower, usual)


async def _restart(node: SimulatedNode, plugins: Sequence[object]) -> None:
    await node.world.random.choice((node.kill, node.cut_power))()
    node.plugins = plugins
    node.start()
