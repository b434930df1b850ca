"""Writes and deletes keys, and checks that the record names the value, command and sender of each acknowledged write."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Final

import trio

from tauraft.errors import TauraftError
from tauraft.simulator.world import SimulatedClient
from tauraft_primitives.kv.messages import Delete, DeleteRange, Put, Write, WriteBatch
from tests.simulator.chaos.past.record import Record
from tests.simulator.chaos.tally import AddWithNote
from tests.simulator.chaos.workload import Workload

KEYS: Final = tuple(f"host/{number}" for number in range(10))
TIMEOUT_S: Final = 2.0


async def write_keys(workload: Workload, record: Record, client: SimulatedClient, random: Random) -> None:
    while not workload.is_over and not client.is_lost:
        with suppress(TauraftError):
            await _write(record, client, random)
            workload.acknowledged += 1
        await trio.sleep(random.uniform(0, 0.3))


async def _write(record: Record, client: SimulatedClient, random: Random) -> None:
    keys, value = random.sample(KEYS, 3), random.randbytes(random.choice((4, 40, 400))).hex().encode()
    match random.choice(("put", "put", "put", "batch", "add", "delete", "delete range")):
        case "put":
            revision = await client.submit(Put(keys[0], value, random.choice((None, None, 0.5, 3))), TIMEOUT_S)
            _check(record, revision, keys[:1], value, ("tauraft.kv/Put", client.name))
        case "batch":
            revision = await client.submit(WriteBatch(tuple(Write(key, value) for key in keys)), TIMEOUT_S)
            _check(record, revision, keys, value, ("tauraft.kv/WriteBatch", client.name))
        case "add":
            await client.submit(AddWithNote(keys[0], len(value)), TIMEOUT_S)
        case "delete":
            await client.submit(Delete(keys[0]), TIMEOUT_S)
        case _:
            await client.submit(DeleteRange(min(keys), max(keys)), TIMEOUT_S)


def _check(record: Record, revision: int, keys: list[str], value: bytes, cause: tuple[str, str]) -> None:
    found = {one.key: (one.row[0], set(one.causes)) for one in record.between(revision - 1, revision)}
    assert found == dict.fromkeys(keys, (value, {cause})), f"{cause} was acknowledged at {revision}, which has {found}"
