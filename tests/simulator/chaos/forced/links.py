"""Provides the steps that break the connections and sessions of clients, or leave them idle."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import trio

from tauraft.client.links.spare import SPREAD_S
from tauraft.simulator.world import SimulatedClient
from tauraft_primitives.kv.messages import Put
from tests.simulator.chaos.checkers.exclusion import OneChecks
from tests.simulator.chaos.forced.script import Stage, forces
from tests.simulator.chaos.frozen_nodes import freeze_beside_a_holder
from tests.simulator.chaos.holders import _passes_check
from tests.simulator.chaos.stopwatch import ReadTime


def _linked(client: SimulatedClient) -> list[str]:
    """Return the member that serves ``client``, and then the member of its spare link if it has one."""
    attempt: Any = client.connector._attempt
    return list(attempt.on_change.__self__._linked())  # only this callback refers to the ``Spare``


async def _wait_for_spare(stage: Stage, client: SimulatedClient) -> str:
    """Wait until ``client`` uses the leader and has a spare link. Return the member to which that link leads."""
    await stage.world.wait_until(lambda: _linked(client)[:-1] == [stage.leader.peer_id])
    return _linked(client)[-1]


@forces("spare link used after a link closed")
async def kill_the_clients_member(stage: Stage) -> None:
    async with stage.client() as client:
        await _wait_for_spare(stage, client)
        await stage.nemesis._kill_leader()


@forces("spare link used for its news of a leader")
async def hide_a_new_leader(stage: Stage) -> None:
    """Replace a leader that has become silent, and check that its clients are soon ready for the next failure."""
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(stage.client()) for _ in range(12)]
        spares = [await _wait_for_spare(stage, client) for client in clients]
        successor = max(stage.followers, key=lambda node: spares.count(node.peer_id))
        for client in clients:
            stage.world.network.cut(client.name, stage.leader.peer_id)
        await stage.elect(successor)
        await stage.reached()
        await trio.sleep(SPREAD_S + 0.5)
        for client, spare in zip(clients, spares, strict=True):
            # The other clients move twice, and may still be waiting for their second dial.
            assert spare != successor.peer_id or len(_linked(client)) == 2, f"{client.name} has no new spare link"
    stage.world.network.heal()


@forces("leader dialled early for an expiring session")
async def elect_an_unlinked_member(stage: Stage) -> None:
    """Hold back a client's keepalives, and elect the member to which it has no link just before its session expires."""
    async with stage.client(ttl_s=3) as client:
        spare = await _wait_for_spare(stage, client)
        stage.world.network.cut(client.name, stage.leader.peer_id, both_ways=False)
        await stage.world.wait_until(lambda: client.connector._slack_s() < 0.3)
        stage.world.network.cut(client.name, spare)  # the client would move there if that link had the news first
        await stage.elect(next(node for node in stage.followers if node.peer_id != spare))
        await stage.reached()
    stage.world.network.heal()


@forces("missed keepalive sent on attaching")
async def stop_a_host_until_a_keepalive_is_due(stage: Stage) -> None:
    host = stage.followers[0]
    async with stage.client(ttl_s=8, host=host):
        await host.kill()
        await trio.sleep(4.2)
        host.start()
        await stage.reached()


@forces("request relayed")
async def cut_a_host_from_the_leader(stage: Stage) -> None:
    host = stage.followers[0]
    async with stage.client(host=host) as client:
        stage.world.network.cut(host.peer_id, stage.leader.peer_id)
        await client.submit(Put("relayed", b""), 20)
    stage.world.network.heal()


@forces("standby moved to another member", "standby returned to its node")
async def freeze_nodes_with_standbys(stage: Stage) -> None:
    await freeze_beside_a_holder(stage.leader, stage.random, is_killed=False)
    await stage.settled()
    await freeze_beside_a_holder(stage.followers[0], stage.random, is_killed=True)


@forces("session of a dead process closed")
async def kill_a_process_on_a_host(stage: Stage) -> None:
    async with stage.client(host=stage.leader) as client:
        client.kill()


@forces("locks renewed with a shared timer")
async def hold_two_locks_beyond_their_ttl(stage: Stage) -> None:
    async with stage.program() as (_, cluster), cluster.lock_all(("one", "two"), ttl=1) as holds:
        await trio.sleep(1.2)
        holds["one"].check()


@forces("lock with its own TTL renewed", "session lost by a program", "write with a stale token refused")
async def cut_off_a_holder(stage: Stage) -> None:
    checks = OneChecks()
    async with stage.program(ttl_s=4) as (program, first), stage.program() as (_, second):
        old = await first.lock("fenced", ttl=2).acquire()
        checks.acquired(old.token, partial(_passes_check, old))
        await trio.sleep(2)
        stage.isolate(program.name)
        new = await second.lock("fenced").acquire()
        checks.acquired(new.token, partial(_passes_check, new))
        checks.write(new.token)
        checks.write(old.token)
        await stage.reached()
    stage.world.network.heal()


@forces("shared heartbeat accepted", "read waited for a recent timestamp")
async def read_the_time_when_idle(stage: Stage) -> None:
    main, other = stage.nemesis.workloads
    with main.idle("no client"), other.idle("no client"):
        await trio.sleep(40)  # the sessions of the killed clients expire
        async with stage.client() as client:
            await trio.sleep(5)
            await client.query(ReadTime())
