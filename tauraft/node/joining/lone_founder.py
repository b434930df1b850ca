"""Closes the gate of a cluster that one node founded, while it has fewer members than that node expects (SAFETY 110).

Other hosts may have founded a cluster of the same name alone. A node joins only one cluster, so only one of those
clusters can get a majority of the hosts.

A node that founds a cluster alone leaves a *mark* in the namespace's folder, and deletes it once the cluster has grown.
A marked cluster waits for its members. Any other cluster may be in production with an outdated ``expect``, so it waits
only if it has met a rival.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import msgpack
import trio

from tauraft.core import Member
from tauraft.discovery.discovery import Discoverer
from tauraft.discovery.static import StaticDiscoverer
from tauraft.limits import SECOND_NS
from tauraft.server.replica import RIVAL_SILENCE_NS, Gate, Rivals
from tauraft.server.state_machine import Machine
from tauraft.storage.file_system import FileSystem, write_checked
from tauraft.storage.member_record import read_record

MARK_FILE: Final = "founded-alone"
GROWN: Final = 3  # a cluster that expects nobody has grown once it has this many members
FIRST_LOOK_S: Final = 5.0
DISCOVERY_S: Final = 2.5  # enough for multicast DNS


class Mark:
    """The file that says that this node founded its cluster alone, and that the cluster has not grown since.

    It holds the number of members that the user has settled for, or 0 if the node was told of no other hosts. A start
    without ``expect`` waits for no more than that number. A node that had ``expect=1`` beside its ``peers`` can therefore
    drop that option later, but one that gets its first ``peers`` then waits for them.
    """

    def __init__(self, files: FileSystem, folder: str, cluster_id: bytes) -> None:
        self._files, self._folder, self._cluster_id = files, folder, cluster_id
        self._path = f"{folder}/{MARK_FILE}"

    def load(self) -> int | None:
        """Return the stored number, or None if the cluster is not marked."""
        if not self._files.exists(self._path):
            return None
        cluster_id, settled = msgpack.unpackb(read_record(self._files, self._path))
        return int(settled) if cluster_id == self._cluster_id else None

    def save(self, settled: int) -> None:
        write_checked(self._files, self._path, msgpack.packb([self._cluster_id, settled]))

    def delete(self) -> None:
        with suppress(OSError):  # the file is missing, or the next start tries again
            self._files.unlink(self._path)
            self._files.sync_directory(self._folder)


class LoneFounder:
    """Keeps ``gate`` closed on ``me``, which founded its cluster alone. Create it before the replica runs.

    ``needed`` is the number of members that this node's options ask for. ``is_explicit`` says whether the user chose
    it, rather than a default, and ``knows_others`` whether the options name other hosts. ``host`` names this node in the reason, which the other members repeat.
    """

    def __init__(
        self, me: Member, host: str, mark: Mark, gate: Gate, machine: Machine, rivals: Rivals,
        *, needed: int, is_explicit: bool, knows_others: bool,
    ) -> None:  # fmt: skip
        self._me, self._host, self._mark = me, host, mark
        self._gate, self._machine, self._rivals = gate, machine, rivals
        settled = mark.load()
        self._needed, self._is_marked = needed, settled is not None
        # The cluster waits for this many members even if it knows of no rival.
        self._required = 1 if settled is None else needed if is_explicit else min(needed, settled or needed)
        self._is_looking = self._required < needed
        if is_explicit and settled not in (None, now_settled := int(needed == 1 and knows_others)):
            with suppress(OSError):  # a full disk must not prevent the start
                mark.save(now_settled)
        if self._needed > 1:
            gate.add(self._why_closed)

    async def run(
        self,
        catch_up: Callable[[], Awaitable[object]],
        look_for_rivals: Callable[[], Awaitable[object]],
        changed: Callable[[], trio.Event],
    ) -> None:
        """Do the background work.

        ``catch_up`` waits until the log is applied. ``changed`` returns the event of the next change of the membership.
        """
        if self._is_looking:
            await catch_up()
            # After a failover, the sessions have little time left, and a search could cost them their locks.
            if self._why_closed() and not len(self._machine.sessions):
                with trio.move_on_after(FIRST_LOOK_S):
                    await look_for_rivals()
        self._is_looking = False
        if self._is_marked and self._needed == 1:
            while not self._has_other_voters() and len(self._machine.membership.all_members()) < GROWN:
                await changed().wait()
            self._mark.delete()

    def _why_closed(self) -> str:
        count = self._count_members()
        if count >= self._needed or self._has_other_voters():
            self._gate.remove(self._why_closed)
            if self._is_marked:
                self._mark.delete()
            return ""
        cause = f"{self._host} began this cluster alone, and it has only {count} of {self._needed} expected members"
        if rivals := self._rivals.known(within_ns=RIVAL_SILENCE_NS):
            others = ", ".join(rival.cluster_id.hex() for rival in rivals)
            return (
                f"{cause}. Another cluster of this name has data too ({others}). Keep one of them with `tauraft heal "
                "--keep ID`; `tauraft status` shows the ids. If you stop the other cluster instead, this one "
                f"serves again after {RIVAL_SILENCE_NS // SECOND_NS} s"
            )
        if count < self._required:
            return f"{cause}. Start the other nodes. To serve without them, restart the founder with expect=1"
        return f"{cause}, so it first looks for another cluster of this name" if self._is_looking else ""

    def _count_members(self) -> int:
        """Count the members that have run. A node that was added but missed the answer may have joined another cluster."""
        rows = self._machine.system.replicas
        others = self._machine.membership.all_members() - {self._me}
        return 1 + sum(1 for member in others if member.peer_id in rows)

    def _has_other_voters(self) -> bool:
        return bool(self._machine.membership.voters - {self._me})


async def search(discoverers: Sequence[Discoverer], look_around: Callable[[], Awaitable[object]]) -> None:
    """Give the discoverers a short time to find nodes, and then ask those which cluster they belong to."""
    slowest_s = max((one.minimum_s for one in discoverers if one.name != StaticDiscoverer.name), default=0)
    await trio.sleep(min(slowest_s, DISCOVERY_S))
    await look_around()
