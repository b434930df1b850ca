"""The Python counterpart of ``typescript/contender.ts``. Usage: contender.py DIRECTORY KEY_FILE HOST:PORT..."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

import tauraft
from tests.http.nodes import NAMESPACE

WAIT_S = 2
NAME = os.environ.get("CONTENDER", "python")
HOLD_S = float(os.environ.get("HOLD_S", "0.02"))


class Contender:
    def __init__(self, client: tauraft.AsyncClient, directory: Path) -> None:
        self.client, self.directory = client, directory

    def note(self, event: str, detail: object) -> None:
        with (self.directory / "journal").open("a") as journal:
            journal.write(f"{NAME} {event} {detail}\n")

    def is_told(self, word: str) -> bool:
        return (self.directory / word).exists()

    async def contend(self) -> None:
        while not self.is_told("stop"):
            async with self.client.lock("shared") as hold:
                self.note("enter", hold.token)
                await asyncio.sleep(HOLD_S)
                self.note("leave", hold.token)

    async def produce(self) -> None:
        for number in count():
            if self.is_told("stop"):
                return
            await self.client.queue("jobs").put(f"{NAME}-{number}")
            self.note("put", f"{NAME}-{number}")
            await asyncio.sleep(0.1)

    async def add_work(self) -> None:
        await asyncio.gather(self.contend(), self.produce())
        self.note("stopped", "now")

    async def consume(self) -> None:
        while not self.is_told("done"):
            # A wait that times out during an election raises Unavailable, and is withdrawn in the background.
            job = None
            with suppress(tauraft.QueueEmpty, tauraft.WaitTimeout, tauraft.Unavailable):
                job = await self.client.queue("jobs").claim(timeout=WAIT_S, visibility=3600)
            if job is not None:
                await job.ack()
                self.note("ack", job.body.decode())


async def main(directory: str, key_file: str, *addresses: str) -> None:
    async with tauraft.AsyncClient(NAMESPACE, addresses, key_file=key_file, session_ttl=60, timeout=60) as client:
        contender = Contender(client, Path(directory))
        await asyncio.gather(contender.add_work(), contender.consume())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
