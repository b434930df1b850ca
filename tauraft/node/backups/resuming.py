"""Decides whether a member may start its cluster from its disk, by asking the backup folder (SAFETY 84)."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final, TypeVar

import trio

from tauraft.addresses import is_name
from tauraft.discovery.discovery import Discoverer
from tauraft.errors import DataDirectoryError
from tauraft.formation import Dissolved, Formation, PeerReport
from tauraft.node.backups.catalog import Sign
from tauraft.node.backups.claims import Standing
from tauraft.node.backups.folder import POLL_S, BackupFolder, Outbid
from tauraft.node.backups.storage import StorageProblem
from tauraft.transport.transport import PeerUnreachable, Transport

R = TypeVar("R")
LASTING_TIMEOUT_S: Final = 5.0  # how long a member with a lasting disk waits for the storage
SEARCH_S: Final = 5.0  # how long to search for a leader before trying the storage again


async def may_resume(
    folder: BackupFolder,
    own: Sign,
    path: str,
    random: Random,
    waiting: Callable[[str], object],
    is_running: Callable[[], Awaitable[bool]],
    read_log_end: Callable[[], tuple[int, int]],
    *,
    is_disposable: bool,
    has_run: bool,
) -> bool:
    """Return True if the member in ``path`` may serve, and False if it must become a new node.

    While the storage fails, a disposable member waits, unless ``is_running`` finds that its cluster runs anyway. Only an
    operator gives up a lasting disk, so this raises ``DataDirectoryError`` if such a member is superseded.
    ``read_log_end`` returns the term and the index of the last entry. It reads the whole log, so it is rarely called.
    """
    while True:
        standing = None
        try:
            with trio.move_on_after(math.inf if is_disposable else LASTING_TIMEOUT_S):
                standing = await folder.enter(own)
                if standing is Standing.STOPPED:
                    term, index = read_log_end()
                    own = replace(own, term=term, index=index)
                    standing = await folder.enter(own)
            break
        except StorageProblem as problem:
            waiting(f"this member does not serve until it knows that its cluster has not been replaced: {problem}")
            if not isinstance(problem, Outbid) and (not is_disposable or await is_running()):
                return True
            await trio.sleep(POLL_S * random.uniform(0.5, 2))
    if is_disposable and standing is not None:
        return has_run if standing is Standing.FOREIGN else not folder.view.ends_cluster(standing)
    if standing is Standing.SUPERSEDED:
        raise DataDirectoryError(
            f"{path} belongs to the cluster {own.cluster_id}, but {folder.storage.url} shows that the cluster "
            f"{folder.view.current} has replaced it; nothing was touched. To join that cluster, run `tauraft set-aside`. "
            "To keep this data instead, stop that cluster and run `tauraft recover`, or use another backup_url",
            path=path,
        )
    return True


async def finds_leader(
    cluster_id: bytes, formation: Formation, discoverers: Sequence[Discoverer], transport: Transport
) -> bool:
    """Return whether a discovered member of ``cluster_id`` knows a leader other than this node."""

    def leader_in(report: PeerReport) -> str | None:
        leader = report.leader if report.cluster_id == cluster_id else None
        return leader.peer_id if leader and leader.peer_id != transport.peer_id else None

    return await _ask_peers(leader_in, formation, discoverers, transport) is not None


async def find_dissolution(
    cluster_id: bytes, formation: Formation, discoverers: Sequence[Discoverer], transport: Transport
) -> Dissolved | None:
    """Return a discovered node's report that ``cluster_id`` was dissolved, if there is one."""

    def dissolution_in(report: PeerReport) -> Dissolved | None:
        for gone in report.dissolved:
            if gone.cluster_id == cluster_id:  # this member has not loaded its data, so it must keep it
                return replace(gone, had_data=True, contacts=((report.peer_id, report.addresses), *gone.contacts))
        return None

    return await _ask_peers(dissolution_in, formation, discoverers, transport)


async def _ask_peers(
    extract: Callable[[PeerReport], R | None],
    formation: Formation,
    discoverers: Sequence[Discoverer],
    transport: Transport,
) -> R | None:
    """Return the first result that ``extract`` finds in the report of a discovered node within ``SEARCH_S``."""
    results: list[R] = []

    async def ask(peer_id: str | None, addresses: Sequence[str]) -> None:
        report = await formation.meet(peer_id, addresses)
        if report and (result := extract(report)) is not None:
            results.append(result)
            tasks.cancel_scope.cancel()

    async def search(discoverer: Discoverer) -> None:
        async for found in discoverer.find():
            if found.peer_id is None:
                for address in found.addresses:
                    with suppress(PeerUnreachable):
                        for place in await transport.resolve(address) if is_name(address) else (address,):
                            tasks.start_soon(ask, None, (place,))
            elif found.peer_id != transport.peer_id:
                tasks.start_soon(ask, found.peer_id, found.addresses)

    async with trio.open_nursery() as tasks:
        for discoverer in discoverers:
            tasks.start_soon(search, discoverer)
        await trio.sleep(SEARCH_S)
        tasks.cancel_scope.cancel()
    return results[0] if results else None
