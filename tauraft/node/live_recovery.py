"""Recovers a namespace whose process keeps running (docs/internals/new-clusters.md).

``administration.recovery`` checks the request. The namespace then stops its replica, calls ``run``, and starts again from
its folder. The steps on the disk are those of a stopped node, so a crash leaves either the old or the new cluster.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from tauraft.config import ClusterOptions
from tauraft.errors import Refused, TauraftError
from tauraft.node.formation_records import LogEnd
from tauraft.server.replica import Roster
from tauraft.storage.log_store import StorageError
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.node.host_interface import NamespaceHost

LOOK_AGAIN_S = 0.1
_log = get_logger("tauraft.node")


class LiveRecovery:
    """The recovery that an operator has requested, and the outcome of the last one. It outlives the replicas."""

    def __init__(self, node: NamespaceHost, options: ClusterOptions) -> None:
        self.is_requested = trio.Event()
        self._node, self._options = node, options
        self._successor = b""
        self._arguments: Mapping[str, Any] = {}
        self._description: Mapping[str, Any] = {}
        self._outcome: Mapping[str, Any] | TauraftError | None = None

    def must_be_possible(self) -> None:
        if self._node.is_in_memory or self._options.snapshot_dir is not None:
            raise Refused(
                "recovery-refused", 'nothing was recovered: the node runs with storage="memory" or with a snapshot_dir'
            )

    async def compare_with_backups(self, roster: Roster) -> Mapping[str, Any]:
        """Return the fields of a ``backups.comparison.Comparison``, or no fields without a ``backup_url``."""
        if self._options.backup_url is None:
            return {}
        from tauraft.node.backups.comparison import compare_with_backups, summarize
        from tauraft.node.backups.storage import FsspecStorage

        storage = FsspecStorage(self._options.backup_url, self._options.namespace)
        end = LogEnd(roster.cluster_id.hex(), roster.raft.log.last_term, roster.raft.last_index)
        found = await compare_with_backups(storage, summarize(roster.machine, end))
        return {"newer_backup": found.newer_backup, "warnings": found.warnings}

    def request(self, successor: bytes, arguments: Mapping[str, Any], description: Mapping[str, Any]) -> None:
        if not self.is_requested.is_set():
            self._successor, self._arguments, self._description = successor, arguments, description
            self._outcome = None
            self.is_requested.set()

    def outcome(self, successor: bytes) -> Mapping[str, Any] | None:
        """Return the result of the recovery into ``successor``, or raise its error. Return None if it has not run."""
        outcome = self._outcome if successor == self._successor else None
        if isinstance(outcome, TauraftError):
            raise outcome
        return outcome

    async def run(self) -> None:
        """Replace the namespace's folder. The replica must have closed. After a failure, the old folder is unchanged."""
        name = self._options.namespace
        try:
            outcome = await self._recover_in_thread()
        except (TauraftError, StorageError, OSError) as error:
            self._outcome = Refused("recovery-failed", f"the recovery failed, and the old data is unchanged: {error}")
            _log.error("%s: %s", name, self._outcome)
        else:
            self._outcome = outcome
            _log.warning(
                "%s: an operator has recovered this node as the new cluster %s; the old data is in %s",
                name,
                outcome["cluster_id"],
                outcome["old_data"],
            )
        self.is_requested = trio.Event()

    async def _recover_in_thread(self) -> dict[str, Any]:
        """Recover in a thread with its own event loop, because the other namespaces must not wait for the log's replay.

        Cancellation is passed on to that loop, which may be waiting for a hold-off of up to an hour.
        """
        is_cancelled = False

        async def notice_cancellation() -> None:
            nonlocal is_cancelled
            try:
                await trio.sleep_forever()
            finally:
                is_cancelled = True

        async def pass_on(scope: trio.CancelScope) -> None:
            while not is_cancelled:
                await trio.sleep(LOOK_AGAIN_S)
            scope.cancel()

        async def recover() -> dict[str, Any]:
            with trio.CancelScope() as scope:
                return await _beside(partial(pass_on, scope), self._recover)
            return {}  # unused, because the caller is cancelled too

        return await _beside(notice_cancellation, partial(self._node.run_in_thread, lambda: trio.run(recover)))

    async def _recover(self) -> dict[str, Any]:
        from tauraft.node import new_cluster  # few processes need it, so it is not imported at the start

        node, options, arguments = self._node, self._options, self._arguments
        old = await new_cluster.read_disk(node, options)
        new = await new_cluster.begin_cluster(
            node,
            options,
            old,
            keep_ids=bool(arguments.get("keep_ids")),
            tokens_above=arguments.get("tokens_above") or 0,
            hold_off_s=arguments.get("hold_off_s"),
            cluster_id=self._successor,
        )
        return {
            **self._description,
            "cluster_id": new.cluster_id,
            "old_data": new.old_folder,
            "floor": new.floor,
            "warnings": new.warnings,
            "hold_off_s": new.hold_off_s,
        }


async def _beside(
    companion: Callable[[], Awaitable[None]], work: Callable[[], Awaitable[dict[str, Any]]]
) -> dict[str, Any]:
    """Run ``companion`` for as long as ``work`` runs. Return the result of ``work``, or raise its error without a group."""
    try:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(companion)
            result = await work()
            tasks.cancel_scope.cancel()
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    return result
