"""Lets the sole member of a cluster start with a plugin whose declarations were edited (SAFETY 100).

``machine.redeclaring`` decides whether the edit is safe. The result is a snapshot beyond the end of the log, which appears
atomically, so a crash leaves either declaration.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Final

from tauraft.config import ClusterOptions
from tauraft.errors import PluginMissing
from tauraft.fsm.compatibility import Incompatible
from tauraft.logs import get_logger
from tauraft.machine import EditedRegistry, Machine, Registry, has_unnoticed_edits, redeclare
from tauraft.replica import SnapshotMover
from tauraft.storage.log_store import LogStore
from tauraft.storage.snapshot_store import SnapshotCorrupt

_log: Final = get_logger("tauraft.plugins")


async def accept_edits(
    options: ClusterOptions, registry: Registry, mover: SnapshotMover, open_log: Callable[[], LogStore]
) -> None:
    """Store the installed declarations, if they were edited and may be. Call this before the replica is opened.

    Raises ``PluginMissing`` for an edit that is not safe. Where no edit may be accepted, the replica refuses it.
    """
    # The starting caller already logs why it is waiting. If nothing was edited, the replica uses this state.
    found = await mover.read_ahead(Machine(registry), is_logged=False)
    if found is None or len(found.meta.membership.all_members()) > 1:
        return
    if (options.expect or 1) > 1 or options.peers or options.disposable:
        return
    if found.missing is None and not has_unnoticed_edits(found.state()):
        return
    with closing(open_log()) as log:
        recovered = log.open()
    if recovered.last_index > found.meta.index or recovered.is_tail_suspect:
        return
    del found
    mover.drop_read_ahead()
    machine = Machine(EditedRegistry(registry))
    try:
        await mover.read_ahead(machine, is_logged=False)
        meta = mover.restore_newest(machine, recovered.first_index - 1)
        if meta is None or mover.missing is not None or not (names := redeclare(machine)):
            return
        machine.skip(meta.index + 1, meta.term)
        await mover.take(machine, lambda: True)
    except (Incompatible, SnapshotCorrupt) as reason:
        raise PluginMissing(
            f"a plugin was edited in a way that would lose or misread data: {reason}. Undo that edit and start again, "
            "or make it in a new version of the plugin"
        ) from None
    _log.warning(
        "%s: the edited declarations of %s were accepted, and all rows were kept. A cluster of several members would "
        "need a new version for this edit",
        options.namespace,
        ", ".join(names),
    )
