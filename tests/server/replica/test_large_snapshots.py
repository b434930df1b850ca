"""A member drops its old rows before it loads a large snapshot, and nobody sees the state in between."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import trio

from tauraft.errors import PluginMissing, Suspended
from tauraft.fsm.tables.loading import RowLoader
from tauraft.handle import State
from tauraft.server.administration.report import warnings
from tauraft.server.replica import Replica
from tauraft.server.state_machine import Machine
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft.storage.snapshot_store import SnapshotCorrupt
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.chaos.runs import play
from tests.simulator.helpers import ask_stale
from tests.watch.board import Board, Pin
from tests.watch.roamer import Roamer
from tests.watch.simulated_watches import caught_up, request

pytestmark = pytest.mark.untimed


@pytest.fixture(autouse=True)
def every_snapshot_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.server.replica.snapshots.rows.LARGE_BYTES", 0)
    monkeypatch.setattr("tauraft.storage.parquet.ROW_GROUP_ROWS", 10)
    monkeypatch.setattr("tauraft.core.log._CACHED_ENTRIES", 3)


@dataclass
class Scene:
    """A cluster in which the follower ``node`` cannot finish loading a snapshot until ``go`` is set."""

    world: World
    writer: SimulatedClient
    node: SimulatedNode
    replica: Replica
    go: trio.Event

    async def leave_behind(self, value: bytes = b"new") -> None:
        """Cut the follower off until it needs a snapshot, and return when it has begun to load that snapshot."""
        generation, leader = self.replica.machine.generation, self.world.leader
        assert leader is not None and leader.replica is not None
        self.world.network.set_faults(leader.peer_id, self.node.peer_id, loss=1.0)
        for _ in range(3):
            for number in range(10):
                await self.writer.submit(Put(f"key-{number}", value))
            await leader.replica.compaction.take()
        leader.replica.log.store.compact_prefix(leader.replica.log.snapshot.index)
        self.world.calm_links()
        await self.world.wait_until(lambda: self.replica.machine.generation > generation)

    async def finish(self) -> None:
        self.go.set()
        await caught_up(self.world, [node for node in self.world.nodes if node.is_running])


@asynccontextmanager
async def scene(world: World) -> AsyncIterator[Scene]:
    world.plugins, world.snapshot_commands = [Board], 10_000
    world.start_all()
    leader = await world.wait_for_leader()
    node = next(node for node in world.nodes if node is not leader)
    async with world.client(home=leader, ttl_s=600) as writer:
        await writer.opened()
        await writer.submit(Put("key-0", b"old", 3_600.0))
        await caught_up(world, world.nodes)
        replica, go = node.replica, trio.Event()
        assert replica is not None
        run = replica.snapshots.run_in_worker

        async def held_up(work: Callable[[], Any]) -> Any:
            if replica.applying.is_loading and isinstance(work, partial):  # a step of the load
                await go.wait()
            return await run(work)

        replica.snapshots.run_in_worker = held_up
        yield Scene(world, writer, node, replica, go)


def value_at(node: SimulatedNode, key: str) -> bytes:
    assert node.replica is not None
    value: bytes = node.replica.machine.runner.answer(Get(key)).value
    return value


@pytest.mark.simulation(seed=1)
async def test_the_old_rows_are_freed_before_the_first_new_one_is_decoded(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scene(world) as it:
        old = [it.replica.machine.tables[name].rows for name in ("tauraft.kv/kv", "tauraft.system/timers")]
        assert all(old)
        left, add = [], RowLoader.add

        def counted(*arguments: Any) -> None:
            left.append(sum(map(len, old)))
            add(*arguments)

        monkeypatch.setattr(RowLoader, "add", counted)
        await it.leave_behind()
        await it.finish()
        assert set(left) == {0} and value_at(it.node, "key-0") == b"new"


@pytest.mark.simulation(seed=2)
async def test_a_loading_member_refuses_reads_takes_no_snapshot_and_reports_its_progress(world: World) -> None:
    async with scene(world) as it:
        await it.leave_behind()
        with pytest.raises(Suspended, match="loading a snapshot"):
            value_at(it.node, "key-0")
        await it.replica.compaction.take()
        assert [one.meta for one in it.replica.snapshots._store.list()] == [it.replica.log.snapshot]
        await trio.sleep(3)
        assert "this member is loading a snapshot" in warnings(it.replica)
        await it.finish()
        assert not [text for text in warnings(it.replica) if "snapshot" in text]


@pytest.mark.simulation(seed=3)
async def test_a_loading_member_completes_a_quorum_and_applies_those_entries_afterwards(world: World) -> None:
    async with scene(world) as it:
        await it.leave_behind()
        await next(node for node in world.nodes if node not in (it.node, world.leader)).kill()
        await it.writer.submit(Put("meanwhile", b"written"))
        await it.finish()
        assert value_at(it.node, "meanwhile") == b"written"


@pytest.mark.simulation(seed=4)
async def test_a_member_with_the_longest_log_leads_only_after_it_has_loaded(world: World) -> None:
    async with scene(world) as it:
        await it.leave_behind()
        leader = await world.wait_for_leader()
        other = next(node for node in world.nodes if node not in (it.node, leader))
        await other.kill()
        await it.writer.submit(Put("meanwhile", b"written"))
        await leader.kill()
        other.start()
        await trio.sleep(10)
        assert world.leader is None
        it.go.set()
        assert await world.wait_for_leader() is it.node
        await trio.sleep(5)
        assert value_at(other, "meanwhile") == b"written"
        it.writer.kill()


@pytest.mark.simulation(seed=5)
async def test_a_power_cut_during_the_load_loses_nothing(world: World) -> None:
    async with scene(world) as it:
        await it.leave_behind()
        await it.node.cut_power()
        it.node.start()
        await it.finish()
        assert value_at(it.node, "key-0") == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("large_bytes", [0, 1 << 30], ids=["large", "small"])
@pytest.mark.simulation(seed=6)
async def test_a_newer_snapshot_supersedes_the_one_being_loaded(
    world: World, monkeypatch: pytest.MonkeyPatch, large_bytes: int
) -> None:
    async with scene(world) as it:
        await it.leave_behind()
        monkeypatch.setattr("tauraft.server.replica.snapshots.rows.LARGE_BYTES", large_bytes)
        await it.leave_behind(b"newer")
        await it.finish()
        await trio.sleep(1)
        assert value_at(it.node, "key-0") == b"newer" and it.replica.raft.may_lead


@pytest.mark.slow
@pytest.mark.simulation(seed=12)
async def test_a_member_stays_stopped_if_a_small_snapshot_needs_a_missing_plugin_during_the_load(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: Any) -> None:
        raise PluginMissing("it is not installed", package="acme")

    async with scene(world) as it:
        await it.leave_behind()
        monkeypatch.setattr("tauraft.server.replica.snapshots.rows.LARGE_BYTES", 1 << 30)
        monkeypatch.setattr(it.replica.snapshots, "restore", refuse)
        with trio.move_on_after(20):
            await it.leave_behind(b"newer")
        assert it.replica.availability.missing_plugin is not None
        await it.writer.submit(Put("meanwhile", b"written"))
        it.go.set()
        await trio.sleep(5)
        assert it.node.is_running and not it.replica.raft.may_lead


@pytest.mark.simulation(seed=7)
async def test_a_resync_loads_a_large_snapshot_without_losing_writes(world: World) -> None:
    async with scene(world) as it:
        it.replica.applying.resync("tauraft.kv")
        await it.writer.submit(Put("before", b"skipped"))
        await world.wait_until(lambda: it.replica.applying.is_loading)
        await it.writer.submit(Put("meanwhile", b"written"))
        await it.finish()
        assert (value_at(it.node, "before"), value_at(it.node, "meanwhile")) == (b"skipped", b"written")


@pytest.mark.simulation(seed=14)
async def test_a_loading_member_relays_the_stale_reads_that_it_cannot_answer(world: World) -> None:
    async with scene(world) as it, world.client(host=it.node, ttl_s=60) as client:
        await client.opened()
        await it.leave_behind()
        await client.submit(Put("key", b"value"))
        assert it.replica.availability.relayed_through
        client.connector.session.seen_index = 0  # as in a client that has only just started to read
        assert (await ask_stale(client, Get("key-0"))).value == b"new"


@pytest.mark.simulation(seed=8)
@pytest.mark.slow
async def test_a_watch_gets_a_complete_state_if_a_snapshot_loads_while_it_is_sent(world: World) -> None:
    async with scene(world) as it, Roamer(world, "roamer", 600.0) as roamer:
        roamer.stays_with = it.node.peer_id
        await roamer.opened()
        for number in range(8):
            await it.writer.submit(Pin(f"{number}", "x" * 500_000))
        await caught_up(world, world.nodes)
        # The watch pauses when its flow-control credit runs out.
        watched = await roamer.watch(request(with_state=True))
        it.replica.applying.resync("acme.board")
        await world.wait_until(lambda: it.replica.applying.is_loading)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watched.read_on)
            await trio.sleep(1)
            await it.finish()
            await it.writer.submit(Pin("later", "y"))
            await trio.sleep(2)
            nursery.cancel_scope.cancel()
        assert all(len(state.rows) >= 8 for state in watched.seen if isinstance(state, State))
        assert "later" in repr(watched.seen[-1])


@pytest.mark.simulation(seed=9)
async def test_rows_that_do_not_match_the_digest_are_noticed_before_the_old_ones_are_dropped(
    world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with scene(world) as it:
        monkeypatch.setattr("tauraft.server.replica.snapshots.rows.hash_rows", len)
        it.replica.applying.resync("tauraft.kv")
        await world.wait_until(lambda: "do not match its digest" in caplog.text)
        assert value_at(it.node, "key-0") == b"old"


@pytest.mark.simulation(seed=10)
async def test_a_row_that_fails_to_load_stops_the_replica(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    add = RowLoader.add

    def refuse(loader: RowLoader, name: str, *rows: Any) -> None:
        if name == "tauraft.kv/kv":
            raise ValueError("refused")
        add(loader, name, *rows)

    async with scene(world) as it:
        await it.leave_behind()
        monkeypatch.setattr(RowLoader, "add", refuse)
        it.go.set()
        await world.wait_until(it.replica.availability.stopped.is_set)
        assert isinstance(it.replica.availability.missing_plugin, PluginMissing) and not it.replica.raft.may_lead


@pytest.mark.simulation(seed=11)
async def test_a_snapshot_that_is_damaged_during_the_load_stops_the_member(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scene(world) as it:
        await it.leave_behind()
        world.may_stop = lambda node, error: node is it.node
        monkeypatch.setattr("tauraft.fsm.tables.loading.rows_hash", lambda *batch: 1)
        it.go.set()
        await world.wait_until(lambda: not it.node.is_running)
        assert pytest.RaisesGroup(SnapshotCorrupt, flatten_subgroups=True).matches(it.node.stopped_by)


@pytest.mark.soak
@pytest.mark.timeout(400)
def test_invariants_hold_under_random_faults_when_every_snapshot_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    loads, discard_rows = [], Machine.discard_rows

    def counted(machine: Machine) -> list[Any]:
        loads.append(machine.applied_index)
        return discard_rows(machine)

    monkeypatch.setattr(Machine, "discard_rows", counted)
    for seed in range(300, 320):
        play(seed)
    assert len(loads) > 10
