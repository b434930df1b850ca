"""Reads a namespace's backup folder for one node, and writes that node's bids, claims and signs (SAFETY 84, 85).

``claims`` decides what the files mean. The async methods raise ``StorageProblem``. tests/node/backups/folder_model.py
checks the order of the requests, so change that model first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from random import Random
from typing import Final

import trio

from tauraft.node.backups.catalog import SIGN_FILE, Listing, Sign, generation_at
from tauraft.node.backups.claims import Claim, FolderView, Standing, bids
from tauraft.node.backups.gaps import Gaps
from tauraft.node.backups.storage import BackupStorage, StorageProblem, read_sign

SILENCE_S: Final = 30.0  # a cluster that writes no sign of life for this long counts as gone, and a bid as abandoned
POLL_S: Final = 1.0
SILENT_POLLS: Final = round(SILENCE_S / POLL_S)
TURN_S: Final = SILENCE_S - 5  # a node gives up its turn before others can disregard its bid
RENEW_S: Final = 5.0  # the age at which a node that waits during its turn writes another bid
WITHDRAW_S: Final = 3.0  # how long the withdrawal of a bid may delay a stop
KEPT_CLAIMS: Final = 100


class Outbid(StorageProblem):
    """Raised when a node of another cluster wants its turn too. Try again after a random pause."""


class Silence:
    """Counts the consecutive polls in which no cluster has signed or claimed. Begin a new count after a failed poll."""

    def __init__(self) -> None:
        self.was_broken = False
        self._activity: object = None
        self._polls = 0

    def note(self, view: FolderView) -> None:
        if view.activity == self._activity:
            self._polls += 1
        else:
            self.was_broken = self._activity is not None
            self._activity, self._polls = view.activity, 0

    @property
    def is_long_enough(self) -> bool:
        return self._polls >= SILENT_POLLS


class BackupFolder:
    def __init__(
        self, storage: BackupStorage, random: Random, key_names: Callable[[], tuple[str, ...]] = tuple
    ) -> None:
        """Set up the folder. ``key_names`` returns the names of the keys that the operator has given this node."""
        self.storage, self.key_names = storage, key_names
        self.view = FolderView(None, {})  # the result of the last read
        self.predecessors: tuple[str, ...] = ()  # of this member's cluster, as its disk records them
        self.gaps = Gaps(storage.url)
        self._random = random
        self._bids_seen_at_s: dict[str, float] = {}

    async def read(self) -> FolderView:
        # Read the sign first. If it says that the cluster has stopped, the listing then has the final backup.
        self.view = FolderView(await read_sign(self.storage), await self._list())
        return self.view

    def standing(self, own: Sign) -> Standing:
        """Return what the last read means for the member that would write ``own``."""
        return self.view.standing(replace(own, key_names=self.key_names()), self.predecessors)

    def may_succeed(self, own: Sign) -> bool:
        """Return whether, by the last read, this member's disk entitles its cluster to replace the current one."""
        return self.view.may_succeed(replace(own, key_names=self.key_names()), self.predecessors)

    def has_spent_predecessors(self, cluster_id: bytes) -> bool:
        """Return whether, by the last read, this cluster has its claim, or uses another folder than its predecessors."""
        view = self.view
        return view.names(cluster_id.hex()) or (bool(view.current) and set(self.predecessors).isdisjoint(view.lineage))

    def is_superseded(self, cluster_id: bytes) -> bool:
        """Return whether the last read has shown a successor of this cluster."""
        return self.view.has_superseded(cluster_id.hex(), self.key_names())

    async def enter(self, own: Sign) -> Standing:
        """Sign for a member that wants to serve, if its cluster is the current one or may become it."""
        await self.read()
        if (standing := self.standing(own)) is not Standing.CURRENT:
            return standing
        async with self.turn(own.cluster_id):
            if (standing := self.standing(own)) is Standing.CURRENT:
                replaced = (self.view.current,) if self.may_succeed(own) else ()
                await self.claim(own, max(self.view.generation + 1, generation_at(own.revision)), replaced)
        return standing

    @asynccontextmanager
    async def turn(self, cluster_id: str) -> AsyncIterator[Callable[[float], Awaitable[None]]]:
        """Keep the nodes of other clusters out of their turns, and read the folder. Raises ``Outbid``.

        Each node writes its bid before it lists the others, so of two nodes at least one sees the other's bid.
        The result is a function that waits for some seconds, and prolongs the turn with further bids.
        """
        names: list[str] = []
        url, limit = self.storage.url, trio.CancelScope(deadline=trio.current_time() + TURN_S)

        async def write_bid() -> None:
            began_s = trio.current_time()
            names.append(f"bid-{cluster_id}-{self._random.randbytes(8).hex()}")
            await self.storage.write(names[-1], [b"A node is about to start a cluster.\n"])
            limit.deadline = began_s + TURN_S

        async def wait(duration_s: float) -> None:
            until_s = trio.current_time() + duration_s
            while (renew_at_s := limit.deadline - TURN_S + RENEW_S) < until_s:
                await trio.sleep_until(renew_at_s)
                await write_bid()
            await trio.sleep_until(until_s)

        try:
            with limit:
                await write_bid()
                found = bids(await self._list())
                if names[0] not in found:
                    raise StorageProblem(f"the listing of {url} does not show what was just written")
                if any(owner != cluster_id and not self._is_abandoned(bid) for bid, owner in found.items()):
                    raise Outbid(f"another node is starting a cluster from {url}")
                # A listing is not atomic, so the first one may have missed both a rival's bid and its claim.
                await self.read()
                yield wait
        finally:
            for name in names:  # a bid that is left behind holds up the next start
                with trio.CancelScope(deadline=trio.current_time() + WITHDRAW_S, shield=True):
                    await self._withdraw(name)
        if limit.cancelled_caught:
            raise StorageProblem(f"{url} did not answer a few small requests within {TURN_S:g} s")

    async def claim(self, own: Sign, generation: int, predecessors: tuple[str, ...]) -> None:
        """Make the folder name the cluster of ``own``, sign, and read the result back. Call this during a turn."""
        if not self.view.names(own.cluster_id):
            name = Claim(generation, own.cluster_id, self.key_names(), predecessors).name
            await self.storage.write(name, [b"The claim with the highest number names the current cluster.\n"])
        await self.sign(own)
        if not (await self.read()).names(own.cluster_id):
            raise StorageProblem(f"{self.storage.url} does not show the claim that this node has written")

    async def sign(self, own: Sign, *, is_announcement: bool = False) -> bytes:
        """Write a sign of life, and return its encoding. An announcement keeps what the last sign said."""
        view = self.view
        encoded = replace(
            own,
            nonce=self._random.randbytes(8).hex(),
            generation=view.generation if view.current == own.cluster_id else 0,
            has_data=own.has_data or view.sign.has_data,
            key_names=self.key_names(),
        ).encode(view.sign if is_announcement else None)
        await self.storage.write(SIGN_FILE, [encoded])
        return encoded

    async def tidy(self) -> None:
        """Delete the abandoned bids and the oldest claim, if there are too many. A failure is ignored."""
        for name in list(filter(self._is_abandoned, self._bids_seen_at_s)):
            await self._withdraw(name)
        if len(self.view.claims) > KEPT_CLAIMS:
            with suppress(StorageProblem):
                await self.storage.delete(self.view.claims[0].name)

    async def _list(self) -> Listing:
        listing, now_s = await self.storage.list(), trio.current_time()
        self._bids_seen_at_s = {name: self._bids_seen_at_s.get(name, now_s) for name in bids(listing)}
        return listing

    def _is_abandoned(self, bid: str) -> bool:
        return trio.current_time() - self._bids_seen_at_s[bid] >= SILENCE_S

    async def _withdraw(self, bid: str) -> None:
        try:
            await self.storage.delete(bid)
        except StorageProblem:  # the role may lack the permission to delete
            with suppress(StorageProblem):
                await self.storage.write(bid, [b""])
